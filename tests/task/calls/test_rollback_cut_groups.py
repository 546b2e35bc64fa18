"""A compensation after a task group that a stop has cut short: reported, or left out by a strict app."""

import asyncio
import contextvars
from contextlib import suppress

import anyio
import pytest

from flowfabric import Fatal, FlowFabric, Task
from flowfabric.stores.scan import all_events
from flowfabric.task.calls import groups
from tests.support.simulations import also_served


@pytest.fixture(autouse=True)
def _late_cancellation(monkeypatch):
    """A failed gather may also cancel its branch before that reaches the doubtful compensation."""
    monkeypatch.setattr(groups, "POLL_S", 0.1)


async def in_asyncio(*functions):
    async with asyncio.TaskGroup() as group:
        for function in functions:
            group.create_task(function())


async def in_anyio(*functions):
    async with anyio.create_task_group() as group:
        for function in functions:
            group.start_soon(function)


async def in_a_task(*functions):
    await asyncio.create_task(in_asyncio(*functions))


def shop(grouped, stop, *, strict, retries=0, register=lambda function: function()):
    """Return an app whose order is stopped during the step before its charge, and the list of its effects."""
    ff, did = FlowFabric("memory://", strict=strict), []
    begun, failed = asyncio.Event(), asyncio.Event()

    async def take_stock():
        await begun.wait()
        if not failed.is_set():
            failed.set()
            raise ConnectionError

    @ff.handler(retries=retries)
    async def order(task: Task) -> None:
        async def check():
            begun.set()
            if stop == "cancel":
                await asyncio.create_task(ff.run(task.execution_id).cancel(), context=contextvars.Context())
            else:
                await failed.wait()
                for _ in range(100):
                    await asyncio.sleep(0)

        async def charge():
            await task.step("check", check)
            await task.on_rollback("uncheck", did.append, "uncheck")
            await task.step("charge", did.append, "charge")

        async def pay():
            await grouped(charge)
            await register(lambda: task.on_rollback("refund", did.append, "refund"))
            await task.step("ship", int)

        await task.on_rollback("first", did.append, "first")
        await (pay() if stop == "cancel" else task.gather(pay(), task.step("stock", take_stock)))
        raise Fatal("the end")

    return ff, did


async def reports(sim, run):
    events = [one.event async for one in all_events(sim.engine.store, run.execution_id)]
    return [one.data["call"] for one in events if one.name == "doubtful_compensation"]


@pytest.mark.parametrize("grouped", [in_asyncio, in_anyio, in_a_task])
@pytest.mark.parametrize("strict", [False, True])
async def test_it_runs_with_a_report_unless_the_app_is_strict(simulating, grouped, strict):
    ff, did = shop(grouped, "sibling", strict=strict)
    async with simulating(ff) as sim:
        run = await ff.submit("order")
        view = await run.wait()
        refunds = [] if strict else ["refund"]
        assert (did, await reports(sim, run)) == ([*refunds, "uncheck", "first"], refunds)
        assert (view.failure_category == "rollback_failed") is strict


@pytest.mark.parametrize("grouped", [in_asyncio, in_anyio, in_a_task])
async def test_a_cancellation_cuts_no_group_short_alone(simulating, grouped):
    ff, did = shop(grouped, "cancel", strict=True)
    async with simulating(ff) as sim:
        run = await ff.submit("order")
        assert (await run.wait()).public_state == "cancelled"
        assert (did, await reports(sim, run)) == (["uncheck", "first"], [])


@pytest.mark.slow
async def test_a_task_that_is_started_after_the_group_follows_it_too(simulating):
    ff, did = shop(in_asyncio, "sibling", strict=True, register=in_asyncio)
    async with simulating(ff):
        assert (await (await ff.submit("order")).wait()).failure_category == "rollback_failed"
    assert did == ["uncheck", "first"]


@also_served
async def test_only_a_replay_with_trust_runs_it(simulating):
    ff, did = shop(in_asyncio, "sibling", strict=True)
    async with simulating(ff):
        run = await ff.submit("order")
        assert "'refund' follows a task group" in (await run.wait()).failure_reason
        await run.replay(keep_journal=True)
        assert (await run.wait()).failure_category == "rollback_failed"
        await run.replay(trust_journal=True)
        assert "ConnectionError" in (await run.wait()).failure_reason
        assert (await run.view()).failure_category != "rollback_failed"
    assert did == ["uncheck", "first", "refund"]


@pytest.mark.slow
async def test_a_retry_that_completes_the_group_removes_the_doubt(simulating):
    ff, did = shop(in_asyncio, "sibling", strict=True, retries=1)
    async with simulating(ff):
        assert (await (await ff.submit("order")).wait()).failure_category == "fatal"
    assert did == ["charge", "refund", "uncheck", "first"]


async def two_sleeps(task):
    await task.sleep(1)
    await task.sleep(99)


async def whole(task, grouped):
    await grouped(lambda: task.step("a", int), lambda: two_sleeps(task))


async def race_inside(task, grouped):
    await grouped(lambda: task.race(two_sleeps(task), task.sleep(5)))


async def in_a_loser(task, grouped):
    await task.race(whole(task, grouped), task.sleep(5))


async def timed_out(task, grouped):
    with suppress(TimeoutError):
        async with asyncio.timeout(5):
            await whole(task, grouped)


async def failed_task(task, grouped):
    with suppress(Exception):
        await grouped(lambda: task.step("a", int, "x"), lambda: two_sleeps(task))


async def failed_gather_inside(task, grouped):
    async def tolerate():
        with suppress(ValueError):
            await task.gather(task.step("a", int, "x"), two_sleeps(task))

    await grouped(tolerate)


@pytest.mark.parametrize("grouped", [in_asyncio, in_anyio])
@pytest.mark.parametrize(
    "body", [whole, race_inside, in_a_loser, timed_out, failed_task, failed_gather_inside]
)
async def test_a_group_that_no_stop_has_cut_leaves_no_doubt(simulating, body, grouped):
    ff, did = FlowFabric("memory://", strict=True), []

    @ff.handler
    async def order(task: Task) -> None:
        await body(task, grouped)
        await task.on_rollback("refund", did.append, "refund")
        await whole(task, grouped)
        await grouped(lambda: task.wait_for_signal("go"))

    async with simulating(ff) as sim:
        run = await ff.submit(order)
        await sim.advance(999)
        await run.cancel()
        assert ((await run.wait()).public_state, did) == ("cancelled", ["refund"])
