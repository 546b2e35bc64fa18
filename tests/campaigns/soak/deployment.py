"""The processes of one soak: a store, relays, the HTTP server, workers and clients.

Every process ends with the one that started it, so all of them are started from the main thread.
"""

import asyncio
import ctypes
import os
import secrets
import shutil
import signal
import subprocess
import sys
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from tests.campaigns.soak import ledger, signals
from tests.campaigns.soak.app import RETENTION_S
from tests.campaigns.soak.cases import CLIENTS
from tests.support.polling import until
from tests.support.ports import free_port

ROOT = Path(__file__).parents[3]
DATABASE_VARIABLE, SERVER_VARIABLE = "SOAK_DATABASE", "SOAK_SERVER"
LEASE_S = 3
START_TIMEOUT_S = 90
LOOK_S = 0.05
NO_STORE = 3
"""The exit code of a worker or server that finds no store when it starts."""
PR_SET_PDEATHSIG = 1
LAUNCHER = (signals.__name__,) if signals.IS_WINDOWS else ()
_libc = None if signals.IS_WINDOWS else ctypes.CDLL(None)


@dataclass(frozen=True)
class Worker:
    lanes: tuple[str, ...]
    capabilities: tuple[str, ...] = ()
    over_http: bool = False
    caches_short_runs: bool = False


WORKERS = {
    "worker-a": Worker(("default", "client-direct"), ("gpu",), caches_short_runs=True),
    "worker-b": Worker(("default", "client-http")),
    "worker-http": Worker(("default", *CLIENTS), ("gpu",), over_http=True),
}


class Process:
    """One role, which has one process at a time."""

    def __init__(self, role, arguments, environment):
        self.role, self._arguments, self._environment = role, arguments, environment
        self.popen = None
        self.is_disturbed = False
        """While a disturbance has the process, nobody else signals or restarts it."""

    @property
    def runs(self):
        return self.popen is not None and self.popen.poll() is None

    def start(self):
        self.kill()
        with (ledger.run_folder() / "logs" / f"{self.role}.log").open("ab") as log:
            self.popen = subprocess.Popen(
                [sys.executable, "-m", *LAUNCHER, *self._arguments],
                cwd=ROOT,
                env=self._environment | {ledger.ROLE_VARIABLE: self.role},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=None if signals.IS_WINDOWS else _prepare_child,  # noqa: PLW1509 - it takes no lock
            )

    async def end(self, how, timeout_s):
        """Send a signal, and return the exit code, or None if the process still runs after the timeout."""
        signals.send(self.popen, how)
        await poll_for(lambda: not self.runs, timeout_s)
        return self.popen.returncode

    def kill(self):
        if self.runs:
            self.popen.kill()
            self.popen.wait()


class Deployment:
    """Starts the processes, and restarts those that exit, as a service manager does.

    Attributes:
        store_server: of PostgreSQL or Valkey; None for SQLite.
        store_url: reaches the store without the relay.
        open_tries: the `began` entries without an `ended`, by token.
        epochs: the highest lease epoch that has run, by execution.
    """

    def __init__(self, store, seed, *, plant):
        self.store, self._client_arguments = store, [store, str(seed), "plant" if plant else "sound"]
        self.store_server = self.store_url = None
        self.processes, self.open_tries, self.epochs, self.drops = {}, {}, {}, []
        self.is_store_disturbed = False
        self._reader, self._ready, self._opened = ledger.Reader(ledger.run_folder()), set(), set()

    async def start(self):
        store_port, server_port, front_port = free_port(), free_port(), free_port()
        url, database, store_socket = self._start_store(store_port)
        self._server_port, front, token = server_port, f"http://127.0.0.1:{front_port}", secrets.token_hex(32)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("FF_")}
        environment |= {"FF_TOKEN": token, "FF_RETENTION": f"{RETENTION_S}s"}
        environment |= {DATABASE_VARIABLE: database, SERVER_VARIABLE: front}
        if signals.IS_WINDOWS:  # A worker that restarts for its store's seed would get another process id.
            environment["PYTHONHASHSEED"] = "1"

        def add(role, *arguments, **variables):
            self.processes[role] = Process(role, [str(one) for one in arguments], environment | variables)
            return self.processes[role]

        relays = [add("relay-http", "tests.campaigns.soak.relay", front_port, server_port)]
        if store_socket:
            relays.append(add("relay-store", "tests.campaigns.soak.relay", store_port, store_socket))
        settings = {"FF_URL": url, "FF_API_TOKEN": token, "FF_RETENTION_TRIMMER_INTERVAL_S": "2"}
        server = add("server", "flowfabric", "server", "--listen", f"127.0.0.1:{server_port}", **settings)
        for role, worker in WORKERS.items():
            options = ["--lanes", ",".join(worker.lanes), "--lease-ttl", f"{LEASE_S}s", "--worker-id", role]
            options += ["--drain-timeout", "1s", "--processes", 1, "--concurrency", 24]
            options += ["--capabilities", ",".join(worker.capabilities)] if worker.capabilities else []
            where = front if worker.over_http else url
            cache = {"FF_JOURNAL_CACHE_MIN_ENTRIES": "0"} if worker.caches_short_runs else {}
            add(
                role,
                "flowfabric",
                "worker",
                "tests.campaigns.soak.features:ff",
                *options,
                FF_URL=where,
                **cache,
            )
        for role, where in zip(CLIENTS, (url, front), strict=True):
            add(role, "tests.campaigns.soak.client", *self._client_arguments, FF_URL=where)
        for group in (relays, [server], self.workers, self.clients):
            for process in group:
                process.start()
            for process in group:
                if not await self.until_ready(process):
                    raise RuntimeError(f"{process.role} did not start; see its log in {ledger.run_folder()}")

    def _start_store(self, port):
        """Return the store's URL through the relay, its address for `ff.within`, and its socket."""
        from tests.support import postgres, valkey

        if self.store == "postgres":
            self.store_server = postgres.Server(postgres.QUICK | {"autovacuum": "on"})
            self.store_url = self.store_server.url(durability="D1")
            database = f"postgresql://postgres@127.0.0.1:{port}/postgres?sslmode=disable"
            return (
                f"{database}&durability=D1",
                database,
                self.store_server.folder / f".s.PGSQL.{postgres.PORT}",
            )
        if self.store == "valkey":
            self.store_server = valkey.Server()
            self.store_url = self.store_server.url()
            return f"valkey://127.0.0.1:{port}/0?durability=D1", "", self.store_server.socket
        path = ledger.run_folder() / "store.db"
        self.store_url = f"sqlite:///{path}"
        return self.store_url, str(path), None

    @property
    def workers(self):
        return [self.processes[role] for role in WORKERS]

    @property
    def clients(self):
        return [self.processes[role] for role in CLIENTS]

    def is_ready(self, process):
        if not process.runs:
            return False
        if process.role == "server":
            return _is_answering(self._server_port)
        return process.popen.pid in (self._opened if process.role in WORKERS else self._ready)

    async def until_ready(self, process):
        await poll_for(lambda: self.look() or not process.runs or self.is_ready(process), START_TIMEOUT_S)
        return self.is_ready(process)

    def look(self):
        """Read what is new in the ledger."""
        for entry in self._reader.read_new():
            match entry.event:
                case "ready":
                    self._ready.add(entry.pid)
                case "opened":
                    self._opened.add(entry.pid)
                case "ran":
                    self.epochs[entry.execution] = max(entry.epoch, self.epochs.get(entry.execution, 0))
                case "began":
                    self.open_tries[entry.token] = entry
                case "ended":
                    self.open_tries.pop(entry.token, None)
                case "dropped":
                    self.drops.append(entry)

    async def supervise(self):
        """Restart workers and the server until this is cancelled."""
        while True:
            self.look()
            for process in (*self.workers, self.processes["server"]):
                if not process.runs and not process.is_disturbed:
                    if (code := process.popen.returncode) != NO_STORE:
                        ledger.write("exited", process=process.role, how="by itself", code=code)
                    process.start()
            await asyncio.sleep(LOOK_S)

    def remove(self, *, keep_store):
        """End all processes. A store server's files go to the run's folder if they are kept."""
        for process in self.processes.values():
            process.kill()
        if self.store_server:
            self.store_server.stop(signal.SIGQUIT if self.store == "postgres" else signal.SIGKILL)
            if keep_store:
                with suppress(shutil.Error):  # sockets cannot be copied
                    shutil.copytree(self.store_server.folder, ledger.run_folder() / self.store)
            self.store_server.remove()


async def poll_for(condition, timeout_s):
    """Return the first true value of a condition, or its value when the time is up."""
    try:
        return await until(condition, timeout_s=timeout_s)
    except TimeoutError:
        return condition()


def _is_answering(port):
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=0.5)) as connection:
            connection.request("GET", "/healthz")
            connection.getresponse().read()
    except OSError, HTTPException:
        return False
    return True


def _prepare_child():
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # a shell's background job ignores it
    if hasattr(_libc, "prctl"):
        _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
