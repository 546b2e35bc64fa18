"""The scene in which a release hands its unfinished work over to today's code.

This module directs processes of both versions, and never opens a store itself.
"""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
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

    def call(self, *call):
        """Call a method of the actor, and raise the faults that it finds."""
        print(json.dumps(call), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        if faults := json.loads(line) if line else ["the process has ended"]:
            raise Faults(*(f"{self.version.name}: {fault}" for fault in faults))

    def for_each(self, namespaces, method, *arguments):
        for namespace in namespaces:
            self.call(method, namespace, *arguments)

    def each_case(self, namespaces, *methods):
        for method in methods:
            self.for_each(namespaces, "each_case", method)

    def kill(self):
        with self._process:
            self._process.kill()


class Stage:
    """A store, a clock, and the processes that use them."""

    def __init__(self, url, folder, release, stack):
        self.url, self.folder, self.release, self._stack = url, folder, release, stack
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

    def join(self, version, names, *, is_first=False):
        """Start a process that has opened these namespaces."""
        process = self.start(version, is_first=is_first)
        process.for_each(names, "open")
        return process


def upgrade(url, folder, release, today):
    """A release leaves work of every kind, and stops. Today's code migrates the store, and finishes it."""
    names = ["plain", "coded"] if release.number >= 3 else ["plain"]
    with ExitStack() as stack:
        stage = Stage(url, folder, release.number, stack)
        old, doomed = stage.join(release, names), stage.join(release, names, is_first=True)
        doomed.for_each(names, "work")
        old.each_case(names, "begin", "read")
        doomed.kill()
        old.each_case(names, "leave", "read")
        if release.number == today.number - 1:
            old.call("inspect", "completeness")
        old.kill()

        new = stage.start(today)
        new.call("migrate")
        new.for_each(names, "open")
        new.call("audit")
        new.call("inspect", "reads", "plain")
        new.each_case(names, "read")
        new.for_each(names, "work")
        new.each_case(names, "resume", "before_jump", "stays_open")
        stage.jump()
        new.each_case(names, "finish", "count_effects")
        new.call("audit")
        new.kill()

        stage.jump(hours=25)  # The idempotency keys expire, so that every run can be removed.
        remover = stage.start(today)
        remover.call("inspect", "removal", *names)
        remover.call("audit")
