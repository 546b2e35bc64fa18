"""A handler's asyncio tasks while it waits: those that keep its slot, pile up or have yet to begin."""

import asyncio

import pytest

from flowfabric import Task
from flowfabric.task.journal import waits
from tests.support.polling import until

BACKGROUND = set()


async def show_typing():
    await asyncio.Event().wait()


@pytest.mark.parametrize(("style", "count"), [("kept", 1), ("cancelled", 0), ("started once", 0)])
async def test_a_task_that_a_rerun_starts_beside_its_predecessor_is_named(ff, sim, style, count):
    @ff.handler
    async def answer(task: Task) -> None:
        if not (BACKGROUND and style == "started once"):
            BACKGROUND.add(ticker := asyncio.create_task(show_typing()))
        try:
            for _ in range(2):
                await task.sleep(60)
        finally:
            if style == "cancelled":
                ticker.cancel()

    await (await ff.submit(answer)).result()
    while BACKGROUND:
        BACKGROUND.pop().cancel()
    assert [(one.code, "show_typing" in one.message) for one in sim.warnings] == [
        ("task_duplicated", True)
    ] * count


@pytest.mark.parametrize("is_in_step", [False, True])
async def test_only_a_task_outside_steps_is_named_for_keeping_the_slot(ff, sim, monkeypatch, is_in_step):
    monkeypatch.setattr(waits, "SLOT_KEPT_S", 0)
    socket = asyncio.get_running_loop().create_future()

    async def read():
        await socket

    @ff.handler
    async def refund(task: Task) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(task.step("read", read) if is_in_step else read())
            await task.wait_for_approval(question="Refund?")

    async def questions():
        return [one async for one in ff.approvals()]

    await ff.submit(refund)
    await until(questions)
    await until(lambda: is_in_step or sim.warnings)
    socket.set_result(None)
    await sim.settle()
    assert [one.code for one in sim.warnings] == ([] if is_in_step else ["slot_kept"])
    assert all("MCPTools" in one.message for one in sim.warnings)


@pytest.mark.parametrize(
    "wait", [lambda task: task.wait_for_signal("delivered"), lambda task: task.sleep(60)]
)
async def test_a_task_that_is_created_just_before_a_wait_runs_before_the_suspension(ff, sim, wait):
    shipped = []

    @ff.handler
    async def order(task: Task) -> None:
        async def ship() -> None:
            await task.step("ship", shipped.append, "parcel")

        await task.wait_for_signal("paid")
        async with asyncio.TaskGroup() as group:
            group.create_task(ship())
            await wait(task)

    await (await ff.submit(order, delay=1)).signal("paid")
    await sim.advance(2)
    assert shipped == ["parcel"]
