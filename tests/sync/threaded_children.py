"""A program that submits and then forks, as a web server that preloads its app. Each child has eight threads.

The arguments are the store's URL, the way to fork, and a child's first call. Each thread prints its outcome.
"""

import os
import sys
import threading
import time
from types import SimpleNamespace

url, how, caller = sys.argv[1:]
if how != "hooks":
    # As under uWSGI. A fork through libc could copy the interpreter's lock while the app's thread wants it.
    os.register_at_fork = lambda **_: None
if how == "uwsgi":
    master = os.getpid()
    sys.modules["uwsgi"] = SimpleNamespace(masterpid=lambda: master, worker_id=lambda: os.getpid() != master)

from flowfabric.errors import FlowFabricError  # noqa: E402
from flowfabric.sync import FlowFabric  # noqa: E402

ff = FlowFabric(url)
ready_in = set()


@ff.on_start
def prepare():
    ff.submit("prepare")
    time.sleep(0.05)
    ready_in.add(os.getpid())


def handle_request(barrier, number):
    barrier.wait()
    time.sleep(number * 0.01)  # Requests arrive while the store opens, and during `on_start`.
    try:
        (ff.submit if number else first_request)("child")
        told = "sent" if os.getpid() in ready_in else "sent before on_start had ended"
    except FlowFabricError as error:
        told = str(error)
    os.write(1, f"{told}\n".encode())


def start_and_submit(name):
    ready_in.add(os.getpid())  # As without a fork, other threads do not wait for an explicit start's end.
    ff.start()
    ff.submit(name)


if caller == "celery":
    from celery import Celery

    from flowfabric.integrations.celery import attach

    app = Celery("shop", broker="memory://")
    attach(app, ff)
    first_request = app.send_task
else:
    ff.start()
    first_request = {"submit": ff.submit, "start": start_and_submit}[caller]
first_request("parent")

for _ in range(2):
    assert how != "uwsgi" or not any(thread.name == "flowfabric loop" for thread in threading.enumerate())
    if not (child := os.fork()):
        barrier = threading.Barrier(8)
        threads = [threading.Thread(target=handle_request, args=(barrier, number)) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        os._exit(0)
    os.waitpid(child, 0)
ff.submit("parent")
