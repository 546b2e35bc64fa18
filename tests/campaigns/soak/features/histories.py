"""Tags that a handler sets, stored logs, corrected inputs and deletions."""

import logging

from flowfabric import Fatal, Task, errors
from tests.campaigns.soak.app import Job, ff, handler, step
from tests.campaigns.soak.cases import feature

log = logging.getLogger("soak.history")
log.setLevel(logging.INFO)
log.propagate = False


@handler()
async def label(task: Task, job: Job) -> int:
    await step(task, "number")
    await task.set_tags({"invoice": job.case})
    await task.sleep(0.1)
    log.info("labelled %s", job.case)
    return job.number


@feature()
async def tags_and_logs(case):
    run = await case.submit(label, number=7)
    await case.completes(run, 7)
    for found in (ff.runs(tags={"invoice": case.name}), ff.runs(idempotency_key=f"{case.name}/")):

        async def ids(found=found):
            return [one.execution_id async for one in found]

        case.expect("the runs that a search finds", await case.call(ids), [run.execution_id])
    messages = {record.message for record in await case.call(run.logs)}
    case.expect("the log", sorted(messages), [f"labelled {case.name}"])


@handler()
async def halve(task: Task, job: Job) -> int:
    if job.number % 2:
        raise Fatal("planned")
    return job.number // 2


@feature()
async def corrected_input_and_deletion(case):
    key = f"{case.name}/first"
    run = await case.call(ff.submit, halve, case.job(number=3), idempotency_key=key)
    case.expect("the first end", (await case.call(run.wait)).public_state.value, "failed")
    await case.call(
        run.replay, input=case.job(number=4), keep_journal=False, if_repeated=errors.ExecutionNotTerminal
    )
    case.expect("the result", await case.call(run.result), 2)
    await case.call(run.delete, "erasure", if_repeated=errors.ExecutionNotFound)
    await case.expect_refusal(errors.ExecutionNotFound, run.view)
    await case.completes(await case.submit(halve, "first", 10), 5)
