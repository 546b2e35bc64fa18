"""The rig of a measurement across processes: a new store, the processes of one system, and their marks."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlsplit

from bench.scene import accepts, descendants, fresh_postgres, fresh_sqlite, fresh_valkey, processor_s
from bench.systems.marks import Mark, Marks
from tests.support.ports import free_port

ROOT = Path(__file__).parents[1]
PEERS_PYTHON = ROOT / ".bench-venv/bin/python"
PATIENCE_S = 120
PR_SET_PDEATHSIG = 1
METERED = {
    "shared_preload_libraries": "pg_stat_statements",
    "max_connections": "600",
    "shared_buffers": "512MB",
    "max_wal_size": "8GB",
}


class InvalidRun(RuntimeError):
    """A measurement did not do the work that its figures would stand for."""


def require(condition: bool, problem: str) -> None:
    if not condition:
        raise InvalidRun(problem)


class StoreSetup(NamedTuple):
    """The kind and settings of a new store."""

    kind: str
    is_remote: bool = False
    """Whether its server is behind the relay."""
    flush_ms: int = 0
    """The time that PostgreSQL adds to each flush of its log."""
    appendfsync: str = "everysec"
    is_metered: bool = False
    """Whether PostgreSQL counts statements for ``bench.meter``, and has room for a fleet."""

    def __str__(self) -> str:
        durability = {
            "postgres": "synchronous_commit on" + (f", {self.flush_ms} ms a flush" if self.flush_ms else ""),
            "sqlite": "synchronous FULL",
            "valkey": f"appendfsync {self.appendfsync} ({'D2' if self.appendfsync == 'always' else 'D1'})",
        }
        return f"{self.kind}, {durability[self.kind]}" + (", behind the relay" if self.is_remote else "")

    def start(self) -> contextlib.AbstractContextManager[str]:
        if self.kind == "postgres":
            settings = METERED if self.is_metered else {}
            # Without siblings the delay applies to every flush, and commits still share flushes.
            return fresh_postgres(commit_delay=str(self.flush_ms * 1_000), commit_siblings="0", **settings)
        return fresh_valkey(self.appendfsync) if self.kind == "valkey" else fresh_sqlite()


class Process:
    """A process of a rig. Those of ``bench.systems`` take orders."""

    def __init__(self, popen: subprocess.Popen[str]) -> None:
        self._popen = popen
        self.pid = popen.pid

    def order(self, name: str, *arguments: Any) -> Any:
        """Send an order, and return its reply."""
        self.send(name, *arguments)
        return self.receive()

    def send(self, name: str, *arguments: Any) -> None:
        print(json.dumps([name, *arguments]), file=self._popen.stdin, flush=True)

    def receive(self) -> Any:
        return json.loads(_read_line(self._popen))


class Rig:
    """The processes of one system on one store. ``open_rig`` makes one, and ends its processes."""

    def __init__(
        self, stack: contextlib.ExitStack, module: str, store: StoreSetup, source: str | None
    ) -> None:
        self._stack = stack
        self.module = module
        self._source = source or str(ROOT / "src")
        self._environment = os.environ | ({"PYTHONPATH": source} if source else {})
        self._children: list[subprocess.Popen[str]] = []
        marks_file = stack.enter_context(tempfile.NamedTemporaryFile(buffering=0))  # noqa: SIM115
        self.marks, self.marks_path = Marks(marks_file), marks_file.name
        self.settings = ""
        """The system's description of its settings."""
        self.orphans_s = 0.0
        """The processor time of the pools of killed processes, which the kernel adds to no parent of ours."""
        others = descendants(os.getpid())
        self.url = stack.enter_context(store.start())
        self._servers = descendants(os.getpid()) - others
        if store.is_remote:
            self.url = self._start_relay(store.kind)

    def start_processes(self, count: int, url: str | None = None) -> list[Process]:
        """Start processes of the system on the store, or on another URL, and wait until they take orders."""
        python = sys.executable if self.module.endswith("flowfabric") else str(PEERS_PYTHON)
        arguments = ("bench.systems", self.module, url or self.url, self.marks_path)
        processes = [Process(self._spawn(python, *arguments)) for _ in range(count)]
        for process in processes:
            self.settings = process.receive()
        return processes

    def start_command(self, module: str, *arguments: str, path: str, **variables: str) -> Process:
        """Start a module in the peers' environment, with FlowFabric and the folder ``path`` importable.

        There both sides find the same libraries, also the optional ones. The process has the store as
        ``FF_URL`` and none of the developer's own settings, and cannot outlive the benchmark.
        """
        inherited = {
            name: text for name, text in os.environ.items() if not name.startswith(("CELERY_", "FF_"))
        }
        own = {"PYTHONPATH": os.pathsep.join((self._source, path)), "FF_URL": self.url}
        end_with_parent = partial(ctypes.CDLL(None).prctl, PR_SET_PDEATHSIG, signal.SIGKILL)
        options = {"env": inherited | own | variables, "preexec_fn": end_with_parent}
        return Process(self._spawn(str(PEERS_PYTHON), module, *arguments, **options))

    def start_server(self) -> str:
        """Start a FlowFabric server on the store, and return its address."""
        address = f"127.0.0.1:{free_port()}"
        options = ("--url", self.url, "--listen", address, "--log-level", "warning")
        self._servers.add(self._spawn(sys.executable, "flowfabric", "server", *options).pid)
        self.wait_until(lambda: accepts(address), "the server to listen")
        return address

    def wait_for(self, name: str, count: int) -> list[Mark]:
        """Wait for at least so many marks with this name, and return all of them."""
        while len(marks := self.marks.read(name)) < count:  # each new mark renews the patience
            self.wait_until(lambda: len(self.marks.read(name)) > len(marks), f"a mark named {name!r}")
        return marks

    def wait_until(self, condition: Callable[[], bool], goal: str, pause_s: float = 0.01) -> None:
        end = time.monotonic() + PATIENCE_S
        while not condition():
            for child in self._children:
                require(child.poll() is None, f"a process ended with {child.returncode}")
            require(time.monotonic() < end, f"waited {PATIENCE_S} s for {goal}")
            time.sleep(pause_s)

    def kill(self, process: Process) -> None:
        """Kill a process, as a crash would."""
        child = next(child for child in self._children if child.pid == process.pid)
        self._children.remove(child)
        child.kill()
        child.wait()

    def servers_s(self) -> float:
        """Return the processor time of the store's server and of FlowFabric's server so far."""
        return _trees_s(self._servers)

    def _start_relay(self, kind: str) -> str:
        options = dict(parse_qsl(urlsplit(self.url).query))
        target = options["socket"] if kind == "valkey" else f"{options['host']}/.s.PGSQL.{options['port']}"
        address = f"127.0.0.1:{int(_read_line(self._spawn(sys.executable, 'bench.relay', target)))}"
        if kind == "valkey":
            return f"valkey://{address}/0?durability={options['durability']}"
        return f"postgresql://postgres@{address}/postgres"

    def _spawn(self, python: str, module: str, *arguments: str, **options: Any) -> subprocess.Popen[str]:
        child = subprocess.Popen(
            [python, "-m", module, *arguments],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            **{"env": self._environment, **options},
        )
        self._children.append(self._stack.enter_context(child))
        self._stack.callback(self._kill, child)
        return child

    def _kill(self, child: subprocess.Popen[str]) -> None:
        self.orphans_s += sum(map(processor_s, descendants(child.pid)))
        child.kill()


@contextlib.contextmanager
def open_rig(module: str, store: StoreSetup, source: str | None = None) -> Iterator[Rig]:
    """Start a new store for a module of ``bench.systems``, which imports FlowFabric from ``source``."""
    with contextlib.ExitStack() as stack:
        yield Rig(stack, module, store, source)


def order_all(processes: Iterable[Process], name: str, *arguments: Any) -> list[Any]:
    """Have processes carry out an order at the same time, and return their replies."""
    ordered = list(processes)
    for process in ordered:
        process.send(name, *arguments)
    return [process.receive() for process in ordered]


def processes_s(processes: Iterable[Process]) -> float:
    """Return the processor time of processes and of their pools so far."""
    return _trees_s({process.pid for process in processes})


def _trees_s(pids: set[int]) -> float:
    return sum(map(processor_s, pids.union(*map(descendants, pids))))


def _read_line(child: subprocess.Popen[str]) -> str:
    assert child.stdout is not None
    readable, _, _ = select.select([child.stdout], [], [], PATIENCE_S)
    require(bool(readable), f"waited {PATIENCE_S} s for a reply")
    if not (line := child.stdout.readline()):
        raise InvalidRun(f"a process ended with {child.wait()}")
    return str(line)
