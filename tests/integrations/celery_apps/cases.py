"""What a client of `program.py` does, as cases whose outcomes the two sides compare."""

# ruff: noqa: PLW0108 - a case builds its signatures when it runs

import datetime as dt
import decimal
import itertools
import os
import time
import uuid

import program as p
from celery import VERSION, chain, chord, group
from celery.result import AsyncResult
from program import add, count, total, until

IS_OURS = "FF_URL" in os.environ
IN_PROCESSES = os.environ["SIDE_POOL"] == "prefork"


def outcome(result):
    try:
        value = result.get(timeout=60)
    except Exception as error:  # noqa: BLE001 - its class is the outcome
        value = type(error).__name__
    return [value, getattr(result, "state", None)]


def stored_error(result):
    """A chord's ``get`` raises its header's error or its body's, whichever it sees first."""
    until(result.ready)
    return [type(result.result).__name__, result.state]


def after(result, what, times=1):
    until(lambda: count(result.id, what) >= times)
    return result


def after_revocation(result):
    until(lambda: any(one["id"] == result.id and one["what"].startswith("revoked") for one in p.events()))
    return result


def await_broadcasts():
    """Celery's worker answers a ping after all earlier broadcasts. Ours has nothing to wait for."""
    assert IS_OURS or p.app.control.ping(limit=1, timeout=60)


def backoff():
    result = p.backs_off.delay()
    ended = outcome(result)
    times = [one["at"] for one in p.events() if one["id"] == result.id and one["what"] == "try"]
    return ended, [b - a >= wait for (a, b), wait in zip(itertools.pairwise(times), (1, 2), strict=True)]


def delayed(option):
    began = time.time()
    eta = dt.datetime.fromtimestamp(began + 0.6, dt.timezone(dt.timedelta(hours=-5)))
    return p.paced.apply_async(**{option: eta if option == "eta" else 0.5}).get(timeout=60) - began >= 0.5


def naive_eta():
    began = time.time()
    eta = dt.datetime.fromtimestamp(began + 0.6, dt.UTC).replace(tzinfo=None)
    return p.paced.apply_async(eta=eta).get(timeout=60) - began >= 0.5


def rate():
    began = time.time()  # The first task may start late, and then the others follow it closely.
    return max(group(p.paced.s() for _ in range(4))().get(timeout=60)) - began > 1.2


def failing_chain():
    result = chain(p.bug.si(), add.si(1, 1)).on_error(p.errback.s()).delay()
    return outcome(after(result.parent, "errback KeyError")), outcome(result)


def failing_chord():
    result = chord([p.bug.si(), add.si(1, 1)], total.s().on_error(p.errback.s())).delay()
    # Celery calls a chord's errbacks before it stores the failure.
    return stored_error(after(result, "errback ChordError")), outcome(result)


def revoke_waiting():
    result = add.apply_async((1, 1), countdown=1.5)
    result.revoke()
    return after_revocation(result)


def revoke_before_sending():
    signature = add.s(1, 1)
    signature.freeze().revoke()
    await_broadcasts()
    return after_revocation(signature.delay())


def revoke_running(task, *args):
    gate = str(uuid.uuid4())
    result = after(task.delay(*args, gate), "start")
    result.revoke()
    await_broadcasts()
    time.sleep(1.2)  # in which ours would notice a termination
    (p.FOLDER / gate).touch()
    return result


def revoke_later_message():
    last = add.si(1, 1)
    result = chain(p.gated.si("chain"), last).delay()
    after(result.parent, "start")
    result.app.control.revoke(result.id)
    await_broadcasts()
    (p.FOLDER / "chain").touch()
    return after_revocation(result)


def terminate():
    result = after(p.gated.delay("never"), "start")
    result.revoke(terminate=True)
    return after_revocation(result)


def limit_after_new_process():
    """A process that replaces a crashed one takes longer to start than the limit allows."""
    (p.FOLDER / "slow start").touch()
    return group(p.slow.s(0.3).set(time_limit=2.5) for _ in range(2))()


def stamped():
    signature = p.describe.s()
    signature.stamp(team="blue")
    return signature.delay()


def eager():
    p.app.conf.task_always_eager = True
    try:
        return chain(add.s(1, 1), add.s(1)).delay().get()
    finally:
        p.app.conf.task_always_eager = False


def spawned():
    outcome(result := p.fans_out.delay())
    return sorted(child.get(timeout=60) for child in result.children if isinstance(child, AsyncResult))


VALUES = (
    dt.datetime(2030, 1, 2, tzinfo=dt.UTC),
    decimal.Decimal("1.50"),
    uuid.UUID(int=7),
    b"\xff",
    2**70,
    float("nan"),
)
CASES = {
    "delay": lambda: add.delay(1, b=2),
    "types": lambda: p.echo.delay(*VALUES, "Zoë \0 \ud800"[:5], '"' * 100_000),
    "compression": lambda: p.echo.apply_async(("x" * 3_000_000,), compression="zlib"),
    "request": lambda: p.describe.apply_async(headers={"extra": [1]}, priority=3, shadow="other"),
    "queue": lambda: p.describe.apply_async(queue="mail"),
    "route": p.routed.delay,
    "exchange": lambda: p.routed.apply_async(exchange="post", routing_key="letter"),
    "stamps": stamped,
    "send_task": lambda: p.app.send_task("program.add", (2, 2)),
    "own id": lambda: [add.apply_async((1, 1), task_id="mine").id, outcome(AsyncResult("mine"))],
    "wrong arguments": lambda: p.app.send_task("program.add", (2,)),
    "countdown": lambda: delayed("countdown"),
    "eta": lambda: delayed("eta"),
    "eta without a zone": naive_eta,
    "rate_limit": rate,
    "eager": eager,
    "chain": lambda: chain(add.s(1, 1), add.s(2), add.s(3))(),
    "nested": lambda: chain(add.s(1, 1), group(add.s(1) | add.s(1), add.s(2)), total.s(), add.s(1))(),
    "chord of chords": lambda: chord([chord([add.s(1, 1), add.s(2, 2)], total.s()), add.s(1, 1)])(total.s()),
    "empty chord": lambda: chord([])(total.s()),
    "chunks": lambda: add.chunks(zip(range(4), range(4), strict=True), 2)(),
    "starmap": lambda: add.starmap([(1, 1), (2, 2)]).delay(),
    "link": lambda: outcome(result := add.apply_async((1, 1), link=add.s(1))) + outcome(result.children[0]),
    "from a task": spawned,
    "get in a task": p.joins.delay,
    "replace": lambda: p.swap.delay("task"),
    "replace by a chain": lambda: (p.swap.s("chain") | add.s(1)).delay(),
    "replace by a group": lambda: (p.swap.s("group") | total.s()).delay(),
    "states": p.reports.delay,
    "failure": lambda: after(p.bug.apply_async(link_error=p.errback.s()), "errback KeyError"),
    "odd exception": lambda: p.bug.delay("Odd"),
    "unstorable result": p.unstorable.delay,
    "failing chain": failing_chain,
    "failing chord": failing_chord,
    "ignore": lambda: after(p.bug.delay("Ignore"), "Request.on_failure").state,
    "reject": lambda: after(p.bug.delay("Reject"), "Request.on_failure") and None,
    "requeue": p.requeues.delay,
    "retry": lambda: p.again.delay(2),
    "retry with large arguments": lambda: p.again.delay(1, "x" * 100_000),
    "retry in another queue": lambda: p.again.delay(1, queue="mail"),
    "retry with another priority": lambda: p.again.delay(1, priority=5),
    "retry in a chord": lambda: chord([p.again.s(1), p.again.s(0)])(p.echo.s()),
    "retry without raising": lambda: after(p.goes_on.delay(), "end", 2) and None,
    "too many retries": p.gives_up.delay,
    "backoff": backoff,
    "expired": lambda: after_revocation(add.apply_async((1, 2), countdown=1, expires=0.5)),
    "expired retry": lambda: after_revocation(p.retries_later.apply_async((2.5,), expires=2)),
    "expires while running": lambda: p.slow.apply_async((2,), expires=1.5),
    "revoke waiting": revoke_waiting,
    "revoke before sending": revoke_before_sending,
    "revoke running": lambda: revoke_running(p.gated),
    "revoke before a retry": lambda: after_revocation(revoke_running(p.retries_later, 600)),
    "revoke a later message": revoke_later_message,
    "process": p.process.delay,
}
OF_PROCESSES = {
    "soft limit": lambda: p.slow.apply_async((30,), {"catches": True}, soft_time_limit=2),
    "uncaught soft limit": lambda: p.slow.apply_async((30,), soft_time_limit=2),
    "hard limit": lambda: after(p.slow.apply_async((30,), time_limit=2), "Request.on_timeout soft=False 2"),
    "terminate": terminate,
    "crash": lambda: after(
        p.dies.apply_async(("crash",), link_error=p.errback.s()), "errback WorkerLostError"
    ),
    "exit": lambda: p.dies.delay("exit"),
    "crash with acks_late": p.dies_late.delay,
    "crash with reject_on_worker_lost": p.dies_once.delay,
    "crash in a chord": lambda: stored_error(
        chord([add.s(1, 1), p.dies.s("crash").set(countdown=1)])(total.s())
    ),
    "limit after a new process": limit_after_new_process,
}
if VERSION[:2] < (5, 7):
    del OF_PROCESSES["exit"]  # Celery's own worker never reports it.
