"""A fork that runs none of Python's hooks, as uWSGI's, is noticed before any inherited state is used."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.subprocess, pytest.mark.slow]

PROGRAM = """
import ctypes, os, socket, threading, time
from flowfabric.engine.ids import new_uuid4
from flowfabric.util import forks
from flowfabric.util.threads import ThreadPool

{before}
if not (child := ctypes.PyDLL(None).fork()):
    {in_child}
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
{after}
"""


def printed(before, in_child, after=""):
    program = PROGRAM.format(before=before, in_child=in_child, after=after)
    done = subprocess.run([sys.executable, "-uc", program], stdout=subprocess.PIPE, check=True, timeout=30)
    return done.stdout.decode().split()


def test_a_child_does_not_hand_out_its_parents_ids():
    assert len(set(printed("new_uuid4()", "print(new_uuid4())", "print(new_uuid4())"))) == 2


def test_a_childs_pool_does_not_wait_for_its_parents_thread():
    busy = "pool = ThreadPool('test', 1); pool.submit(threading.Event().wait, None); time.sleep(0.1)"
    assert printed(busy, "print(pool.submit(int, None).result(5))") == ["0"]


def test_a_child_closes_its_parents_connections_and_keeps_its_own():
    opening = "pair = socket.socketpair(); forks.close_in_children(pair[0].fileno())"
    is_null = "os.path.samestat(os.fstat({}[0].fileno()), os.stat(os.devnull))".format
    in_child = f"old = pair; {opening}; new_uuid4(); print({is_null('old')}, {is_null('pair')})"
    assert printed(opening, in_child) == ["True", "False"]


def test_all_threads_wait_for_one_reset():
    before = """
forks.after_fork(lambda: (time.sleep(0.1), os.write(1, b"reset ")))
threads = [threading.Thread(target=lambda: (forks.notice_fork(), os.write(1, b"used "))) for _ in range(3)]
"""
    in_child = "[one.start() for one in threads]; [one.join() for one in threads]"
    assert printed(before, in_child, "forks.notice_fork()") == ["reset", "used", "used", "used"]
