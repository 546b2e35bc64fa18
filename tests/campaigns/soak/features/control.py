"""Compensations, cancellation, pauses, forks, replays and bulk actions."""

import asyncio
import itertools

from flowfabric import Fatal, Task, errors
from flowfabric.contracts import PauseExecutionArgs, UnpauseExecutionArgs
from tests.campaigns.soak.app import Job, ff, handler, record, step, trying
from tests.campaigns.soak.cases import KEPT, feature
from tests.campaigns.soak.tries import check_held, in_lease_order

BOOKINGS = ["flight", "hotel", "car"]
STOPPING_S_MAX = 60
"""Far more than a lease and the longest disturbance together."""


@handler()
async def saga(task: Task, job: Job) -> None:
    async def undo(name: str) -> None:
        with trying(task, f"undo {name}", 0.4):
            await asyncio.sleep(0.4)

    for name in BOOKINGS:
        await step(task, name)
        await task.on_rollback(f"undo {name}", undo, name)
    if job.part == "failed":
        raise Fatal("planned")
    await task.wait_for_signal("never")


def check_compensations(entries):
    """Only the compensation that was under way may run again, so they never go back in the list."""
    expected = [f"undo {name}" for name in reversed(BOOKINGS)]
    tries = [one.step for one in in_lease_order(entries.where("began")) if one.step in expected]
    if (order := [name for name, _ in itertools.groupby(tries)]) != expected:
        yield "repeated" if len(order) > len(expected) else "result", f"the compensations ran as {tries}"
    [outcome] = entries.where("outcome")
    done = {one.step for one in entries.where("ended", succeeded=True) if one.at < outcome.at}
    if missing := set(expected) - done:
        yield "lost", f"the run ended before {sorted(missing)} had finished"


@feature(check=check_compensations)
async def compensations(case):
    end = case.random.choice(["failed", "cancelled"])
    run = await case.submit(saga, end)
    if end == "cancelled":
        await case.until(run.state, lambda state: state == "suspended")
        await case.call(run.cancel)
    await case.ends_as(run, end)


@handler()
async def careful(task: Task, job: Job) -> None:
    async def work(name: str) -> None:
        with trying(task, name, 1):
            await task.note(is_booking=True)
            await asyncio.sleep(1)

    record(task, "entered", attempt=task.attempt)
    await task.with_options(shield=True).step("flight", work, "flight")
    await task.on_rollback("undo flight", work, "undo flight")
    await task.wait_for_signal("never")


def check_shield(entries):
    """A shield does not cover a lost lease, after which the rollback runs in a later attempt."""
    is_booked = entries.where("ended", step="flight", succeeded=True)
    is_disturbed = any(one.attempt for one in entries.where("entered"))
    if is_booked and not (is_disturbed or entries.where("ended", step="undo flight", succeeded=True)):
        yield "lost", "the shielded step has succeeded, and was not undone"


@feature(check=check_shield)
async def shielded_steps(case):
    run = await case.submit(careful)
    await case.until(run.notes, bool)
    await case.call(run.cancel)
    await case.ends_as(run, "cancelled")


@handler()
async def tidy(task: Task, job: Job) -> None:
    async def release(name: str) -> None:
        with trying(task, f"undo {name}", 0.4):
            assert task.ending.state == job.part
            await asyncio.sleep(0.4)

    for name in BOOKINGS:
        await step(task, name)
        await task.on_end(f"undo {name}", release, name)
    if job.part == "failed":
        raise Fatal("planned")


@feature(check=check_compensations)
async def on_end(case):
    end = case.random.choice(["completed", "completed", "failed"])
    await case.ends_as(await case.submit(tidy, end), end)


@handler()
async def endless(task: Task, job: Job) -> None:
    await step(task, "endless", action=asyncio.Event().wait)


@handler()
async def guardian(task: Task, job: Job) -> None:
    child = await task.submit(endless, job)
    await task.note(child=child.execution_id)
    await child.result()


def check_cancellation(entries):
    cancelled_at = entries.where("outcome")[-1].at
    if any(one.at > cancelled_at + STOPPING_S_MAX for one in entries.where("ended")):
        yield "unfinished", f"a step ran on for more than {STOPPING_S_MAX} s after its cancellation"


@feature(check=check_cancellation)
async def cancellation(case):
    run = await case.submit(guardian)
    child = case.acknowledge(ff.run((await case.until(run.notes))["child"]))
    await case.until(child.state, lambda state: state == "active")
    await case.call(run.cancel)
    await case.ends_as(run, "cancelled")
    await case.ends_as(child, "cancelled")


@handler()
async def gated(task: Task, job: Job) -> str:
    await task.wait_for_signal("go")
    return await step(task, "pass", "passed")


@feature(check=lambda entries: check_held(entries, "pass"))
async def pauses(case):
    run = await case.submit(gated)
    await case.until(run.state, lambda state: state == "suspended")
    await case.call(ff.engine.execute, PauseExecutionArgs(execution_id=run.execution_id))
    await case.call(run.signal, "go", idempotency_key="go")
    await asyncio.sleep(2)
    case.record("releasing")
    unpause = UnpauseExecutionArgs(execution_id=run.execution_id)
    await case.call(ff.engine.execute, unpause, if_repeated=errors.ExecutionNotActive)
    await case.completes(run, "passed")


@feature()
async def bulk_actions(case):
    tags, parts = {"soak.case": case.name}, itertools.count()

    async def submit():  # what an unanswered try has stored has the tags too
        return await ff.submit_many(gated, [case.job(next(parts)) for _ in range(3)], tags=tags, policy=KEPT)

    runs = [case.acknowledge(run) for run in await case.call(submit)]
    await case.call(ff.runs(tags=tags).cancel)
    for run in runs:
        await case.ends_as(run, "cancelled")


@handler()
async def invoice(task: Task, job: Job) -> list[int]:
    return [await step(task, "number", job.number), await step(task, "print", job.number, hold=0.2)]


@feature()
async def forks(case):
    original, tries = await case.submit(invoice, number=1, policy=KEPT), itertools.count()
    await case.completes(original, [1, 1])
    # A fork has no idempotency key, so an unanswered try may leave a fork of its own.
    fork = await case.call(lambda: original.fork("print", input=case.job(f"fork {next(tries)}", 2)))
    await case.completes(case.acknowledge(fork), [1, 2])


def check_replays(entries):
    journals, [replay] = entries.where("returned").by("journal"), entries.where("replaying")
    if (len(journals) == 1) != replay.keep_journal:
        yield "result", f"keep_journal={replay.keep_journal} left {len(journals)} journals"
    if entries.where("finished")[-1].at < replay.at:
        yield "lost", "the replay did not run"


@feature(check=check_replays)
async def replays(case):
    run, keep_journal = await case.submit(invoice, number=1), case.random.random() < 0.5
    await case.completes(run, [1, 1])

    async def replay():
        if (await run.view()).generation == 0:
            await run.replay(keep_journal=keep_journal)

    case.record("replaying", keep_journal=keep_journal)
    await case.call(replay, if_repeated=errors.ExecutionNotTerminal)
    await case.completes(run, [1, 1])
