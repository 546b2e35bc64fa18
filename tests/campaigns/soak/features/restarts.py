"""A run that restarts after each signal, while further signals arrive."""

from dataclasses import replace

from flowfabric import Task
from tests.campaigns.soak.app import Job, handler, step
from tests.campaigns.soak.cases import feature


@handler()
async def digits(task: Task, job: Job) -> int:
    digit = (await task.wait_for_signal("digit")).payload
    number = await step(task, f"append {digit}", 10 * job.number + digit)
    await task.on_end("close", int)
    return await task.restart(replace(job, number=number)) if digit else number


@feature()
async def restarts(case):
    run = await case.submit(digits)
    for digit in (3, 2, 1, 0):
        await case.call(run.signal, "digit", digit, idempotency_key=str(digit))
    await case.completes(run, 3210)
