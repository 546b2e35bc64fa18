"""Features that really misbehave, one for each kind of violation. `--plant` plays each of them once."""

import asyncio
import os

from flowfabric import FlowFabric, Task, errors
from tests.campaigns.soak.app import Job, ff, handler, is_among_first, step
from tests.campaigns.soak.cases import KEPT, feature
from tests.campaigns.soak.features import limits
from tests.campaigns.soak.features.control import gated
from tests.campaigns.soak.features.trees import double


def plant(kind, **options):
    return feature(plants=kind, clients=("client-direct",), **options)


@plant("lost")
async def planted_loss(case):
    async with FlowFabric("memory://") as forgetful:
        case.acknowledge(await forgetful.submit("double"))


@handler()
async def renaming(task: Task, job: Job) -> None:
    await step(task, "charge", journal_name=f"charge {task.fence[1]}")
    await task.sleep(1)


@plant("repeated")
async def planted_repetition(case):
    await case.completes(await case.submit(renaming))


@plant("duplicate")
async def planted_duplicate(case):
    for key in ("first", "second"):
        await case.completes(await case.submit(double, "once", idempotency_key=f"{case.name}/{key}"), 0)


@plant("limit", check=limits.check_places)
async def planted_crowd(case):
    await case.call(ff.create_quota, case.name, max_concurrent=10 * limits.AT_ONCE)
    await limits.submit_under_quota(case, case.name, 12)


@plant("limit", check=limits.check_rate)
async def planted_rush(case):
    await case.call(ff.create_quota, case.name, max_requests=10 * limits.PER_WINDOW, per=limits.WINDOW_S)
    await limits.submit_under_quota(case, case.name, 40)


@plant("limit", check=limits.check_spending)
async def planted_overspending(case):
    _, runs = await limits.spend(case, 10 * limits.HARD)
    await asyncio.gather(*map(case.outcome, runs))


@plant("unfinished")
async def planted_wait(case):
    case.acknowledge(await case.call(ff.submit, gated, case.job(), policy=KEPT, idempotency_key=case.name))


@plant("result")
async def planted_result(case):
    await case.completes(await case.submit(double, "wrong", 2), 5)


@handler()
async def troubled(task: Task, job: Job) -> None:
    raise errors.StoreUnreachable("planted")


@plant("error")
async def planted_store_error(case):
    await case.outcome(await case.submit(troubled))


@handler()
async def exiting(task: Task, job: Job) -> None:
    if is_among_first(1, job.case):
        os._exit(70)


@plant("crash")
async def planted_crash(case):
    await case.completes(await case.submit(exiting))
