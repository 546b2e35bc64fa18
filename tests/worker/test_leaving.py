"""A handler leaves its worker when all that is left is to wait, and no earlier."""

import asyncio

from flowfabric import Task


async def test_a_step_is_at_work_in_every_turn_of_the_loop_while_it_settles_a_reservation(ff, sim):
    @ff.handler
    async def work(task: Task):
        async def pay():
            async with task.reserve(tokens=1):
                await asyncio.sleep(0)
            is_paid.set()

        is_paid, seen = asyncio.Event(), set()
        paying = asyncio.create_task(task.step("pay", pay))
        await asyncio.sleep(0)
        while not is_paid.is_set():
            seen.add(task._run.steps_at_work())  # otherwise the wait of another branch would abandon it
            await asyncio.sleep(0)
        await paying
        return list(seen)

    assert await (await ff.submit(work)).result() == [True]


async def test_a_handler_that_is_slow_to_leave_has_not_lost_its_lease(ff, sim, caplog):
    @ff.handler
    async def work(task: Task):
        try:
            await task.sleep(60)
        finally:
            if not task.resumed:
                await sim._do_chores()

    await (await ff.submit(work)).result()
    assert "is stopped" not in caplog.text
