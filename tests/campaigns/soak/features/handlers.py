"""Steps, retries, timeouts, branches, processes and dependencies."""

import asyncio
import math
import os

from flowfabric import Depends, FixedBackoff, SyncTask, Task
from tests.campaigns.soak.app import Job, Planned, handler, is_among_first, plain_step, step
from tests.campaigns.soak.cases import feature

LONG_S = 1.5
"""Long enough for a disturbance to hit the step."""


@handler(version=2)
async def squares(task: Task, job: Job) -> list[int]:
    return [await step(task, f"square {n}", n * n, hold=LONG_S if n % 2 else 0) for n in range(job.number)]


@feature()
async def steps(case):
    count = case.random.randint(2, 6)
    run = await case.submit(squares, number=count, priority=case.random.choice([0, 5]))
    await case.completes(run, [n * n for n in range(count)])


@handler()
def plain_sum(task: SyncTask, job: Job) -> int:
    first = plain_step(task, "first", job.number, hold=LONG_S)
    task.sleep(0.2)
    rest = task.gather(lambda: plain_step(task, "left", 1), lambda: plain_step(task, "right", 2))
    return first + sum(rest) + task.call(plain_double, job)


@handler()
def plain_double(task: SyncTask, job: Job) -> int:
    return plain_step(task, "double", 2 * job.number)


@feature()
async def plain_handlers(case):
    number = case.random.randrange(100)
    await case.completes(await case.submit(plain_sum, number=number), 3 * number + 3)


def failing(times, name):
    async def fail():
        if is_among_first(times, name):
            raise Planned

    return fail


@handler(retries=2, backoff=FixedBackoff(delay_ms=200))
async def flaky(task: Task, job: Job) -> int:
    """It has no retry to spare, so it fails if a death or an outage uses one."""
    first = await step(task, "first", 1, hold=0.3)
    return first + await step(task, "flaky", 2, action=failing(2, job.case))


@feature()
async def retries(case):
    await case.completes(await case.submit(flaky), 3)


@handler()
async def hopeless(task: Task, job: Job) -> str:
    async def refuse():
        raise Planned

    await step(task, "flaky", action=failing(2, job.case), retries=2, backoff=0.1)
    try:
        await step(task, "hopeless", action=refuse, retries=2, backoff=0.1)
    except Planned:
        await step(task, "fallback")
        await task.sleep(0.1)
        return "caught"
    return "not raised"


def check_step_retries(entries):
    """A try that is cut off is not counted, so each takeover and each drain may add one."""
    tries = entries.where("began", step="hopeless")
    cut_off_max = max(tries.values("attempt")) + len(tries.by("pid")) - 1
    if not 3 <= len(tries) <= 3 + cut_off_max:
        yield "limit", f"a step with two retries had {len(tries)} tries"
    [recorded] = entries.where("began", token=entries.where("returned", step="fallback")[0].token)
    if max(tries.values("epoch")) > recorded.epoch:
        yield "repeated", "a step ran again after its failure was caught"


@feature(check=check_step_retries)
async def step_retries(case):
    await case.completes(await case.submit(hopeless), "caught")


@handler()
async def stuck_once(task: Task, job: Job) -> str:
    async def hang():
        if is_among_first(1, job.case):
            await asyncio.Event().wait()

    return await step(task, "stuck", "free", action=hang, timeout=1, retries=20, backoff=0.1)


@handler(timeout=1, retries=0)
async def overrunning(task: Task, job: Job) -> None:
    await asyncio.Event().wait()


@feature()
async def timeouts(case):
    step_timeout, attempt_timeout = await case.submit(stuck_once), await case.submit(overrunning, "attempt")
    await case.completes(step_timeout, "free")
    await case.ends_as(attempt_timeout, "expired")


@handler()
async def branching(task: Task, job: Job) -> list:
    async def chain(name):
        first = await step(task, f"{name} 1", 1, hold=0.1)
        await task.sleep(0.2)
        return first + await step(task, f"{name} 2", 2)

    async def triple(number: int) -> int:
        return await step(task, f"triple {number}", 3 * number)

    gathered = await task.gather(chain("a"), chain("b"))
    mapped = await task.map(triple, range(4), concurrency=2)
    winner = await task.race(step(task, "hare", "hare", hold=0.05), step(task, "fox", "fox", hold=0.05))
    two = await task.quorum(2, [step(task, f"vote {n}", n, hold=0.05) for n in range(3)])
    started = [asyncio.create_task(step(task, f"task {n}", n, hold=0.05)) for n in range(3)]
    order = [await one for one in asyncio.as_completed(started)]
    first_seen = await step(task, "remember", [winner, two, order])
    await task.sleep(0.2)
    return [gathered, mapped, first_seen == [winner, two, order]]


@feature()
async def branches(case):
    await case.completes(await case.submit(branching), [[3, 3], [0, 3, 6, 9], True])


def worker_pid() -> int:
    return os.getpid()


@handler()
async def factorial(task: Task, job: Job, pid: int = Depends(worker_pid, scope="worker")) -> list:
    pooled = task.with_options(process=True)
    return [await pooled.step("factorial", math.factorial, job.number), pid == os.getpid()]


@feature()
async def processes_and_dependencies(case):
    number = case.random.randrange(30)
    await case.completes(await case.submit(factorial, number=number), [math.factorial(number), True])
