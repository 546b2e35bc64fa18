"""``debug``, its recordings and ``check_recording``."""

import asyncio
import json
import shutil
import subprocess
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import pytest

from flowfabric.testing import check_recording
from flowfabric.worker.debugging import recordings
from tests.server.threaded import served_from_a_thread
from tests.support import postgres, valkey
from tests.support.systems import IS_WINDOWS

pytestmark = pytest.mark.slow

RELEASED = Path(__file__).with_name("recording_1.json")
"""A run of ``APP``, saved in version 1. Never save it again: users keep such files."""
APP = """
from flowfabric import FlowFabric, Task
from flowfabric.codec import Encrypt, Offload

ff = FlowFabric(URL, codec=[Encrypt({"k": bytes(range(32))}), Offload("blobs", above=300)])

async def charge(total, shares):
    return total / shares

@ff.handler
async def price(number: int) -> int:
    return number * 10

@ff.handler(retries=0, lock="till")
async def bill(task: Task, name: str) -> float:
    text = await task.step("load", lambda: name * 200)
    await task.on_rollback("undo", int)
    total = sum(await task.map(price, [4, 5]))
    shares = (await task.wait_for_signal("shares")).payload
    return await task.step("charge", charge, total, shares)
"""


@pytest.fixture
def deploy(shell, monkeypatch):
    def deploy(*edit):
        source = (APP.replace(*edit) if edit else APP).replace("URL", repr(shell.url))
        Path("billing.py").write_text(source)
        module = module_from_spec(spec_from_file_location("billing", "billing.py"))
        monkeypatch.setitem(sys.modules, "billing", module)
        exec(compile(source, "billing.py", "exec"), vars(module))  # noqa: S102 - the text above
        return module.ff

    return deploy


async def fail(ff):
    async with ff, ff.worker(), asyncio.timeout(60):
        run = await ff.submit("bill", "Lovelace", idempotency_key="order-7")
        await run.signal("shares", 0)
        return (await run.wait()).execution_id


def test_a_recording_of_version_1_shows_the_failure_without_a_store(shell, deploy):
    asyncio.run(check_recording(deploy(), RELEASED))
    printed = shell.out("debug", "billing:ff", "--from", str(RELEASED))
    for part in (
        "load: returned 'LovelaceLovelace",
        "Stopped before 'charge', which failed.",
        "Function: charge (billing.py:7)\n  total = 90\n  shares = 0",
        "Stored reason: ZeroDivisionError",
        "return total / shares",
        "on_rollback undo: done",
    ):
        assert part in printed
    assert not [*Path().glob("*.db"), *Path().glob("blobs")]


@pytest.fixture(params=["sqlite", "postgres", "valkey", pytest.param("http", marks=pytest.mark.server)])
def anywhere(request, shell, tmp_path, monkeypatch):
    if request.param == "http":
        monkeypatch.setenv("FF_TOKEN", "token-of-the-tests")
        with served_from_a_thread(FF_API_TOKEN="token-of-the-tests") as shell.url:
            yield
        return
    if request.param == "postgres":
        shell.url = postgres.server().url(schema=postgres.schema_of(tmp_path), durability="D1")
    elif request.param == "valkey":
        shell.url = valkey.server().url(prefix=valkey.prefix_of(tmp_path))
    yield


@pytest.mark.usefixtures("anywhere")
def test_a_recording_is_private_and_complete_and_saving_it_changes_nothing(shell, deploy):
    def stored():
        return {path: path.read_bytes() for path in (*Path().glob("work.db"), *Path().glob("blobs/*"))}

    run, file = asyncio.run(fail(deploy())), Path("run.json")
    before = stored()
    report = shell.json("debug", "billing:ff", "--save", "run.json", run)
    assert (report["ending"], report["arguments"]) == ("failed_step", {"total": "90", "shares": "0"})
    assert shell.json("debug", "billing:ff", "--key", "order-7") == report
    assert stored() == before
    assert file.stat().st_mode & 0o777 == (0o666 if IS_WINDOWS else 0o600)
    assert "Lovelace" not in repr(recordings.load_recording(file))
    assert shell.run("debug", "billing:ff", run, "--save", "run.json")[0] == 2

    shutil.rmtree("blobs")
    assert shell.json("debug", "billing:ff", "--from", "run.json") == report
    assert shell.run("debug", "billing:ff", run)[0] == 2


@pytest.mark.parametrize(
    ("edit", "code", "reason"),
    [
        (('"load"', '"fetch"'), 1, "'fetch' would run"),
        (("name: str", "name: int"), 1, "the input does not fit"),
        (("task: Task, ", ""), 1, "takes no Task"),
        (("def bill", "def invoice"), 2, "no handler named 'bill'"),
        (("range(32)", "32"), 2, "cannot be decoded"),
        ((".payload", ".load"), 0, "AttributeError"),
    ],
)
def test_other_code_gets_its_exit_code_and_fails_check_recording(shell, deploy, edit, code, reason):
    with pytest.raises(AssertionError, match=reason):
        asyncio.run(check_recording(deploy(*edit), RELEASED))
    exit_code, printed = shell.run("debug", "billing:ff", "--from", str(RELEASED))
    assert (exit_code, reason in printed) == (code, True)


def test_a_result_that_only_a_blob_can_hold_fits(shell, deploy):
    run = asyncio.run(fail(deploy('await task.step("charge", charge, total, shares)', "text * 1_000")))
    assert "The handler returned 'Lovelace" in shell.out("debug", "billing:ff", run)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_recording_survives_an_editor(deploy, encoding):
    text = json.dumps(json.loads(RELEASED.read_text()), indent=4, sort_keys=True)
    Path("run.json").write_text(text, encoding=encoding, newline="\r\n")
    assert recordings.load_recording(Path("run.json")) == recordings.load_recording(RELEASED)


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (lambda data: data[:900], "is damaged"),
        (lambda data: b"\xff" + data, "is damaged"),
        (lambda _: b"[" * 5_000, "is damaged"),
        (lambda _: b"[]", "is not a recording"),
        (lambda data: data.replace(b"till", b"tilt"), "checksum"),
        (lambda data: data.replace(b'recording": 1', b'recording": 99'), "newer release"),
        (lambda data: data + b" " * 100_000, "too large"),
    ],
)
def test_a_bad_recording_is_refused_with_its_cause(shell, deploy, monkeypatch, damage, cause):
    monkeypatch.setattr(recordings, "FILE_BYTES_MAX", 100_000)
    Path("run.json").write_bytes(damage(RELEASED.read_bytes()))
    with pytest.raises(AssertionError, match=cause):
        asyncio.run(check_recording(deploy(), "run.json"))
    assert shell.run("debug", "billing:ff", "--from", "run.json") == (2, "")
    assert cause in shell.err


@pytest.mark.parametrize("words", ["", "--key a --from b", "--from missing.json", "--key a --pdb --json"])
def test_an_unusable_command_line_is_refused(shell, deploy, words):
    deploy()
    assert shell.run("debug", "billing:ff", *words.split()) == (2, "")


@pytest.mark.subprocess
@pytest.mark.parametrize("is_sync", [False, True])
@pytest.mark.parametrize(
    ("edit", "typed", "answer"),
    [
        ((), "p total + 1\nstep_call()\nquit", "(Pdb) 91\n(Pdb) *** ZeroDivisionError"),
        ((".payload", ".load"), "p total + 1\ncontinue", "(Pdb) 91"),
        (("    shares = ", "    breakpoint()\n    shares = "), "p total + 1\ncontinue\np shares", "(Pdb) 0"),
    ],
    ids=["step", "exception", "breakpoint"],
)
def test_pdb_sees_the_handlers_variables(deploy, edit, typed, answer, is_sync):
    deploy(*edit)
    if is_sync:
        source = Path("billing.py").read_text().replace("Task", "SyncTask")
        Path("billing.py").write_text(source.replace("async ", "").replace("await ", ""))
    command = [sys.executable, "-m", "flowfabric", "debug", "billing:ff", "--from", RELEASED, "--pdb"]
    done = subprocess.run(command, input=typed, capture_output=True, text=True, timeout=60, check=True)
    assert answer in done.stdout
    assert "Traceback" not in done.stderr


def test_gathered_checks_leave_the_app_usable(deploy):
    async def check_and_submit(ff):
        await asyncio.gather(*(check_recording(ff, RELEASED) for _ in range(3)))
        async with ff:
            return await (await ff.submit("price", 1)).state()

    assert asyncio.run(check_and_submit(deploy())) == "waiting"


def test_a_new_exception_is_called_new(shell, deploy):
    deploy(".payload", ".load")
    words = "debug", "billing:ff", "--from", str(RELEASED)
    assert "exception is new: AttributeError" in shell.out(*words).splitlines()[-1]
    deploy()
    assert shell.json(*words)["new_exception"] is None


def test_an_undecoded_input_is_labelled(shell, deploy):
    deploy("range(32)", "32")
    assert "Input: <not decoded: " in shell.run("debug", "billing:ff", "--from", str(RELEASED))[1]


@pytest.mark.server
def test_a_role_that_is_read_only_by_default_can_debug_and_read_but_not_write(shell, deploy, tmp_path):
    schema = postgres.schema_of(tmp_path)
    shell.url = postgres.server().url(schema=schema, durability="D1")
    run = asyncio.run(fail(deploy()))
    postgres.server().run(
        f"CREATE ROLE {schema} LOGIN IN ROLE pg_read_all_data;"
        f"ALTER ROLE {schema} SET default_transaction_read_only = on"
    )
    shell.url = shell.url.replace("//postgres@", f"//{schema}@")
    deploy()
    assert shell.json("debug", "billing:ff", "--key", "order-7")["ending"] == "failed_step"
    for words in (["check", "billing:ff"], ["show", run, "--all"], ["list"]):
        shell.out(*words)
    assert (shell.run("replay", run)[0], "read only by default" in shell.err) == (3, True)
