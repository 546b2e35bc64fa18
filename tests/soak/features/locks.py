"""Locks and their state."""

import asyncio

from flowfabric import Task
from tests.soak.app import Job, ff, handler, step
from tests.soak.cases import feature
from tests.soak.tries import check_concurrency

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
