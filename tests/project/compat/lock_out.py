"""The scene in which a store is migrated under the last release's processes, through both command lines."""

import json
import re
import socket
import subprocess
import sys
import time
from contextlib import ExitStack

from tests.project.compat.scenes import Faults, environment

PATIENCE_S = 60
REFUSAL = "newer (version of )?FlowFabric"
APP = """
import asyncio, pathlib
from flowfabric import FlowFabric, Task

ff = FlowFabric()

def do(name: str) -> str:
    with open("effects", "a") as file:
        print(name, file=file)
    return name

@ff.handler
async def ship(task: Task) -> str:
    await task.step("pack", do, "pack")
    while not pathlib.Path("migrated").exists():
        await asyncio.sleep(0.05)
    return await task.step("send", str.upper, "sent")
"""
WORKER = ("worker", "app:ff", "--lease-ttl", "3s")


class Command:
    """A ``flowfabric`` command of one version, which writes all its output to a log."""

    def __init__(self, version, arguments, url, log):
        self.name, self._log = f"`flowfabric {' '.join(arguments)}` of {version.name}", log
        with log.open("w") as file:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "flowfabric", *arguments],
                cwd=log.parent,
                env=environment(version) | {"FF_URL": url},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )

    def output(self):
        return self._log.read_text(encoding="utf-8")

    def prints(self, pattern):
        wait_until(lambda: re.search(pattern, self.output()), f"{self.name} does not print {pattern!r}")

    def ends(self, *, succeeds, printing=""):
        wait_until(lambda: self.process.poll() is not None, f"{self.name} does not end")
        if (self.process.returncode == 0) != succeeds or not re.search(printing, self.output()):
            raise Faults(f"{self.name} exits with {self.process.returncode}: {self.output()[-500:]}")
        return self.output()

    def kill(self):
        self.process.kill()
        self.process.wait()


def wait_until(is_true, fault):
    deadline = time.monotonic() + PATIENCE_S
    while not is_true():
        if time.monotonic() > deadline:
            raise Faults(fault)
        time.sleep(0.05)


def lock_out(url, folder, release, today):
    """The release is refused while it runs, when it starts, and behind a server. Its run is not lost."""
    (folder / "app.py").write_text(APP, encoding="utf-8")
    effects, started = folder / "effects", []
    with ExitStack() as stack:

        def start(version, *arguments, url=url):
            started.append(Command(version, arguments, url, folder / f"{len(started)}-{arguments[0]}.log"))
            stack.callback(started[-1].kill)
            return started[-1]

        old_worker = start(release, *WORKER)
        old_worker.prints("handlers: ship")
        start(release, "submit", "ship").ends(succeeds=True)
        wait_until(effects.exists, "the release's worker does not begin the run")

        start(today, "submit", "ship").ends(succeeds=False, printing="flowfabric migrate")
        start(today, "migrate").ends(succeeds=False, printing="are alive")
        start(today, "migrate", "--yes").ends(succeeds=True)
        (folder / "migrated").touch()
        old_worker.ends(succeeds=False, printing=REFUSAL)
        start(release, "submit", "ship").ends(succeeds=False, printing=REFUSAL)

        with socket.create_server(("127.0.0.1", 0)) as probe:
            address = f"127.0.0.1:{probe.getsockname()[1]}"
        start(today, "server", "--listen", address).prints(address)
        start(release, "submit", "ship", url=f"http://{address}").ends(succeeds=False, printing=REFUSAL)
        start(release, *WORKER, url=f"http://{address}").prints(REFUSAL)

        def states():
            page = json.loads(start(today, "list", "--json").ends(succeeds=True))
            return [run["public_state"] for run in page["executions"]]

        if (found := states()) not in (["active"], ["waiting"]):
            raise Faults(f"the runs are {found} before a new worker starts")
        start(today, *WORKER)
        wait_until(lambda: states() == ["completed"], "today's worker does not complete the run")
        if (found := effects.read_text(encoding="utf-8").split()) != ["pack"]:
            raise Faults(f"the effects are {found}")
