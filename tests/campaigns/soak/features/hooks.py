"""Failure hooks."""

import asyncio

from flowfabric import Failure, Fatal, Task
from tests.campaigns.soak.app import Job, ff, handler
from tests.campaigns.soak.cases import feature


@ff.handler(lock=lambda failure: failure.input.case)
async def count_failure(task: Task, failure: Failure[Job]) -> None:
    await task.set_state([*(await task.state(list[str]) or []), failure.execution_id])


@handler(on_failure=count_failure)
async def doomed(task: Task, job: Job) -> None:
    raise Fatal("planned")


@feature()
async def failure_hooks(case):
    runs = [await case.submit(doomed, part) for part in range(2)]
    for run in runs:
        await case.ends_as(run, "failed")
    while len(counted := await case.call(ff.state, case.name) or []) < len(runs):
        await asyncio.sleep(0.2)
    case.expect(
        "the failures that the hook has got", sorted(counted), sorted(run.execution_id for run in runs)
    )
