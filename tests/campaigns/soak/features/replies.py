"""Requests from a client and from another handler."""

from flowfabric import Task
from tests.campaigns.soak.app import Job, handler, step
from tests.campaigns.soak.cases import feature


@handler()
async def doubler(task: Task, job: Job) -> None:
    await task.note(ready=True)
    for number in range(job.number):
        got = await task.wait_for_signal("double")
        await task.reply(got, await step(task, f"double {number}", 2 * got.payload))


@handler()
async def forwarder(task: Task, job: Job) -> None:
    child = await task.submit(doubler, job)
    await task.note(ready=await child.wait_for_note("ready"))
    for _ in range(job.number):
        got = await task.wait_for_signal("double")
        await task.reply(got, await child.ask("double", got.payload))
    await child.result()


@feature()
async def replies(case):
    run = await case.submit(forwarder, number=3)
    case.expect("the note", await case.call(run.wait_for_note, "ready"), True)
    for number in range(3):
        reply = await case.call(run.ask, "double", number, idempotency_key=str(number))
        case.expect(f"reply {number}", reply, 2 * number)
    await case.completes(run)
