"""A terminal that types the commands of a walk-through's README, in a copy of its folder."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import httpx

from tests.project.docs.pages import blocks
from tests.project.tree import ROOT
from tests.support.polling import block_until

PATIENCE_S = 60
DEBUG_ALL = Path(__file__).with_name("debug_all.py")
KEEP_SIMULATIONS = Path(__file__).with_name("keep_simulations.py")
FOREIGN = re.compile(r"(FF|AWS|OPENAI|CHAT)_.*|.*_proxy", re.IGNORECASE)


class Terminal:
    """Commands are named by a part of their text. ``ports`` maps the README's ports to the test's."""

    def __init__(self, project, tmp_path, ports=None, **variables):
        self.folder, self.ports, self.started = tmp_path / "examples" / project, ports or {}, []
        self.folder.mkdir(parents=True)
        for file in (ROOT / "examples" / project).iterdir():
            if file.suffix in (".py", ".html", ".md"):
                shutil.copy(file, self.folder)
        (tmp_path / "deploy").symlink_to(ROOT / "deploy")
        self.variables = {name: value for name, value in os.environ.items() if not FOREIGN.fullmatch(name)}
        self.variables |= {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            **variables,
        }

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for process in self.started:
            if process.poll() is None:
                self.kill(process)
            print(process.args[-1], self.output(process), sep="\n")

    def command(self, part):
        page = blocks(self.folder / "README.md", "console")
        (command,) = [command for block in page for command, _ in block.commands if part in command]
        return re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(self.ports[int(port[0])]), command)

    def start(self, part, *arguments):
        return self.spawn(" ".join(["exec", self.command(part).removesuffix(" &"), *arguments]))

    def run(self, part, *arguments, exit_code=0):
        return self.finish(self.start(part, *arguments), exit_code)

    def debug_all(self, app):
        self.finish(self.spawn(f"exec python '{DEBUG_ALL}' {app}"))

    def export(self, part):
        command = ["bash", "-c", f"{self.command(part)} && env -0"]
        listing = subprocess.check_output(command, cwd=self.folder, env=self.variables, text=True)
        self.variables = dict(entry.split("=", 1) for entry in listing.split("\0") if entry)

    def spawn(self, command):
        with (self.folder / f"{len(self.started)}.log").open("wb") as log:
            process = subprocess.Popen(
                ["bash", "-c", command], cwd=self.folder, env=self.variables, stdout=log, stderr=log
            )
        self.started.append(process)
        return process

    def finish(self, process, exit_code=0):
        assert process.wait(PATIENCE_S) == exit_code
        return self.output(process)

    def kill(self, process):
        process.send_signal(signal.SIGKILL)
        process.wait()

    def output(self, process):
        return (self.folder / f"{self.started.index(process)}.log").read_text()


def eventually(condition):
    """Return the condition's first true value. A server that does not listen yet counts as false."""

    def value():
        with suppress(httpx.ConnectError):
            return condition()

    return block_until(value)
