"""``debug`` gives a handler its worker's hash seed, its context and its lock's state, and hides secrets."""

import asyncio
import os
import subprocess
import sys
import time
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import pytest

from flowfabric.engine.duties import DutyRunner
from flowfabric.sync import FlowFabric, async_app_of
from flowfabric.testing import check_recording
from tests.cli.seeds import seed_of
from tests.support.polling import block_until

pytestmark = pytest.mark.slow

APP = """
from contextvars import ContextVar
from flask import Flask, current_app
from flowfabric import Depends, SyncTask
from flowfabric.integrations.flask import init_app
from flowfabric.sync import FlowFabric

ff = FlowFabric(URL)
init_app(ff, Flask("kiosk"))
handler, tenant, refunds = ff.handler(retries=0), ContextVar("tenant"), []

def login(password=""):
    raise ValueError(current_app.name)

@handler
def secret(task: SyncTask, url: str):
    task.step("read", lambda: {"api_key": "hunter2-key"})
    task.step("login", login, "hunter" + "2-word")

@handler
def letters(task: SyncTask):
    task.step("".join(set("abcdefghijklmnop")), int)

@handler
def in_step(task: SyncTask):
    tenant.set("acme")
    task.step("login", login)

@handler
def in_handler(task: SyncTask):
    task.step("first", int)
    login()

@handler
def plain(number: int = Depends(lambda: 41)):
    raise ValueError(current_app.name, number)

@ff.handler(retries=0, lock="till")
def count(task: SyncTask, has_undo: bool):
    total = task.state(int) or 0
    if has_undo:
        task.on_rollback("undo", int)
    task.set_state(total + 5)

@handler
def refund(task: SyncTask, ending: str):
    task.sleep(0.01)
    try:
        task.wait_for_approval(question="Refund?", timeout=0.01)
    finally:
        refunds.append(ending)
        if ending == "failed":
            login()

def run(kind, *given, key="run"):
    with ff, ff.worker():
        ff.submit(kind, *given, idempotency_key=key).wait()
"""
DEBUG = "debug", "kiosk:ff", "--key", "run"


@pytest.fixture
def kiosk(shell, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    Path("kiosk.py").write_text(source := APP.replace("URL", repr(shell.url)))
    module = module_from_spec(spec_from_file_location("kiosk", "kiosk.py"))
    monkeypatch.setitem(sys.modules, "kiosk", module)
    exec(compile(source, "kiosk.py", "exec"), vars(module))  # noqa: S102 - the text above
    return module


def python(*words, typed="", code=0, **variables):
    command, environment = [sys.executable, *words], os.environ | variables
    done = subprocess.run(
        command, input=typed, env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_text_and_json_mask_the_same_secrets(shell, kiosk):
    kiosk.run("secret", "postgresql://ana:hunter2@localhost/shop")
    for printed in (shell.out(*DEBUG), str(shell.json(*DEBUG))):
        assert ("hunter2" in printed, printed.count("***")) == (False, 3)


def test_the_locks_state_is_the_one_that_the_run_had(shell, kiosk):
    for key, has_undo in (("first", False), ("run", True), ("third", False)):
        kiosk.run("count", has_undo, key=key)
    for key, state in (("first", "null"), ("run", "5"), ("third", "<no longer stored>")):
        assert f"State of the lock 'till': {state}\n" in shell.run(*DEBUG[:-1], key)[1]


@pytest.mark.subprocess
def test_sets_have_the_workers_order_or_the_misfit_names_the_seed(shell, kiosk):
    with kiosk.ff:
        seed = seed_of(shell.url)
    python("-c", "import kiosk; kiosk.run('letters')", PYTHONHASHSEED=seed)
    from_file = "-m", "flowfabric", "debug", "kiosk:ff", "--from"
    printed = python("-m", "flowfabric", *DEBUG, "--save", "run.json") + python(*from_file, "run.json")
    assert "PYTHONHASHSEED" not in printed
    for misfit in (
        python(*from_file, "run.json", code=1, PYTHONHASHSEED="0"),
        python(*from_file, "/dev/stdin", code=1, typed=Path("run.json").read_text()),
    ):
        assert "PYTHONHASHSEED" in misfit
        assert seed not in printed + misfit
    with pytest.raises(AssertionError, match="PYTHONHASHSEED"):
        asyncio.run(check_recording(kiosk.ff, "run.json"))


@pytest.mark.subprocess
@pytest.mark.parametrize(
    ("kind", "typed", "answer"),
    [
        ("in_step", "p tenant.get()\nstep_call()", "'acme'\n(Pdb) *** ValueError: kiosk"),
        ("in_handler", "p current_app.name", "(Pdb) 'kiosk'"),
        ("plain", "p login.__name__\nstep_call()", "'login'\n(Pdb) *** ValueError: ('kiosk', 41)"),
    ],
    ids=["step", "exception", "uncalled"],
)
def test_the_prompt_has_the_handlers_context(kiosk, kind, typed, answer):
    kiosk.run(kind)
    printed = python("-m", "flowfabric", *DEBUG, "--pdb", typed=typed)
    assert answer in printed
    assert "post-mortem" in printed


@pytest.mark.parametrize("ending", ["timed out", "failed"])
def test_the_handler_of_an_ended_run_with_only_waits_is_called_only_on_request(shell, kiosk, ending):
    kiosk.run("refund", ending)
    kiosk.refunds.clear()
    assert "The handler was not called" in shell.out(*DEBUG)
    assert ("--call" in shell.err, kiosk.refunds) == (True, [])
    assert "The code fits" in shell.out(*DEBUG, "--call")
    assert kiosk.refunds == [ending]


@pytest.mark.realtime
@pytest.mark.parametrize("words", [DEBUG, ("check", "kiosk:ff")], ids=["debug", "check"])
def test_no_app_of_the_process_runs_its_duties_meanwhile(shell, kiosk, monkeypatch, words):
    kiosk.run("count", False)
    sweeps, during = [], []
    monkeypatch.setattr(
        DutyRunner, "_sweep_if_due", lambda _, duty: asyncio.sleep(0, sweeps.append(duty) or 5)
    )

    def load_app(_):
        earlier.runs().count()  # Its event loop answers after a sweep that had begun.
        sweeps.clear()
        with FlowFabric(shell.url):
            time.sleep(0.1)
        during.extend(sweeps)
        return async_app_of(kiosk.ff)

    monkeypatch.setattr(f"flowfabric.cli.verbs.{words[0]}.load_app", load_app)
    with FlowFabric(shell.url) as earlier:  # as Django starts an app before its command
        block_until(lambda: sweeps)
        shell.out(*words)
        assert during == []
        sweeps.clear()
        block_until(lambda: sweeps)
