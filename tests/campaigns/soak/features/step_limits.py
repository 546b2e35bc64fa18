"""Steps with unlimited retries and a deadline."""

import math

from flowfabric import Task
from tests.campaigns.soak.app import Job, Planned, handler, is_among_first, step
from tests.campaigns.soak.cases import feature


@handler()
async def persistent(task: Task, job: Job) -> str:
    async def fail(times):
        if is_among_first(times, f"{job.case}-{times}"):
            raise Planned

    options = {"retries": math.inf, "backoff": 0.05, "retry_on": [Planned]}
    try:
        return await step(task, "never", action=lambda: fail(10_000), deadline=1, **options)
    except TimeoutError:
        return await step(task, "at last", "reached", action=lambda: fail(25), **options)


@feature()
async def step_limits(case):
    await case.completes(await case.submit(persistent), "reached")
