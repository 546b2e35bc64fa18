"""``flowfabric worker`` restarts with its store's hash seed, and disturbs the app as little as possible."""

import asyncio
import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from flowfabric.cli.exits import OK, REFUSED, STORE
from flowfabric.stores.urls import store_exists
from tests.cli.seeds import seed_of
from tests.support import postgres, valkey
from tests.support.polling import block_until
from tests.support.ports import free_port

pytestmark = [pytest.mark.subprocess, pytest.mark.realtime, pytest.mark.slow]

URL = "sqlite:///work.db"
SCRIPTS = Path(sys.executable).parent
MODULE = (sys.executable, "-m", "flowfabric")
WARNING = "cannot use its store's hash seed"
APP = """
import json, os, sys
from flowfabric import FlowFabric
print("imported")
seen = None
{code}
ff = FlowFabric({url!r})

@ff.on_start
def report():
    print(json.dumps([hash("a"), os.environ.get("PYTHONHASHSEED"), seen]), flush=True)
    os._exit(0)
"""


@pytest.fixture(autouse=True)
def app(shell, monkeypatch):
    for name in ("PYTHONHASHSEED", "PYTHONUNBUFFERED"):
        monkeypatch.delenv(name, raising=False)
    write_app()


def write_app(code="", url=None):
    Path("app.py").write_text(APP.format(code=code, url=url))


class Start:
    """A worker that runs until its app has started."""

    def __init__(self, *options, program=MODULE, code=OK, stdin="", **variables):
        done = subprocess.run(
            [*program, "worker", "app:ff", *options],
            env=os.environ | variables,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == code, done.stderr
        self.log, self.imports = done.stderr, done.stdout.count("imported")
        if code == OK:
            self.hash, self.variable, self.seen = json.loads(done.stdout.splitlines()[-1])

    def has_seed(self, seed):
        command = [sys.executable, "-S", "-c", "print(hash('a'))"]
        expected = int(subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": seed}))
        return (self.hash, self.variable) == (expected, seed)


@pytest.fixture(params=["sqlite", "postgres", "valkey"])
def url(request, tmp_path):
    if request.param == "postgres":
        return postgres.server().url(schema=postgres.schema_of(tmp_path), durability="D1")
    return valkey.server().url(prefix=valkey.prefix_of(tmp_path)) if request.param == "valkey" else URL


def test_racing_first_workers_agree_and_a_later_one_imports_the_app_once(url):
    with ThreadPoolExecutor() as pool:
        first = list(pool.map(lambda _: Start(FF_URL=url, FF_LOG_LEVEL="debug"), range(2)))
    later, seed = Start(FF_URL=url, PYTHONHASHSEED=""), seed_of(url)
    assert all(start.has_seed(seed) and seed not in start.log for start in (*first, later))
    assert later.imports == 1


def test_a_store_that_the_app_does_not_use_is_not_created(url):
    write_app("", url="sqlite:///own.db")
    assert Start(FF_URL=url).has_seed(seed_of("sqlite:///own.db"))
    assert not asyncio.run(store_exists(url))


@pytest.mark.parametrize("code", ["os.environ['FF_URL'] = 'sqlite:///own/work.db'", "os.chdir('own')"])
def test_the_apps_store_wins_over_that_of_the_settings(code):
    Path("own").mkdir()
    write_app(code)
    other, own = seed_of(URL), seed_of("sqlite:///own/work.db")
    assert other != own
    assert Start(FF_URL=URL).has_seed(own)


def test_a_restored_backup_has_the_seed_from_before_a_rotation(shell):
    seed = seed_of(URL)
    shell.out("keys", "rotate")
    shell.out("backup", "copy.db")
    Path("settings.toml").write_text('url = "sqlite:///copy.db"')
    start = Start("--config", "settings.toml")
    assert (start.has_seed(seed), start.imports) == (True, 1)


@pytest.mark.parametrize(
    "variables", [{"PYTHONHASHSEED": "0"}, {"PYTHONHASHSEED": "random"}, {"FF_URL": "memory://"}]
)
def test_a_chosen_seed_or_a_store_in_memory_needs_no_restart(variables):
    start = Start(**variables)
    assert (start.variable, start.imports, start.log) == (variables.get("PYTHONHASHSEED"), 1, "")


@pytest.mark.parametrize(
    ("flags", "code", "warns"),
    [
        ("-c", "main(sys.argv[1:])", False),
        ("-c", "sys.argv.append('--json'); main()", True),
        ("-c", "sys.executable = ''; main()", True),
        ("-Ic", "main()", True),
    ],
)
def test_a_process_that_cannot_restart_keeps_its_seed(flags, code, warns):
    script = f"import sys; sys.path[:] = {sys.path!r}; from flowfabric.cli import main; {code}"
    start = Start(program=(sys.executable, flags, script))
    assert (start.variable, start.imports, WARNING in start.log) == (None, 1, warns)


def test_settings_from_a_pipe_are_not_lost():
    start = Start("--config", "/dev/stdin", stdin=f'url = "{URL}"')
    assert WARNING in start.log
    assert [path.name for path in Path().glob("*.db")] == ["work.db"]


UNTIDY = """
import atexit, fcntl, multiprocessing, time
from flowfabric.cli import restart
restart.EXIT_FUNCTIONS_S = 0.5
if "PYTHONHASHSEED" not in os.environ:
    # Python waits for this child at exit, and the test waits until it has closed the output.
    multiprocessing.get_context("fork").Process(target=time.sleep, args=[90]).start()
os.chdir("data")
seen = os.environ.pop("SECRET")
os.environ["PYTHONHASHSEED"] = "7"
lock = open("lock", "w")
fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
open("pid", "x").close()
atexit.register(os.remove, "pid")
"""


def test_the_second_import_meets_nothing_of_the_first():
    Path("data").mkdir()
    write_app(UNTIDY, url=URL)
    start = Start(SECRET="kept")
    assert (start.imports, start.seen) == (2, "kept")
    assert start.has_seed(seed_of("sqlite:///data/work.db"))


def test_a_failed_restart_names_the_remedy_but_not_the_seed():
    Path("broken").touch(0o755)
    write_app("sys.executable = './broken'", url=URL)
    log = Start(FF_DEBUG="1", code=REFUSED).log
    assert "Set PYTHONHASHSEED" in log
    assert seed_of(URL) not in log


def test_an_unusable_store_is_reported_as_without_a_restart():
    Path("work.db").write_text("no database" * 100)
    assert Start(FF_URL=URL, code=STORE).log == Start(FF_URL=URL, PYTHONHASHSEED="1", code=STORE).log


UNANSWERED = """
from flowfabric import errors, remote
async def fail(*_):
    raise errors.StoreUnreachable()
remote.HttpEngine.execute = fail
"""


@pytest.mark.server
def test_a_worker_gets_the_seed_from_its_server_or_else_starts_with_a_warning(shell):
    seed, address = seed_of(URL), f"127.0.0.1:{free_port()}"
    with subprocess.Popen([*MODULE, "server", "--url", URL, "--listen", address]) as server:
        try:
            block_until(lambda: shell.run("keys", "list", url=f"http://{address}")[0] == OK)
            start = Start(FF_URL=f"http://{address}")
            assert (start.has_seed(seed), start.imports) == (True, 1)
            write_app(UNANSWERED, url=f"http://{address}")
            start = Start()
            assert (start.variable, start.imports, WARNING in start.log) == (None, 1, True)
        finally:
            server.terminate()


SUPERVISED = """
import socket
seen = [os.getppid(), "opentelemetry.instrumentation.auto_instrumentation" in sys.modules]
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"READY=1", os.environ["NOTIFY_SOCKET"])
"""


@pytest.mark.server
def test_the_console_script_keeps_its_supervisor_and_its_instrumentation():
    seed = seed_of(URL)
    write_app(SUPERVISED)
    program = (SCRIPTS / "opentelemetry-instrument", SCRIPTS / "flowfabric")
    exporters = {f"OTEL_{kind}_EXPORTER": "none" for kind in ("TRACES", "METRICS", "LOGS")}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind("notify")
        start = Start("--url", URL, program=program, NOTIFY_SOCKET="notify", **exporters)
        assert supervisor.recv(100, socket.MSG_DONTWAIT) == b"READY=1"
    assert (start.has_seed(seed), start.imports, start.seen) == (True, 1, [os.getpid(), True])


def test_the_first_worker_of_a_named_store_imports_the_app_once(url):
    start = Start(FF_URL=url)
    assert (start.has_seed(seed_of(url)), start.imports) == (True, 1)


def test_a_worker_restarts_if_its_new_store_has_got_another_seed():
    write_app("from flowfabric import sync\nwith sync.FlowFabric(): pass")
    start = Start(FF_URL=URL)
    assert (start.has_seed(seed_of(URL)), start.imports) == (True, 2)


@pytest.mark.parametrize(
    ("tool", "typed"), [("pdb", "continue\n"), ("pdb", "break app.py:2\nc\nc\n"), ("memray run -q", "")]
)
def test_a_worker_keeps_its_process_under_a_debugger_or_profiler(tool, typed):
    start = Start(program=(sys.executable, "-m", *tool.split(), "-m", "flowfabric"), stdin=typed, FF_URL=URL)
    assert (start.variable, start.imports, WARNING in start.log) == (None, 1, True)


@pytest.mark.parametrize("hook", ["settrace", "setprofile"])
def test_a_hook_that_the_import_sets_prevents_a_restart(hook):
    write_app(f"sys.{hook}(lambda *_: None)", url=URL)
    start = Start()
    assert (start.variable, start.imports, WARNING in start.log) == (None, 1, True)


@pytest.mark.parametrize("tool", ["cProfile", "coverage run --include app.py"])
def test_a_worker_gets_the_seed_under_cprofile_and_coverage(tool):
    start = Start(program=(sys.executable, "-m", *tool.split(), "-m", "flowfabric"), FF_URL=URL)
    assert start.has_seed(seed_of(URL))
