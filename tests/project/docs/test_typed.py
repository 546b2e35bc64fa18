"""The pages that a newcomer types line by line, in a real shell in an empty folder."""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from flowfabric import sync
from tests.project.docs.pages import blocks
from tests.project.environments import core_environment
from tests.project.tree import ROOT
from tests.server.threaded import served_from_a_thread
from tests.support.ports import free_port

PATIENCE_S = 60
DONE = "--- exit code "
PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])

pytestmark = [pytest.mark.subprocess, pytest.mark.slow, pytest.mark.realtime]


class Shell:
    def __init__(self, process, folder):
        self._process = process
        self._folder = folder

    def type(self, command):
        """What the command prints, and its exit code."""
        print(f'{command}\necho "{DONE}$?"', file=self._process.stdin, flush=True)
        printed = ""
        while DONE not in printed:
            line = self._process.stdout.readline()
            assert line, f"the shell has ended: {printed}"
            printed += line
        printed, _, code = printed.partition(DONE)
        return printed, int(code)

    def follow(self, steps):
        """Save files and type commands. A command is repeated until it prints what the page shows."""
        port = str(free_port())
        for block in steps:
            if block.file:
                (self._folder / block.file).write_text(block.code)
            for command, shown in block.commands:
                wanted = ".*".join(re.escape(part.strip()) for part in shown.split("…"))
                end = time.monotonic() + PATIENCE_S
                while True:
                    printed, code = self.type(command.replace("9090", port))
                    if re.search(wanted, printed, re.DOTALL):
                        break
                    assert time.monotonic() < end, f"{command}\n{printed}"
                    time.sleep(0.5)
                assert code == 0, f"{command}\n{printed}"


@pytest.fixture
def shell(tmp_path):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("FF_")}
    with subprocess.Popen(
        ["bash"],
        cwd=tmp_path,
        env={**environment, "PATH": PATH, "no_proxy": "127.0.0.1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        yield Shell(process, tmp_path)
        os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.scenario("BOOT-012")
def test_typing_the_readmes_commands_gives_a_durable_result(tmp_path, shell):
    installing, app, working = blocks(ROOT / "README.md", "console", "python")[:3]
    [(install, _)], target = installing.commands, tmp_path / "installed"
    offline = {"PIP_NO_DEPS": "1", "PIP_NO_INDEX": "1", "PIP_NO_BUILD_ISOLATION": "0", "PIP_NO_COMPILE": "0"}
    environment = {**os.environ, **offline, "PIP_TARGET": str(target), "PATH": PATH}
    subprocess.run(["bash", "-c", install], check=True, cwd=ROOT, env=environment)
    shell.type(f'export PATH="{target}/bin:$PATH" PYTHONPATH="{target}"')
    shell.follow([app, working])
    assert (tmp_path / "flowfabric.db").exists()


@pytest.mark.parametrize("mode", ["normal", "all"])
def test_the_wheel_runs_the_readmes_example_without_extras(tmp_path, shell, mode):
    programs = core_environment(tmp_path / "environment")
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path]
    subprocess.run(build, check=True, cwd=ROOT)
    pip = [sys.executable, "-m", "pip", "--python", programs / "python"]
    subprocess.run([*pip, "install", "--no-index", *tmp_path.glob("*.whl")], check=True)
    shell.type(f'export PATH="{programs}:$PATH" PYTHONPATH= PYTHON_LAZY_IMPORTS={mode}')
    shell.follow(blocks(ROOT / "README.md", "console", "python")[1:3])
    assert "pip install" in shell.type("flowfabric server")[0]


def test_the_tutorial_charges_once_although_its_worker_is_killed(tmp_path, shell):
    shell.follow(blocks(ROOT / "docs" / "tutorial.md", "console", "python"))
    assert (tmp_path / "shop.log").read_text().count("charged for the lamp") == 1


def test_the_curl_of_the_page_on_signals_delivers_its_signal(shell):
    [block] = [one for one in blocks(ROOT / "docs" / "signals.md", "console") if "$ curl" in one.code]
    with served_from_a_thread(FF_API_TOKEN="token-of-the-tests") as url:
        with sync.FlowFabric(url, token="token-of-the-tests") as ff:
            ff.submit("order", 7, idempotency_key="order 7")
        shell.type(f"export FF_URL={url} FF_TOKEN=token-of-the-tests")
        [(curl, shown)] = [one for one in block.commands if one[0].startswith("curl")]
        assert shown.strip() in shell.type(curl)[0]


@pytest.mark.parametrize(
    "page", ["index.md", "essentials.md", "server.md", "other-languages.md", "debugging.md"]
)
def test_the_commands_of_a_page_print_the_output_that_it_shows(page, shell):
    shell.follow(blocks(ROOT / "docs" / page, "console", "python"))
