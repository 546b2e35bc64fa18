"""A process that a handler forks has none of the worker's signal handling, ports or connections."""

import json
import signal
import socket
import subprocess
import sys

import pytest

from tests.support import postgres, valkey
from tests.support.polling import block_until
from tests.support.ports import free_port
from tests.worker.stage import PATIENCE_S

pytestmark = [pytest.mark.subprocess, pytest.mark.server, pytest.mark.slow]

APP = """
import asyncio, json, multiprocessing, os, signal, socket, subprocess, sys, time
import psutil
from flowfabric import FlowFabric, sync

ff = (sync.FlowFabric if os.environ["HOW"] == "sync" else FlowFabric)()
forking = multiprocessing.get_context("fork")

def held():
    process = psutil.Process()
    locks = [file.path for file in process.open_files() if file.path.endswith("-lock")]
    return {"sockets": sum(map(has_address, process.net_connections("all"))), "locks": len(locks)}

def has_address(connection):
    # An event loop's own pair of sockets has none.
    try:
        with socket.socket(fileno=os.dup(connection.fd)) as copy:
            return bool(copy.getsockname() or copy.getpeername())
    except OSError:
        return False

def state():
    handlers = [signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)]
    return held() | {
        "defaults": handlers == [signal.SIG_DFL, signal.default_int_handler],
        "wakeup": signal.set_wakeup_fd(-1),
        "blocked": list(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    }

@ff.handler
def fork():
    codes = []
    for _ in range(10):
        child = forking.Process(target=time.sleep, args=[100])
        child.start()
        child.terminate()
        child.join(10)
        codes.append(child.exitcode)
        child.kill()
        if codes[-1] is None:
            break
    with forking.Pool(1) as pool:
        return {"codes": codes, "child": pool.apply(state), "parent": held()}

@ff.handler
async def spawn():
    program = "import signal; print(len(signal.pthread_sigmask(signal.SIG_BLOCK, [])))"
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdout=subprocess.PIPE)
    return int((await child.communicate())[0])

async def embedded():
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    async with ff, ff.worker():
        await stopped.wait()

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background job ignores it.
    match os.environ["HOW"]:
        case "sync": ff.run_worker(handle_signals=True)
        case "async": asyncio.run(ff.run_worker(handle_signals=True))
        case "embedded": asyncio.run(embedded())
"""


@pytest.fixture
def forked(tmp_path, monkeypatch):
    """Start a worker, let a handler fork, and return what it has seen. The worker must outlive that."""
    (tmp_path / "forking.py").write_text(APP)
    monkeypatch.chdir(tmp_path)

    def submit(kind):
        command = [sys.executable, "-m", "flowfabric", "submit", kind, "--wait", "--timeout", "30s"]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    def run(how, url=f"sqlite:///{tmp_path}/work.db"):
        monkeypatch.setenv("HOW", how)
        monkeypatch.setenv("FF_URL", url)
        command = ["-m", "flowfabric", "worker", "forking:ff", "--metrics-listen", f"127.0.0.1:{free_port()}"]
        with subprocess.Popen([sys.executable, *(command if how == "command" else ["forking.py"])]) as worker:
            try:
                seen = submit("fork")
                assert submit("spawn") == 0
                worker.terminate()
                assert worker.wait(PATIENCE_S) == 0
            finally:
                worker.kill()
        return seen

    return run


@pytest.mark.parametrize("how", ["command", "async", "sync", "embedded"])
def test_a_signal_for_a_child_ends_that_child_and_not_the_worker(forked, how):
    seen = forked(how)
    assert seen["codes"] == [-signal.SIGTERM] * 10
    child = seen["child"]
    assert (child["defaults"], child["wakeup"], child["blocked"], child["sockets"]) == (True, -1, [], 0)


@pytest.mark.parametrize("how", ["command", "async"])
@pytest.mark.parametrize("store", ["sqlite", "postgres", "valkey"])
def test_a_child_holds_no_connection_to_the_store_and_no_lock_on_it(forked, tmp_path, store, how):
    urls = {
        "sqlite": lambda: f"sqlite:///{tmp_path}/work.db",
        "postgres": lambda: postgres.durable_server().url(schema=postgres.schema_of(tmp_path)),
        "valkey": lambda: valkey.server().url(prefix=valkey.prefix_of(tmp_path)),
    }
    seen = forked(how, urls[store]())
    assert seen["parent"]["locks" if store == "sqlite" else "sockets"] > 0
    assert (seen["child"]["locks"], seen["child"]["sockets"]) == (0, 0)


def test_a_child_has_no_connection_to_the_workers_server(forked, tmp_path):
    address = f"127.0.0.1:{free_port()}"
    command = ["-m", "flowfabric", "server", "--url", f"sqlite:///{tmp_path}/work.db", "--listen", address]
    with subprocess.Popen([sys.executable, *command]) as server:
        try:
            wait_for_port(address)
            seen = forked("async", f"http://{address}")
        finally:
            server.kill()
    assert seen["parent"]["sockets"] > 0
    assert seen["child"]["sockets"] == 0


def test_a_child_keeps_a_descriptor_whose_number_a_closed_connection_had():
    program = """
import os, socket
from flowfabric.util.forks import close_in_children
with socket.socket() as closed:
    close_in_children(number := closed.fileno())
ours, theirs = socket.socketpair()
assert ours.fileno() == number
if not os.fork():
    ours.send(b"kept")
    os._exit(0)
ours.close()
print(theirs.recv(4).decode())
"""
    assert subprocess.check_output([sys.executable, "-c", program], timeout=PATIENCE_S) == b"kept\n"


def wait_for_port(address):
    host, port = address.split(":")

    def is_open():
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    block_until(is_open)
