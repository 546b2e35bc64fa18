"""A re-run sees the same order with futures that are no tasks, under ``wait_for`` and in AnyIO's scopes."""

import asyncio
import time

import anyio
import pytest

from flowfabric import Task
from flowfabric.testing import simulate

CARRIERS = ["air", "rail", "road", "sea", "post", "bike"]
FUTURES = {
    "gather": asyncio.gather,
    "shield": asyncio.shield,
    "task": asyncio.create_task,
}


@pytest.mark.parametrize("given", [list, set])
@pytest.mark.parametrize("future", FUTURES)
async def test_wait_returns_futures_in_the_order_of_their_creation(ff, sim, did, future, given):
    @ff.handler
    async def ship(task: Task):
        offers = {FUTURES[future](task.step("price", len, carrier)): carrier for carrier in CARRIERS}
        done, _ = await asyncio.wait(given(offers))
        did.append([offers[done.pop()], *(offers[offer] for offer in done)])
        await task.sleep(60)

    await (await ff.submit(ship)).result()
    assert did == [CARRIERS, CARRIERS]


@pytest.mark.parametrize("options", [{}, {"journal_cache_mb": 48, "journal_cache_min_entries": 1}])
async def test_a_cleanup_that_outlives_wait_for_keeps_its_place(ff, options):
    @ff.handler(resident=True)
    async def hold_seat(task: Task) -> str:
        seat = "held"

        async def payment():
            nonlocal seat
            try:
                await task.wait_for_signal("paid")
            finally:
                seat = await task.step("release", str, "released")

        with anyio.move_on_after(600):
            await asyncio.wait_for(payment(), 3_600)
        await task.sleep(600)
        return seat

    # `wait_for` starts no task, so the scope cancels the step too.
    async with simulate(ff, **options):
        assert await (await ff.submit(hold_seat)).result() == "held"


@pytest.mark.slow
@pytest.mark.parametrize("paused_run", [1, 2])
async def test_an_anyio_scope_that_is_overdue_in_one_run_ends_its_step_in_both(ff, sim, did, paused_run):
    @ff.handler
    async def quotes(task: Task) -> int:
        did.append("run")

        async def ask():
            limit = anyio.move_on_after(0.02)
            if len(did) == paused_run:
                time.sleep(0.03)  # noqa: ASYNC251 - the process stands still
            with limit:
                await task.step("ask", asyncio.Event().wait)

        await asyncio.gather(ask(), ask())
        await task.sleep(60)
        return len(did)

    assert await (await ff.submit(quotes)).result() == 2
