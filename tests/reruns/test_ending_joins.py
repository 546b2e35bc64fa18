"""A task whose ``asyncio.wait`` is about to return is busy, so its handler is not suspended."""

import asyncio
from contextvars import Context

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.reruns.awaits import Join, State, state_of


@pytest.mark.parametrize(
    ("return_when", "others", "expected"),
    [
        (asyncio.ALL_COMPLETED, 0, State.WORK),
        (asyncio.FIRST_COMPLETED, 1, State.WORK),
        (asyncio.ALL_COMPLETED, 1, State.IDLE),
    ],
)
@pytest.mark.central
async def test_a_wait_is_idle_only_if_it_still_needs_the_handlers_own_futures(return_when, others, expected):
    answer = asyncio.Future()
    waiting = asyncio.create_task(asyncio.wait([answer, *[Join()] * others], return_when=return_when))
    await asyncio.sleep(0)
    answer.set_result(None)  # The wait learns of it in the loop's next iteration.
    assert state_of(waiting, lambda _: False, lambda _: False) is expected
    waiting.cancel()


@pytest.mark.parametrize("offset", range(6))
@pytest.mark.slow
async def test_a_step_that_waits_for_foreign_futures_is_not_suspended_with_the_wait_beside_it(offset):
    ff, loop = FlowFabric("memory://"), asyncio.get_running_loop()

    async def send() -> None:
        for _ in range(offset):
            await asyncio.sleep(0)
        for _ in range(1_000):
            sent = loop.create_future()
            loop.call_soon(sent.set_result, None, context=Context())
            await asyncio.wait([sent])

    @ff.handler
    async def stream(task: Task) -> None:
        await task.race(task.step("send", send), task.wait_for_signal("stop"))

    async with ff, ff.worker():
        run = await ff.submit(stream)
        states = (one.content["state"] async for one in run.follow() if one.name in ("state", "ended"))
        assert await anext(one async for one in states if one in ("suspended", "completed")) == "completed"
