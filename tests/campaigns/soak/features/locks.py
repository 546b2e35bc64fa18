"""Locks, their state, and batches."""

import asyncio

from flowfabric import Batch, Task
from tests.campaigns.soak.app import Job, ff, handler, step
from tests.campaigns.soak.cases import feature
from tests.campaigns.soak.tries import check_concurrency

DEPOSITS = 6


@handler(lock=lambda job: job.case)
async def deposit(task: Task, job: Job) -> int:
    balance = await task.state(int) or 0
    await step(task, "check", hold=0.1)
    await task.sleep(0.1)
    await task.set_state(balance + 1)
    return balance


@feature(check=lambda entries: check_concurrency(entries, 1, step="check"))
async def locks(case):
    runs = await asyncio.gather(*(case.submit(deposit, part) for part in range(DEPOSITS)))
    balances = sorted([(await case.outcome(run))[1] for run in runs])
    case.expect("the balances that the runs found", balances, list(range(DEPOSITS)))
    case.expect("the balance", await case.call(ff.state, case.name), DEPOSITS)


@ff.handler(lock=lambda jobs: jobs[0].case, overlap=Batch(4, within=0.2))
async def collect(jobs: list[Job]) -> list[str]:
    return [job.part for job in jobs]


@feature()
async def batches(case):
    async def submit(part):
        await asyncio.sleep(part * 0.05)
        run = await case.call(ff.submit, collect, [case.job(part)], idempotency_key=f"{case.name}/{part}")
        return run.execution_id, await case.call(run.result)

    by_run = dict(await asyncio.gather(*map(submit, range(DEPOSITS))))
    handled = sorted(str(part) for parts in by_run.values() for part in parts)
    case.expect("the items that the batches handled", handled, [str(part) for part in range(DEPOSITS)])
