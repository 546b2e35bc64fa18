"""What a compensation may read and return, and where it runs."""

import threading

from flowfabric import SyncTask, Task
from tests.worker.reruns import entries_of


async def test_a_compensations_result_is_discarded_and_its_start_is_recorded(ff, sim, did):
    def undo() -> threading.Event:
        did.append("undone")
        return threading.Event()

    @ff.handler
    async def job(task: Task):
        await task.step("do", int)
        await task.on_end("undo", undo)

    run = await ff.submit(job)
    await run.result()
    assert did == ["undone"]
    assert sum(entry.started_at is not None for entry in await entries_of(sim, run)) == 2


async def test_a_compensation_runs_in_the_event_loop_only_if_its_handler_does(ff, sim, did):
    def undo():
        did.append(threading.current_thread() is threading.main_thread())

    @ff.handler
    async def in_loop(task: Task):
        await task.on_end("undo", undo)

    @ff.handler
    def in_thread(task: SyncTask):
        task.on_end("undo", undo)

    for handler in (in_loop, in_thread):
        await (await ff.submit(handler)).result()
    assert did == [True, False]


async def test_a_compensation_reads_why_the_run_ends(ff, sim, did):
    @ff.handler
    async def job(task: Task):
        await task.on_rollback("undo", lambda: did.append(task.ending))
        raise LookupError("sold out")

    await (await ff.submit(job)).wait()
    assert (did[0].state, "sold out" in did[0].reason) == ("failed", True)


async def test_a_replayed_on_end_function_sees_the_lock_state_that_its_handler_has_read(ff, sim, did):
    @ff.handler(lock="counter")
    async def count(task: Task):
        def record():
            did.append(number)
            if len(did) == 1:
                raise OSError

        await task.with_options(retries=0).on_end("record", record)
        number = (await task.state(int) or 0) + 1
        await task.set_state(number)

    run = await ff.submit(count)
    await run.wait()
    await (await ff.submit(count)).result()
    await run.replay(keep_journal=True)
    await run.result()
    assert did == [1, 2, 1]
