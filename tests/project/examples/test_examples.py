"""Each example runs as a program and prints its expected output.

All run on SQLite, and the shop, whose code depends on the store, on the others too.
``EXAMPLES_ON=postgres,valkey,cluster`` runs all of them on those stores.
"""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from importlib.resources import files

import httpx
import pytest

from flowfabric.util.warning_codes import Code
from tests.project.examples.chats import HELLO, Visitor
from tests.project.examples.terminal import DEBUG_ALL, KEEP_SIMULATIONS
from tests.project.tree import ROOT
from tests.support import postgres, valkey
from tests.support.ports import free_port

EXAMPLES = ROOT / "examples"
STORES = os.environ.get("EXAMPLES_ON", "sqlite").split(",")
URLS = {
    "sqlite": lambda folder: "sqlite:///flowfabric.db",
    "postgres": lambda folder: postgres.server().url(schema=postgres.schema_of(folder), durability="D1"),
    "valkey": lambda folder: valkey.server().url(prefix=valkey.prefix_of(folder)),
    "cluster": lambda folder: valkey.cluster().url(prefix=valkey.prefix_of(folder)),
}
PRINTS = {
    "agent.py": [
        'Call refund with {"order":7}? Ada approves.',
        "Sorry about that. Order 7 is refunded.",
        "The looping agent was stopped: budget_exceeded",
    ],
    "many_files.py": ["1970 words in 197 files; broken: 013.txt, 077.txt, 150.txt"],
    "newsletter/demo.py": [
        "Dear Ada: news of the harbour, news of the town; it is sunny.",
        "Members: cancelled" + " completed" * 5,
    ],
    "nightly_report.py": [
        "Sat 02:30: 127 orders yesterday",
        "Sun 03:00: 128 orders yesterday",
        "Mon 02:30: 129 orders yesterday",
        "All workers are down for two days",
        "Tue 02:30: 130 orders yesterday",
        "Wed 02:30: 131 orders yesterday",
    ],
    "other_language/demo.py": ["Published at /hello-durable-world", "JavaScript found no words in '???'"],
    "race.py": [
        "Asking Tortoise Post",
        "Asking Hare Express",
        "Cancelled the request to Tortoise Post",
        "Shipping with Hare Express",
    ],
    "saga.py": [
        "Booked the hotel",
        "Booked the car",
        "Cancelled the car in Lisbon",
        "Cancelled the hotel in Lisbon",
        "No trip: flowfabric.Fatal: no seats to Lisbon",
    ],
    "shop/demo.py": [
        "lamp: order 200, webhook sent twice [200, 200]",
        "unicorn: order 409, webhook sent twice [404, 404]",
        "Only now a worker starts",
        "Shipped the lamp for 4900 cents",
    ],
    "two_approvers.py": [
        *(f"To {person}: Pay 12000 euros?" for person in ("ada", "bob", "cleo")),
        "Ada has approved twice, and the payment is still suspended",
        "Dan was not asked",
        "Paid, approved by ada and cleo",
    ],
}
CASES = {(program, store) for program in PRINTS for store in STORES}
CASES |= {("shop/demo.py", "postgres"), ("shop/demo.py", "valkey")}

pytestmark = [pytest.mark.slow, pytest.mark.realtime]


@pytest.fixture
def start(tmp_path):
    """Starts an example in an empty folder, and ends whatever it leaves running."""
    started = []

    def start(program, store, *arguments, **variables):
        own = {name: value for name, value in os.environ.items() if not name.startswith("FF_")}
        own["PATH"] += (
            f"{os.pathsep}{files('playwright') / 'driver'}"  # has a Node.js, if the machine has none
        )
        started.append(
            subprocess.Popen(
                [sys.executable, "-u", EXAMPLES / program, *arguments],
                cwd=tmp_path,
                env={**own, "FF_URL": URLS[store](tmp_path), **variables},
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
        )
        return started[-1]

    yield start
    for process in started:
        with process, suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def debug_all(start, program, store):
    path = EXAMPLES / program
    folders = os.pathsep.join([str(path.parent), str(ROOT / "src")])
    assert start(DEBUG_ALL, store, f"{path.stem}:ff", PYTHONPATH=folders).wait(100) == 0


@pytest.mark.subprocess
@pytest.mark.parametrize(("program", "store"), sorted(CASES))
def test_an_example_prints_its_expected_output(program, store, start, capfd):
    process = start(program, store)
    printed, _ = process.communicate(timeout=100)
    assert [line.rstrip() for line in printed.splitlines()] == PRINTS[program]
    logged = capfd.readouterr().err
    assert {code for code in Code if f"[{code}]" in logged} <= {Code.STORAGE_UNSAFE}, logged
    assert process.returncode == 0
    if program == "nightly_report.py":  # Its simulation has left no store.
        folders = os.pathsep.join([str(EXAMPLES), str(ROOT / "src")])
        assert start(KEEP_SIMULATIONS, store, "nightly_report", PYTHONPATH=folders).wait(100) == 0
    debug_all(start, program, store)


@pytest.mark.subprocess
@pytest.mark.server
@pytest.mark.parametrize("store", STORES)
def test_the_import_streams_its_progress_to_the_end(store, start):
    port = free_port()
    start("progress/demo.py", store, PORT=str(port))
    patient = httpx.HTTPTransport(retries=8)
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", transport=patient, timeout=60) as browser:
        assert "<progress" in browser.get("/").text
        events = browser.get(f"/imports/{browser.post('/imports?rows=1500').json()}/events").text
    assert '"progress_pct":100,"progress_message":"1500 of 1500 rows"' in events
    assert "event: ended" in events
    debug_all(start, "progress/demo.py", store)


@pytest.mark.subprocess
@pytest.mark.server
@pytest.mark.parametrize("store", STORES)
def test_the_chat_without_a_key_streams_a_turn_and_remembers_it(store, start):
    port = free_port()
    start("chat/demo.py", store, PORT=str(port), OPENAI_API_KEY="")
    patient = httpx.HTTPTransport(retries=9)
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", transport=patient, timeout=60) as browser:
        chat = Visitor(browser)
        tokens = [chunk["delta"] for chunk in chat.turn("hello") if chunk["type"] == "text-delta"]
        assert len(tokens) > 1
        assert chat.lines() == ["hello", "".join(tokens)] == ["hello", HELLO.format(0)]


@pytest.mark.subprocess
@pytest.mark.server
@pytest.mark.parametrize("store", STORES)
def test_the_tenants_documents_are_reviewed_and_the_provider_refuses_nothing(
    store, start, capfd, monkeypatch
):
    process = start("tenants/demo.py", store, DOCUMENTS="30", MINUTE_S="1")
    printed, _ = process.communicate(timeout=100)
    logged = capfd.readouterr().err
    assert process.returncode == 0, logged
    assert {code for code in Code if f"[{code}]" in logged} <= {Code.STORAGE_UNSAFE}, logged
    assert re.findall(r"Published for (\w+)", printed) == ["bakery"] * 3 + ["clinic"] * 3
    assert "It refused 0 requests\nCancelled 30 unfinished runs\n" in printed

    monkeypatch.setenv("OPENAI_BASE_URL", re.search(r"http://\S+", printed)[0])
    monkeypatch.setenv("OPENAI_API_KEY", "made-up")
    debug_all(start, "tenants/demo.py", store)


def test_every_example_is_listed_and_run():
    programs = {
        path.relative_to(EXAMPLES).as_posix()
        for path in (*EXAMPLES.glob("*.py"), *EXAMPLES.glob("*/demo.py"))
    }
    assert programs == {
        *PRINTS,
        "chat/demo.py",
        "progress/demo.py",
        "tenants/demo.py",
        "document_review/demo.py",
    }
    listing = (EXAMPLES / "README.md").read_text(encoding="utf-8")
    assert [program for program in PRINTS if f"({program})" not in listing] == []
