"""asyncio reports a task's own error that nobody has retrieved, and never an interrupt."""

import asyncio
import gc

import pytest

from flowfabric import Task
from tests.support.polling import until


async def fail():
    raise ValueError("of the handler's own")


@pytest.mark.parametrize("start", [asyncio.create_task, asyncio.gather, asyncio.shield])
@pytest.mark.parametrize("fails", [False, True])
async def test_only_the_own_errors_of_a_rehearsed_handler_are_logged(ff, simulating, caplog, fails, start):
    outcomes = iter(["no number", "1"])

    @ff.handler(retries=1)
    async def job(task: Task):
        if fails:
            await asyncio.wait([asyncio.create_task(fail())])
        timer = start(task.sleep(60))
        try:
            await task.step("parse", lambda: int(next(outcomes)))
        finally:
            await task.step("report", int)
        await timer

    gc.collect()
    caplog.clear()
    async with simulating(ff):
        await (await ff.submit(job)).result()
    errors = set()

    def logged():
        gc.collect()
        for record in caplog.records:
            if record.name == "asyncio" and record.exc_info:
                errors.add(record.exc_info[0])
            record.exc_info = record.args = None  # They keep the handler's tasks alive.
        return errors

    # asyncio reports every abandoned gather that was cancelled.
    expected = ({asyncio.CancelledError} if start is asyncio.gather else set()) | (
        {ValueError} if fails else set()
    )
    await until(lambda: logged() >= expected)  # A step's thread may still refer to the handler.
    assert logged() == expected
