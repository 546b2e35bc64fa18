"""A worker warns when a sync function has worked on after its step's time limit."""

import asyncio
import threading
from contextlib import suppress

import pytest

from flowfabric import Task
from tests.support.clocks import LIMIT_S, skip_time

pytestmark = pytest.mark.realtime

ENDINGS = {
    "returns": (lambda task: None, 1),
    "raises": (lambda task: int(""), 1),
    "is stopped at a call": (lambda task: task.step("next", int), 0),
}


def warnings_in(caplog):
    return [message for message in caplog.messages if "after its time limit" in message]


@pytest.mark.parametrize("limit", ["timeout", "deadline"])
@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_function_that_outlasts_its_limit_is_reported(ff, sim, caplog, limit, ending):
    (end, count), may_end, threads = ENDINGS[ending], threading.Event(), []

    def flash(task):
        threads.append(threading.current_thread())
        skip_time()
        may_end.wait()
        end(task)

    @ff.handler
    def upgrade(task):
        with suppress(TimeoutError):
            task.with_options(**{limit: LIMIT_S}).step("flash", flash, task)
        may_end.set()
        task.step("join", threads[0].join)

    await (await ff.submit(upgrade)).result()
    assert ["the step 'flash' of the handler 'upgrade'" in text for text in warnings_in(caplog)] == [
        True
    ] * count


async def test_functions_that_end_in_time_or_are_cancelled_are_not_reported(ff, sim, caplog):
    @ff.handler
    async def upgrade(task: Task):
        await task.with_options(timeout=30).step("check", int)
        with suppress(TimeoutError):
            await task.with_options(timeout=0.2).step("flash", lambda: asyncio.sleep(30))

    await (await ff.submit(upgrade)).result()
    assert warnings_in(caplog) == []
