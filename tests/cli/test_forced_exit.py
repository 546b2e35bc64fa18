"""``flowfabric worker`` exits by its deadline, also if the event loop cannot end it."""

import subprocess
import sys
from pathlib import Path

import pytest

from flowfabric.cli.exits import OK, TIMED_OUT
from tests.support.polling import block_until

pytestmark = [pytest.mark.subprocess, pytest.mark.realtime, pytest.mark.slow]

APP = """
import asyncio, contextlib, pathlib, socket, threading, time
from flowfabric import FlowFabric
from flowfabric.engine import event_loop
from flowfabric.worker import deadline

deadline.GRACE_S = event_loop.STOP_S = 3
ff, begun = FlowFabric(), pathlib.Path("begun").touch

@ff.handler
async def block():
    begun()
    time.sleep(600)

@ff.handler
async def block_in_a_read():
    ends = socket.socketpair()
    threading.Timer(0.5, begun).start()
    ends[0].recv(1)

@ff.handler
async def ignore_cancellation():
    begun()
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(600)

@ff.handler
async def leave_a_thread():
    threading.Thread(target=time.sleep, args=[600]).start()
    begun()
"""


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        ("block", TIMED_OUT),
        ("block_in_a_read", TIMED_OUT),
        ("ignore_cancellation", TIMED_OUT),
        ("leave_a_thread", OK),
    ],
)
def test_one_signal_ends_a_worker_whose_handler_does_not_let_go(shell, start_worker, kind, code):
    (shell.folder / "cli_app.py").write_text(APP)
    worker = start_worker("--drain-timeout", "100ms")
    shell.submit(kind)
    block_until((shell.folder / "begun").exists)
    assert worker.stop() == code
    assert "exiting because the shutdown has passed its deadline" in worker.log_text()


def test_a_worker_called_from_python_leaves_the_callers_process_alive(shell):
    """The threads of the caller's other apps have the same names as those of hung handlers."""
    Path("work.db").write_bytes(b"this is no database " * 300)
    Path("hosted.py").write_text("from flowfabric import FlowFabric\nff = FlowFabric('sqlite:///work.db')")
    host = """
import threading
from flowfabric.cli import main
from flowfabric.cli.verbs import worker

worker.THREAD_JOIN_TIMEOUT_S = 0
threading.Thread(target=threading.Event().wait, name=worker.THREAD_PREFIX + "-other", daemon=True).start()
print("returned", main(["worker", "hosted:ff"]))
"""
    ended = subprocess.run([sys.executable, "-c", host], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (0, "returned 3\n"), ended.stderr
