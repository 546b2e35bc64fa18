"""A script that runs one scene with `program.py` on one side, and prints what it has seen."""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress

import program as p
import psutil
from cases import CASES, IN_PROCESSES, IS_OURS, OF_PROCESSES, after, outcome
from celery import chord
from celery.result import AsyncResult, ResultSet
from program import add, count, until


@contextmanager
def worker(*options, **variables):
    if IS_OURS:
        command = ["flowfabric", "worker", "program:ff", "--lease-ttl", "5s", *options]
    else:
        command = ["celery", "-A", "program", "worker", "--without-mingle", "--without-gossip", *options]
    ready = count("worker", "worker_ready")
    with (p.FOLDER / "worker.log").open("a") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *command],
            env=os.environ | variables,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        until(lambda: count("worker", "worker_ready") > ready or process.poll() is not None)
        assert process.poll() is None, (p.FOLDER / "worker.log").read_text()
        yield process
        process.terminate()
        process.wait(60)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def run_cases(*names):
    outcomes = {}
    with worker():
        for name, case in (CASES | (OF_PROCESSES if IN_PROCESSES else {})).items():
            if name in names or not names:
                p.sender.case = name
                value = case()
                outcomes[name] = outcome(value) if isinstance(value, (AsyncResult, ResultSet)) else value
    return outcomes


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


def until_unacknowledged(number):
    """Wait for Celery's early acknowledgements, which may reach the broker after their tasks have started."""
    if not IS_OURS:
        with p.app.connection() as connection:
            channel = connection.default_channel
            until(lambda: channel.client.hlen(channel.unacked_key) == number)


def run_stops():
    """A stopping worker waits for its task, and a killed one's tasks are left to the next."""
    p.sender.case = "stopped"
    with worker() as first:
        stopped = after(p.gated.delay("stop"), "start")
        until_unacknowledged(0)
        first.terminate()
        until(lambda: count("worker", "worker_shutting_down"))
        (p.FOLDER / "stop").touch()
        code = first.wait(60)
    with worker() as second:
        p.sender.case = "killed"
        early = after(p.gated.delay("kill"), "start")
        p.sender.case = "killed with acks_late"
        late = after(p.gated_late.delay("kill"), "start")
        until_unacknowledged(1)
        pool = psutil.Process(second.pid).children(recursive=True)
        os.killpg(second.pid, signal.SIGKILL)
        second.wait()
    until(lambda: all(map(has_ended, pool)))
    time.sleep(0 if IS_OURS else 1.5)  # for Celery's visibility timeout
    (p.FOLDER / "kill").touch()
    with worker():
        late = outcome(late)
        early = outcome(early) if IS_OURS else early.state
    return {"stopped": [code, outcome(stopped)], "killed": early, "killed with acks_late": late}


def send_canvases(gate):
    """Send a chain, a chord and two kinds of retries, each of which first waits for a file."""
    canvases = {
        "chain": p.gated.si(gate) | p.echo.s() | p.echo.s(),
        "chord": chord([add.s(1, 1), p.gated.si(gate)], p.echo.s()),
        "retry": p.gated_retry.si(gate) | add.s(1),
        "retry in another queue": p.gated_retry.si(gate, queue="mail") | add.s(1),
    }
    results = {}
    for name, canvas in canvases.items():
        p.sender.case = f"{name} ({gate})"
        results[p.sender.case] = canvas.delay()
    return results


def outcomes_of(results):
    for result in results.values():
        until(result.ready)  # Celery's `get` may miss the notice of one of several results.
    return {name: outcome(result) for name, result in results.items()}


def starts():
    return sum(one["what"] == "start" for one in p.events())


def run_restart():
    """`sides.py` restarts the store or the broker. Celery's tasks end afterwards, and ours meanwhile."""
    with worker():
        results = send_canvases("restart")
        until(lambda: starts() == len(results))
        (p.FOLDER / "stop store").touch()
        until((p.FOLDER / ("store is down" if IS_OURS else "store is back")).exists)
        (p.FOLDER / "restart").touch()
        until((p.FOLDER / "store is back").exists)
        return settled(outcomes_of(results))


def run_replacements():
    """Processes are replaced by count and after a kill, while the application cannot be imported."""
    with worker(SIDE_TASKS_PER_CHILD="2"):
        (p.FOLDER / "no import").touch()
        (p.FOLDER / "count").touch()
        outcomes = outcomes_of(send_canvases("count"))
        p.sender.case = "killed"
        outcomes["killed"] = outcome((p.dies_once.si() | p.echo.s()).delay())
        (p.FOLDER / "kill").touch()
        outcomes |= outcomes_of(send_canvases("kill"))
        return settled(outcomes)


def run_releases():
    """Old and new code run side by side, each with beat and with an entry that the other lacks."""

    def beat(entries):
        return worker(*([] if IS_OURS else ["-B", "-s", entries]), SIDE_ENTRIES=entries)

    def await_rounds(*entries):
        goals = {entry: count("beat", f"end {entry}") + 3 for entry in entries}
        until(lambda: all(count("beat", f"end {entry}") >= goal for entry, goal in goals.items()))

    with ExitStack() as old:
        old.enter_context(beat("kept removed"))
        with beat("kept added"):
            await_rounds("kept", "removed", "added")
            old.close()
            await_rounds("added")
            removed = count("beat", "start removed")
            await_rounds("kept")
            has_stopped = count("beat", "start removed") == removed
    ends = sorted({(one["what"], str(one["values"])) for one in p.events() if "values" in one})
    if IS_OURS:
        with worker():  # It works off what is left.
            settled({})
        for entry in ("kept", "removed", "added"):
            assert count("beat", f"start {entry}") == count("beat", f"end {entry}")
    return {"ends": ends, "removed entry has stopped": has_stopped}


def settled(outcomes):
    """Check on our side that each message has completed its run, and each completed tick has sent one."""
    if IS_OURS:
        until(lambda: not p.ff.runs(state="open").count())
        views = [run.view() for run in p.ff.runs(state="completed")]
        ticks = [view for view in views if ".beat:" in view.execution_kind]
        ids = {view.tags["celery_id"] for view in views if view not in ticks}
        assert ids == {one["id"] for one in p.events() if one["what"].startswith("publish ")}
        assert len(ticks) == sum(view.execution_kind == "program.periodic" for view in views)
        assert not p.ff.runs(state="failed").count()
    return outcomes


def with_events(outcomes):
    """Add the events of each case, which are those of its tasks and of all that they have sent."""
    events, cases = p.events(), {}
    for one in events:
        known = (cases[other] for other in (one["id"], *one.get("relatives", ())) if other in cases)
        if case := one.get("case") or next(known, None):
            cases[one["id"]] = case
    seen = {name: {"outcome": value, "events": Counter()} for name, value in outcomes.items()}
    seen["worker"] = {"outcome": sorted({one["what"] for one in events if one["id"] == "worker"})}
    for one in events:
        if one["id"] in cases:
            seen[cases[one["id"]]]["events"][one["what"]] += 1
    return seen


if __name__ == "__main__":
    (p.FOLDER / "events").touch()
    print(json.dumps(with_events(globals()[f"run_{sys.argv[1]}"](*sys.argv[2:]))), flush=True)
    os._exit(0)  # Celery's results unsubscribe when they are collected, and may hang then.
