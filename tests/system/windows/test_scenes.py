"""Whole scenes on Windows Python under Wine, from the installed wheel. The tests themselves run on Linux."""

import json
import os
import pty
import re
import signal
import subprocess
import threading
from contextlib import ExitStack, suppress

import httpx
import psutil
import pytest

from tests.project.docs.pages import blocks
from tests.project.tree import ROOT
from tests.support import postgres, valkey
from tests.support.polling import block_until
from tests.support.ports import free_port
from tests.system.windows import wine

pytestmark = [pytest.mark.subprocess, pytest.mark.server, pytest.mark.realtime, pytest.mark.timeout(300)]

JOBS = """
import os, subprocess, sys, time
from pathlib import Path
from flowfabric import SyncTask
from flowfabric.sync import FlowFabric

ff = FlowFabric()

def mark(name):
    with open("marks", "a") as file:
        print(name, file=file)

def wait_for(name):
    mark(f"waiting for {name}")
    while not Path(name).exists():
        time.sleep(0.05)
    return name

def with_a_program(name):
    code = "import time; print(flush=True); time.sleep(600)"
    program = subprocess.Popen([sys.executable, "-c", code, "a-steps-program"], stdout=subprocess.PIPE)
    assert program.stdout.readline()  # Wine may fail to kill a process that is still starting.
    return wait_for(name)

@ff.handler
def gated(task: SyncTask, name: str) -> str:
    task.step("first", mark, "first")
    return task.with_options(process=True).step("second", with_a_program, name)

@ff.handler
def pool(task: SyncTask) -> list[str]:
    ends = []
    for function, argument in ((abs, -1), (os._exit, 3), (time.sleep, 60)):
        try:
            pooled = task.with_options(process=True, timeout=2 if function is time.sleep else 60)
            ends.append(str(pooled.step(function.__name__, function, argument)))
        except (ChildProcessError, TimeoutError) as error:
            ends.append(type(error).__name__)
    return ends

@ff.handler
def tick(task: SyncTask) -> None:
    task.with_options(process=True).step("print", print, chr(0x2713))

@ff.handler
def greet() -> str:
    return "Hello"

@ff.handler
async def query(url: str) -> int:
    import psycopg
    async with await psycopg.AsyncConnection.connect(url) as connection:
        return (await (await connection.execute("SELECT 7")).fetchone())[0]

if __name__ == "__main__":
    ff.run_worker(handle_signals=True)
"""
LOGGED = (
    "import signal, subprocess, sys; signal.signal(signal.SIGINT, lambda *_: None); "
    "subprocess.run([sys.executable, 'jobs.py'], stdout=open('log', 'w'))"
)


class Console:
    """A program on a terminal of its own, which is a console for Wine."""

    def __init__(self, command, folder, variables):
        self._terminal, other = pty.openpty()
        self.output = ""
        self.process = subprocess.Popen(
            ["setsid", "--ctty", "--wait", *command],
            cwd=folder,
            env=variables,
            stdin=other,
            stdout=other,
            stderr=other,
        )
        os.close(other)
        # The thread may outlive `close`, after which the terminal's number can belong to another file.
        threading.Thread(target=self._read, args=[os.dup(self._terminal)], daemon=True).start()

    def _read(self, descriptor):
        with suppress(OSError), os.fdopen(descriptor, "rb", buffering=0) as terminal:
            while data := terminal.read(65_536):
                self.output += data.decode(errors="replace")

    def press_ctrl_c(self):
        os.write(self._terminal, b"\x03")

    def close(self):
        """End the program, and print what it showed, which pytest reports if the scene has failed."""
        print(f"{self.process.args[3:]} has the exit code {self.process.poll()}:\n{self.output}")
        self.process.kill()
        self.process.wait()
        os.close(self._terminal)


class Scene:
    """A folder on the drive ``E:``, with commands that run in it."""

    def __init__(self, folder, stack):
        self.folder, self._stack, self.variables = folder, stack, {"FF_LEASE_TTL": "3s"}

    def type(self, line, *, code=0):
        """Run a line in cmd, and return its output."""
        (self.folder / "typed.bat").write_text(f"@set PATH={wine.SCRIPTS};%PATH%\n@{line}\n")
        done = subprocess.run(
            ["wine", "cmd", "/c", "typed.bat"],
            cwd=self.folder,
            env=wine.environment(**self.variables),
            input="",
            capture_output=True,
            encoding=wine.ENCODING,
            errors="replace",
            check=False,
            timeout=120,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return (done.stderr if code else done.stdout).strip()

    def flowfabric(self, *words):
        return self.type(" ".join(["flowfabric", *words]))

    def is_completed(self, execution_id):
        return bool(re.search(r"(?m)^state +completed", self.flowfabric("show", execution_id)))

    def start(self, program, *words):
        console = Console(wine.installed(program, *words), self.folder, wine.environment(**self.variables))
        self._stack.callback(console.close)
        return console

    def marks(self):
        file = self.folder / "marks"
        return file.read_text().splitlines() if file.exists() else []

    def programs(self):
        """Return the command lines of the Windows Pythons that run in this folder."""
        found = psutil.process_iter(["cwd", "cmdline", "status"])
        lines = [" ".join(one.info["cmdline"] or ()) for one in found if one.info["cwd"] == str(self.folder)]
        return [line for line in lines if "python.exe" in line]


@pytest.fixture(scope="module", autouse=True)
def server():
    with wine.running():
        wine.install_wheel()
        yield


@pytest.fixture
def scene(tmp_path):
    folder = wine.WORK / f"{os.getpid()}-{tmp_path.name}"
    folder.mkdir()
    (folder / "jobs.py").write_text(JOBS)
    with ExitStack() as stack:
        yield Scene(folder, stack)


@pytest.fixture
def postgres_url():
    port = free_port()
    database = postgres.Server(postgres.QUICK | {"listen_addresses": "127.0.0.1", "port": port})
    yield f"postgresql://postgres@127.0.0.1:{port}/postgres"
    database.remove()


def test_the_readmes_commands_work_in_cmd_beside_the_page_and_ctrl_c_drains(scene):
    _, app, working = blocks(ROOT / "README.md", "console", "python")[:3]
    (scene.folder / "app.py").write_text(app.code)
    worker, submit, approvals, approve, show = re.findall(r"(?m)^\$ (.*)", working.code)
    address = f"127.0.0.1:{free_port()}"
    consoles = [scene.start(*worker.removesuffix(" &").split())]
    scene.type(submit)
    consoles.append(scene.start("flowfabric", "server", "--listen", address))

    def has_question():
        with suppress(httpx.TransportError):
            return "All about otters" in httpx.get(f"http://{address}/ui/inbox", timeout=60).text
        return False

    block_until(has_question)
    assert "Publish 'All about otters'?" in scene.type(approvals)
    scene.type(f"{approve} --url http://{address}")
    block_until(lambda: "published: All about otters" in scene.type(show))
    assert "write_draft" in scene.flowfabric("debug app:ff --key otters")
    scene.flowfabric("backup copy.db")
    for console in consoles:
        console.press_ctrl_c()
    assert [console.process.wait(60) for console in consoles] == [0, 0]


def test_json_arrives_by_a_file_as_the_error_advises_and_an_export_is_utf_8(scene):
    assert '"@FILE"' in scene.type("flowfabric submit greet '\"Ada\"'", code=2)
    (scene.folder / "input.json").write_text(
        '{"name": "Łukasz"}', encoding="utf-8-sig"
    )  # as PowerShell 5 can
    scene.flowfabric('submit greet "@input.json"')
    scene.flowfabric("export --format csv > runs.csv")
    exported = (scene.folder / "runs.csv").read_bytes()
    assert "Łukasz" in exported.decode()
    assert b"\r\r" not in exported


def test_a_printed_cursor_can_be_pasted_and_a_closed_pipe_is_no_error(scene):
    (scene.folder / "inputs").write_text(f'"{"x" * 1_000}"\n' * 500)
    scene.flowfabric("submit greet --many inputs")
    [option] = re.findall("--cursor .*", scene.type("flowfabric list --limit 1 2>&1"))
    assert "greet" in scene.flowfabric("list --limit 1", option)
    (scene.folder / "head.py").write_text(
        "import subprocess\n"
        "export = subprocess.Popen(['flowfabric', 'export'], stdout=subprocess.PIPE)\n"
        "export.stdout.readline(), export.stdout.close()\n"
        "print(export.wait())"
    )
    assert scene.type("python head.py") == "0"


@pytest.mark.parametrize("store", ["sqlite", "postgres", "valkey"])
def test_a_killed_worker_leaves_no_process_and_another_continues_its_run(scene, store, request):
    if store == "postgres":
        scene.variables["FF_URL"] = f"{request.getfixturevalue('postgres_url')}?durability=D1"
    elif store == "valkey":
        request.addfinalizer((database := valkey.Server()).remove)
        scene.variables["FF_URL"] = f"valkey://127.0.0.1:{database.listen()}/0?durability=D1"
    execution_id = scene.flowfabric("submit", "gated", "--text", "gate")
    first = scene.start("flowfabric", "worker", "jobs:ff")
    block_until(
        lambda: (
            "waiting for gate" in scene.marks()
            and any("a-steps-program" in line for line in scene.programs())
        )
    )
    first.process.send_signal(signal.SIGKILL)
    block_until(lambda: not scene.programs(), "a process has outlived its worker")
    (scene.folder / "gate").touch()
    scene.start("flowfabric", "worker", "jobs:ff")
    block_until(lambda: scene.is_completed(execution_id))
    assert scene.marks().count("first") == 1
    scene.flowfabric("audit")


def test_a_sync_worker_survives_its_pools_crashes_and_ctrl_c_lets_a_process_finish(scene):
    worker = scene.start("python", "jobs.py")
    assert json.loads(scene.flowfabric("submit", "pool", "--wait")) == [
        "1",
        "ChildProcessError",
        "TimeoutError",
    ]
    execution_id = scene.flowfabric("submit", "gated", "--text", "gate")
    block_until(lambda: "waiting for gate" in scene.marks())
    worker.press_ctrl_c()
    block_until(lambda: '"draining":true' in scene.flowfabric("workers", "list", "--json"))
    (scene.folder / "gate").touch()
    assert worker.process.wait(60) == 0
    assert scene.is_completed(execution_id)
    assert scene.marks() == ["first", "waiting for gate"]


def test_ctrl_c_spares_a_pool_process_that_is_still_starting_and_it_prints_any_text(scene):
    slow = 'if __name__ == "__mp_main__":\n    wait_for("start")\n'
    (scene.folder / "jobs.py").write_text(JOBS.replace("if __name__ ==", f"{slow}if __name__ =="))
    worker = scene.start("python", "-c", LOGGED)
    execution_id = scene.flowfabric("submit", "tick")
    block_until(lambda: "waiting for start" in scene.marks())
    worker.press_ctrl_c()
    block_until(lambda: '"draining":true' in scene.flowfabric("workers", "list", "--json"))
    (scene.folder / "start").touch()
    worker.process.wait(60)
    assert scene.is_completed(execution_id)
    assert "\\u2713" in (scene.folder / "log").read_text()


def test_dev_takes_a_path_with_a_drive_and_reloads_on_the_loop_that_psycopg_needs(scene, postgres_url):
    scene.variables["FF_EVENT_LOOP"] = "selector"
    dev = scene.start(
        "flowfabric", "dev", f"E:\\{scene.folder.name}\\jobs.py", "--listen", f"127.0.0.1:{free_port()}"
    )
    assert scene.flowfabric("submit", "greet", "--wait") == '"Hello"'
    (scene.folder / "jobs.py").write_text(JOBS.replace("Hello", "Howdy"))
    block_until(lambda: scene.flowfabric("submit", "greet", "--wait") == '"Howdy"')
    assert scene.flowfabric("submit query --wait --text", postgres_url) == "7"
    dev.press_ctrl_c()
    assert dev.process.wait(60) == 0
    block_until(lambda: not scene.programs(), "the worker has outlived dev")


def test_the_demo_passes(scene):
    demo = scene.start("python", "D:\\examples\\document_review\\demo.py")
    block_until(lambda: "/ui" in demo.output or "http://" in demo.output or demo.process.poll() is not None)
    demo.press_ctrl_c()  # In a terminal, it ends by serving the page.
    assert demo.process.wait(60) == 0, re.sub(r"\x1b\[[\d;?]*\w", "", demo.output)
