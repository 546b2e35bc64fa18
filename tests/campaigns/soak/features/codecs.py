"""Values that pass through a codec."""

from flowfabric import Task
from tests.campaigns.soak.app import Job, handler, step
from tests.campaigns.soak.cases import feature
from tests.support.codecs import CLASSIFIED


@handler()
async def seal(task: Task, job: Job) -> list:
    sealed = await step(task, "seal", job.part)
    signal = await task.wait_for_signal("word")
    return [len(sealed), len(signal.payload)]


@feature()
async def coded_values(case):
    run = await case.submit(seal, CLASSIFIED)
    await case.call(run.signal, "word", CLASSIFIED * 2, idempotency_key="word")
    await case.completes(run, [len(CLASSIFIED), 2 * len(CLASSIFIED)])
