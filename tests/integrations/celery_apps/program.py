"""A Celery application that runs on Celery's own worker or on FlowFabric's, and records all that happens.

`sides.py` sets its variables. Every process appends its events to one file.
"""

import json
import os
import signal
import sys
import threading
import time
from pathlib import Path

from celery import Celery, Task, chain, chord, current_task, group, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.worker.request import Request

FOLDER = Path(os.environ["SIDE_FOLDER"])
assert not (FOLDER / "no import").exists(), "a service that the import needs is down"

app = Celery("program", broker=os.environ["SIDE_BROKER"], backend=os.environ["SIDE_BACKEND"])
app.conf.update(
    worker_pool=os.environ["SIDE_POOL"],
    worker_concurrency=int(os.environ.get("SIDE_CONCURRENCY", "2")),
    worker_max_tasks_per_child=int(os.environ.get("SIDE_TASKS_PER_CHILD", "0")) or None,
    beat_schedule={
        entry: {"task": "program.periodic", "args": [entry], "schedule": 2}
        for entry in os.environ.get("SIDE_ENTRIES", "").split()
    },
    timezone="America/Chicago",
    worker_prefetch_multiplier=1,
    worker_proc_alive_timeout=60,
    task_queues={"celery": {}, "mail": {"exchange": "post", "routing_key": "letter"}},
    task_routes={"program.routed": {"queue": "mail"}},
    broker_connection_retry_on_startup=True,
    broker_transport_options={"visibility_timeout": int(os.environ.get("SIDE_VISIBILITY", "3600"))},
)
app.set_default()
if "FF_URL" in os.environ:
    from flowfabric import sync
    from flowfabric.integrations.celery import attach

    ff = sync.FlowFabric(strict=True)
    attach(app, ff, urgent="low")

sender = threading.local()
started = []


def record(task_id, what, **more):
    with (FOLDER / "events").open("a") as file:
        file.write(json.dumps({"id": task_id, "what": what, **more}) + "\n")


def events():
    return [json.loads(line) for line in (FOLDER / "events").read_text().split("\n")[:-1]]


def count(task_id, what):
    return sum((one["id"], one["what"]) == (task_id, what) for one in events())


def mark(what):
    """Record an event of the running task, and return how often it has had that event."""
    record(current_task.request.id, what)
    return count(current_task.request.id, what)


def name_of(task):
    return getattr(task, "name", task).removeprefix("program.")


@signals.before_task_publish.connect
def publishing(headers, **_):
    headers["tenant"] = "acme"
    relatives = [headers["root_id"], headers["parent_id"]]
    case = getattr(sender, "case", None)
    record(headers["id"], f"publish {name_of(headers['task'])}", case=case, relatives=relatives)


@signals.after_task_publish.connect
def published(headers, **_):
    record(headers["id"], f"published {name_of(headers['task'])}")


@signals.task_prerun.connect
def before(task_id, task, **_):
    record(task_id, f"prerun {name_of(task)} retries={task.request.retries}")


@signals.task_postrun.connect
def after(task_id, task, state, **_):
    record(task_id, f"postrun {name_of(task)} {state}")


@signals.task_received.connect
def received(request, **_):
    record(request.id, f"received {name_of(request.name)}")


@signals.task_success.connect
def succeeded(sender, **_):
    record(sender.request.id, f"success {name_of(sender)}")


@signals.task_retry.connect
def retried(sender, request, **_):
    record(request.id, f"retry {name_of(sender)}")


@signals.task_failure.connect
def failed(sender, task_id, exception, **_):
    record(task_id, f"failure {name_of(sender)} {type(exception).__name__}")


@signals.task_revoked.connect
def revoked(sender, request, terminated, signum, expired, **_):
    record(request.id, f"revoked {name_of(sender)} {terminated=} {expired=} {signum and int(signum)}")


def record_worker_signal(signal, **_):
    started.append(signal.name)
    record("worker", signal.name)


for _name in ("celeryd_init", "worker_init", "celeryd_after_setup", "worker_process_init", "worker_ready"):
    getattr(signals, _name).connect(record_worker_signal)
for _name in ("after_setup_logger", "worker_shutting_down", "worker_process_shutdown", "worker_shutdown"):
    getattr(signals, _name).connect(record_worker_signal)


@signals.worker_process_init.connect
def start_slowly(**_):
    if (FOLDER / "slow start").exists():
        time.sleep(3)


class Watched(Request):
    def on_timeout(self, soft, timeout):
        record(self.id, f"Request.on_timeout {soft=} {timeout}")
        super().on_timeout(soft, timeout)

    def on_failure(self, *args, **options):
        record(self.id, "Request.on_failure")
        return super().on_failure(*args, **options)


class Base(Task):
    Request = Watched

    def __call__(self, *args, **kwargs):
        record(self.request.id, "__call__")
        return super().__call__(*args, **kwargs)

    def before_start(self, task_id, *_):
        record(task_id, "before_start")

    def on_success(self, value, task_id, *_):
        record(task_id, "on_success")

    def on_retry(self, error, task_id, *_):
        record(task_id, "on_retry")

    def on_failure(self, error, task_id, *_):
        record(task_id, f"on_failure {type(error).__name__}")

    def after_return(self, state, value, task_id, *_):
        record(task_id, f"after_return {state}")


class Odd(Exception):
    """An exception that pickle cannot rebuild."""

    def __init__(self, first, second):
        super().__init__(f"{first} {second}")


@app.task
def add(a, b):
    return a + b


@app.task
def total(values):
    return sum(values)


@app.task
def echo(*values):
    return [[type(one).__name__, str(one)[:20], len(str(one))] for one in values]


@app.task(bind=True)
def describe(self):
    request = self.request
    info = {name: request.delivery_info[name] or None for name in ("exchange", "routing_key", "priority")}
    facts = request.tenant, request.get("extra"), request.called_directly, request.is_eager, request.shadow
    return info, facts, request.hostname.partition("@")[0], request.root_id == request.id, request.stamps


@app.task(bind=True)
def routed(self):
    return self.request.delivery_info["routing_key"]


@app.task(base=Base)
def bug(kind="KeyError"):
    raise {"KeyError": KeyError("missing"), "Odd": Odd(1, 2), "Ignore": Ignore(), "Reject": Reject("no")}[
        kind
    ]


@app.task
def unstorable():
    return object()


@app.task
def errback(request, error, traceback):
    record(request.id, f"errback {type(error).__name__}")


@app.task(bind=True)
def swap(self, kind):
    canvases = {
        "task": add.s(20, 22),
        "chain": add.s(1, 1) | add.s(1),
        "group": group(add.s(1, 1), add.s(2, 2)),
    }
    return self.replace(canvases[kind])


@app.task(bind=True, base=Base)
def again(self, left, filler="", **options):
    if left:
        raise self.retry(args=(left - 1, filler + "x"), countdown=0.1, **options)
    return self.request.retries, self.request.delivery_info["routing_key"], len(filler), self.request.tenant


@app.task(bind=True, ignore_result=True)
def goes_on(self):
    if not self.request.retries:
        self.retry(countdown=0.1, throw=False)
    mark("end")


@app.task(autoretry_for=(OSError,), max_retries=2, retry_backoff=1, retry_jitter=False, base=Base)
def backs_off():
    record(current_task.request.id, "try", at=time.time())
    raise OSError("down")


@app.task(bind=True, max_retries=1, default_retry_delay=0.1)
def gives_up(self):
    raise self.retry()


@app.task(bind=True)
def retries_later(self, countdown, wait_for=None):
    mark("start")
    until(lambda: wait_for is None or (FOLDER / wait_for).exists())
    raise self.retry(countdown=countdown)


@app.task(bind=True, acks_late=True)
def requeues(self):
    if mark("try") == 1:
        raise Reject("later", requeue=True)
    return "again"


@app.task(bind=True, track_started=True)
def reports(self):
    first = self.AsyncResult(self.request.id).state
    self.update_state(state="PROGRESS", meta={"done": 1})
    return first, self.AsyncResult(self.request.id).state


@app.task
def joins():
    return add.delay(1, 1).get(timeout=1)


@app.task
def fans_out():
    chain(add.s(1, 1), add.s(1)).delay()
    chord([add.s(1, 1)])(total.s())


@app.task(base=Base)
def slow(seconds, *, catches=False):
    mark("start")
    try:
        time.sleep(seconds)
    except SoftTimeLimitExceeded:
        if catches:
            return "limited"
        raise
    mark("end")
    return "done"


@app.task
def gated(name):
    mark("start")
    until((FOLDER / name).exists)
    mark("end")
    return "done"


@app.task(acks_late=True)
def gated_late(name):
    return gated.run(name)


@app.task(bind=True)
def gated_retry(self, name, **options):
    if not self.request.retries:
        gated.run(name)
        raise self.retry(countdown=0.1, **options)
    return self.request.retries


@app.task
def periodic(entry):
    record("beat", f"start {entry}")
    (add.s(1, 1) | group(again.si(1), add.s(1)) | ends.s(entry)).delay()


@app.task
def ends(values, entry):
    record("beat", f"end {entry}", values=values)


@app.task
def dies(how):
    mark("try")
    os._exit(1) if how == "crash" else sys.exit(1)


@app.task(acks_late=True)
def dies_late():
    mark("try")
    os._exit(1)


@app.task(acks_late=True, reject_on_worker_lost=True)
def dies_once():
    if mark("try") == 1:
        os._exit(1)
    return "again"


@app.task(rate_limit="120/m")
def paced():
    return time.time()


@app.task
def process():
    signal.alarm(0)
    is_main = threading.current_thread() is threading.main_thread()
    return is_main, [name for name in started if name in ("worker_init", "worker_process_init")]


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)
