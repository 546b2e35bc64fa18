"""The scenes in which versions hand work over: an upgrade, and two versions side by side.

This module directs processes of both versions, and never opens a store itself.
"""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime

from tests.project.tree import ROOT

BEGIN_MS = int(datetime(2026, 1, 1, 0, 10, tzinfo=UTC).timestamp()) * 1_000
HOUR_MS = 3_600_000


class Faults(Exception):
    """A scene cannot go on. The arguments are its faults."""


def environment(version):
    """Return the variables with which a process imports this version, and reads no FlowFabric setting."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("FF_")}
    return inherited | {"PYTHONPATH": str(version.tree / "src"), "PYTHONHASHSEED": "0"}


class Process:
    """A running ``actor.py``."""

    def __init__(self, version, arguments, log):
        self.version = version
        command = [
            sys.executable,
            "-m",
            "tests.project.compat.actor",
            json.dumps([str(version.tree / "src"), *arguments]),
        ]
        self._process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=environment(version),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
        )

    def send(self, *call):
        print(json.dumps(call), file=self._process.stdin, flush=True)

    def receive(self):
        line = self._process.stdout.readline()
        return [
            f"{self.version.name}: {fault}"
            for fault in (json.loads(line) if line else ["the process has ended"])
        ]

    def kill(self):
        with self._process:
            self._process.kill()


def call(*calls):
    """Make calls, each a process and its arguments. Different processes work at the same time."""
    for process, *arguments in calls:
        process.send(*arguments)
    if faults := [fault for process, *_ in calls for fault in process.receive()]:
        raise Faults(*faults)


class Stage:
    """A store, a clock, and the processes that use them."""

    def __init__(self, url, folder, release, stack):
        self.url, self.folder, self.release, self._stack = url, folder, release, stack
        self.servers = {}
        """The URL of each namespace that is reached through a server."""
        self._hours = 0
        self._clock = stack.enter_context((folder / "clock").open("wb", buffering=0))
        self._set_clock()

    def _set_clock(self):
        """Show ten past the hour, so that no hourly schedule comes due before the next jump."""
        shift_ms = BEGIN_MS + self._hours * HOUR_MS - time.time_ns() // 1_000_000
        os.pwrite(self._clock.fileno(), shift_ms.to_bytes(8, signed=True), 0)

    def jump(self, hours=1):
        self._hours += hours
        self._set_clock()

    def start(self, version, *, is_first=False):
        log = self._stack.enter_context((self.folder / f"release-{version.number}.log").open("a"))
        process = Process(version, [self.url, str(self.folder), self.release, is_first], log)
        self._stack.callback(process.kill)
        return process

    def join(self, roles, *methods):
        """Let each process open its namespaces, and call further methods for them."""
        call(
            *(
                (process, "open", name, self.servers.get(name))
                for process, names in roles.items()
                for name in names
            )
        )
        for method in methods:
            call(*((process, method, name) for process, names in roles.items() for name in names))

    def begin(self, clients, workers):
        """Bring every case to where it is left, and kill the first workers.

        Args:
            clients: the namespaces of each process that submits.
            workers: the namespaces of each version's first worker.
        """
        doomed = {self.start(version, is_first=True): names for version, names in workers.items()}
        self.join(doomed, "work")
        each_case(clients, "begin", "read")
        for process in doomed:
            process.kill()
        each_case(clients, "leave", "read")

    def finish(self, clients, workers):
        """Finish every case, and judge it. Both arguments map running processes to their namespaces."""
        each_case(clients, "read")
        call(*((process, "work", name) for process, names in workers.items() for name in names))
        each_case(clients, "resume", "before_jump", "stays_open")
        self.jump()
        each_case(clients, "finish", "count_effects")

    def remove_all(self, version, names):
        """Remove every run, once its idempotency key has expired."""
        self.jump(hours=25)
        process = self.start(version)
        call((process, "inspect", "removal", *names), (process, "audit"))


def each_case(clients, *methods):
    for method in methods:
        call(*((process, "each_case", name, method) for process, names in clients.items() for name in names))


@contextmanager
def staged(url, folder, release):
    with ExitStack() as stack:
        yield Stage(url, folder, release.number, stack)


def upgrade(stage, release, today):
    """A release leaves work of every kind, and stops. Today's code opens the store, and finishes the work."""
    names = ["plain", "coded"] if release.number >= 3 else ["plain"]
    old = stage.start(release)
    stage.join({old: names})
    stage.begin({old: names}, {release: names})
    if release.number == today.number - 1:
        call((old, "inspect", "completeness"))
    old.kill()
    new = stage.start(today)
    stage.join({new: names})
    call((new, "audit"), (new, "inspect", "reads", "plain"))
    stage.finish({new: names}, {new: names})
    call((new, "audit"))
    new.kill()
    stage.remove_all(today, names)


def side_by_side(stage, release, today):
    """Both versions work on one store, and finish each other's runs. Then the release goes on alone.

    | namespace | begun by | finished by |
    | --- | --- | --- |
    | ``forward`` | the release | today's code |
    | ``backward`` | today's code | the release |
    | ``mixed`` | workers of both | workers of both |
    | ``served`` | the release, through today's server | the same |
    | ``alone_coded`` | today's code | the release, after today's code has stopped |
    | ``sharing`` | today's code, with tenants and ``per`` | the release, both, and today's code in turn |
    """
    old, new, server = stage.start(release), stage.start(today), stage.start(today)
    call((server, "serve"))
    share_a_provider(stage.start(release), new)
    stage.servers["served"] = (stage.folder / "server").read_text()
    both = ["forward", "backward", "mixed"]
    stage.join({old: [*both, "served"], new: both})
    stage.begin(
        {old: ["forward", "served"], new: ["backward", "mixed"]},
        {release: ["forward", "mixed", "served"], today: ["backward", "mixed"]},
    )
    call((old, "audit"), (old, "inspect", "reads", "backward"), (new, "inspect", "reads", "mixed"))
    stage.finish(
        {old: ["backward", "mixed", "served"], new: ["forward"]},
        {old: ["backward", "mixed", "served"], new: ["forward", "mixed"]},
    )
    stage.join({new: ["alone_coded"]})
    stage.begin({new: ["alone_coded"]}, {today: ["alone_coded"]})
    for process in (old, server):
        process.kill()
    old = stage.start(release)
    call((new, "audit"), (old, "inspect", "reads", "forward"))
    new.kill()

    stage.join({old: ["alone_coded"]})
    stage.finish({old: ["alone_coded"]}, {old: ["alone_coded"]})
    call((old, "audit"))
    old.kill()
    stage.remove_all(release, ["backward", "forward", "mixed", "served", "alone_coded", "sharing"])


def share_a_provider(old, new):
    """Tenants' runs under a quota and budgets: the release works alone, then both, then today's code."""
    call((old, "share", "join"), (new, "share", "join"))
    for workers in ([old], [old, new]):
        call((new, "share", "submit"))
        call(*((process, "share", "work") for process in workers))
    old.kill()  # Its duties would go on resetting the budget.
    call((new, "share", "alone"))
