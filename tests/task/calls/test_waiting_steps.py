"""A step that is waiting when its run is cancelled or expires runs the steps of its clean-up blocks once."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from flowfabric import Fatal, SyncTask, Task, errors, step
from flowfabric.testing import crash_at_each_step
from tests.support.simulations import on_each_store

LONG_S = 20_000


def fail():
    raise ConnectionError


WAITS = {
    "signal": lambda task: task.wait_for_signal("paid"),
    "sleep": lambda task: task.sleep(7_200),
    "approval": lambda task: task.wait_for_approval(question="Pay?"),
    "child": lambda task: task.call("idle"),
    "backoff": lambda task: task.with_options(retries=3, backoff=7_200).step("charge", fail),
}


@pytest.fixture
def cancel(ff, sim):
    async def cancel(handler, *given, state="cancelled"):
        run = await ff.submit(handler, *given)
        await sim.advance(100)
        await run.cancel()
        await sim.advance(LONG_S)
        assert await run.state() == state, await run.explain()
        return run

    return cancel


@pytest.fixture(params=["async", "sync"])
def seat(request, ff, did):
    """A handler whose step waits inside ``try``, then has an effect of its own, and retries its block."""
    outages = [ConnectionError()]

    def free():
        if outages:
            raise outages.pop()
        did.append("free")

    @ff.handler
    async def idle(task: Task):
        await task.wait_for_signal("never")

    async def seat(task: Task, wait: str = "signal"):
        async def offer():
            await task.step("hold", did.append, "hold")
            try:
                await WAITS[wait](task)
                did.append("ship")
            finally:
                await task.step("tell", did.append, "tell")
                await task.with_options(retries=1, backoff=60).step(free)

        await task.step(offer)
        await task.step("next", did.append, "next")

    def seat_in_thread(task: SyncTask, wait: str = "signal"):
        def offer():
            task.step("hold", did.append, "hold")
            try:
                WAITS[wait](task)
                did.append("ship")
            finally:
                task.step("tell", did.append, "tell")
                task.with_options(retries=1, backoff=60).step(free)

        task.step(offer)
        task.step("next", did.append, "next")

    return ff.handler(seat if request.param == "async" else seat_in_thread)


@on_each_store
async def test_a_waiting_step_cleans_up_and_no_replay_keeps_the_journal(cancel, seat, sim, did):
    run = await cancel(seat)
    assert (did, sim.warnings) == (["hold", "tell", "free"], [])
    with pytest.raises(errors.ReplayNotAllowed, match="undone"):
        await run.replay(keep_journal=True)


@pytest.mark.parametrize("wait", WAITS)
async def test_it_cleans_up_after_each_kind_of_wait(cancel, seat, did, wait):
    await cancel(seat, wait)
    assert did == ["hold", "tell", "free"]


@pytest.mark.parametrize("wait", ["signal", "sleep"])
async def test_it_does_not_get_past_a_wait_that_has_ended_meanwhile(ff, seat, sim, did, wait):
    run = await ff.submit(seat, wait)
    await sim.settle()
    await ff.pause_lane("default")
    await (run.signal("paid") if wait == "signal" else sim.advance(LONG_S))
    await run.cancel()
    await ff.resume_lane("default")
    await sim.advance(LONG_S)
    assert (await run.state(), did) == ("cancelled", ["hold", "tell", "free"])


async def test_a_step_that_waits_in_its_block_finishes_it(ff, seat, sim, did):
    run = await ff.submit(seat)
    await run.signal("paid")
    await sim.settle()
    await run.cancel()
    await sim.advance(LONG_S)
    assert (await run.state(), [one for one in did if one != "ship"]) == (
        "cancelled",
        ["hold", "tell", "free"],
    )


@pytest.mark.parametrize("options", [{}, {"resident": True}])
async def test_blocks_run_from_the_inside_out_and_before_the_compensations(ff, cancel, do, did, options):
    @ff.handler(**options)
    async def job(task: Task):
        async def item(name: str) -> None:
            try:
                await task.wait_for_signal(name)
            except asyncio.CancelledError:
                await asyncio.gather(do("item"))
                raise

        async def outer() -> None:
            try:
                await task.map(item, ["a", "b"])
            finally:
                await do("outer")

        await task.on_rollback("refund", did.append, "refund")
        try:
            await task.step(outer)
        finally:
            await do("handler")

    await cancel(job)
    assert did == ["item", "item", "outer", "handler", "refund"]


async def test_a_clause_for_the_cancellation_runs(ff, cancel, do, did):
    @ff.handler
    async def job(task: Task):
        async def offer() -> None:
            await do("hold")
            try:
                await task.sleep(7_200)
            except asyncio.CancelledError:
                await do("free")

        await task.step(offer)
        await do("next")

    await cancel(job)
    assert did == ["hold", "free"]


@pytest.mark.parametrize("options", [{"retries": 2, "backoff": 1}, {"timeout": 7_200}, {"shield": True}])
async def test_a_step_with_options_cleans_up(ff, cancel, do, did, options):
    outages = [ConnectionError()] * ("retries" in options)

    @ff.handler
    async def job(task: Task):
        @step(**options)
        async def offer() -> None:
            if outages:
                raise outages.pop()
            await do("hold")
            try:
                await task.wait_for_signal("paid")
            finally:
                await do("free")

        await offer()

    await cancel(job)
    assert did == ["hold", "free"]


@pytest.mark.parametrize("block", ["none", "without steps"])
async def test_a_step_without_clean_up_steps_is_not_called_again(ff, cancel, did, block):
    @ff.handler
    async def job(task: Task):
        async def plain() -> None:
            did.append("mail")
            await task.wait_for_signal("paid")

        async def in_block() -> None:
            with nullcontext():
                await plain()

        await task.on_rollback("refund", did.append, "refund")
        await task.step(plain if block == "none" else in_block)

    await cancel(job)
    assert did == ["mail", "refund"]


async def test_a_timeout_inside_the_step_does_not_fire_in_the_rollback(ff, sim, do, did):
    @ff.handler
    async def job(task: Task):
        async def offer() -> None:
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(600):
                        await task.wait_for_signal("paid")
                did.append("ship")
            finally:
                await do("free")

        await task.step(offer)

    run = await ff.submit(job)
    await sim.settle()
    await ff.pause_lane("default")
    await sim.advance(LONG_S)
    await run.cancel()
    await ff.resume_lane("default")
    await sim.advance(LONG_S)
    assert (await run.state(), did) == ("cancelled", ["free"])


async def test_a_failing_block_fails_the_rollback_and_a_replay_finishes_it(ff, cancel, sim, do, did):
    refusals = [Fatal("refused")]

    def free():
        if refusals:
            raise refusals.pop()
        did.append("free")

    @ff.handler
    async def job(task: Task):
        async def offer() -> None:
            try:
                await task.sleep(7_200)
            finally:
                await do("tell")
                await task.step(free)

        await task.with_options(retries=3).step(offer)

    run = await cancel(job, state="failed")
    assert ((await run.view()).failure_category, did) == ("rollback_failed", ["tell"])
    await run.replay()
    await sim.settle()
    assert (await run.state(), did) == ("cancelled", ["tell", "free"])


@pytest.mark.exhaustive
async def test_after_any_crash_an_expired_step_has_run_its_block(ff, do, did):
    @ff.handler(deadline=3_600)
    async def job(task: Task):
        async def offer() -> None:
            await do("hold")
            try:
                await task.sleep(7_200)
            finally:
                await do("free")
                await task.sleep(1)
                await do("tell")

        await task.step(offer)

    async for crash in crash_at_each_step(ff, job):
        assert isinstance(crash.result, errors.RunExpired), crash
        assert list(dict.fromkeys(did)) == ["hold", "free", "tell"], crash
        assert len(did) == 3 or (len(did) == 4 and crash.place.startswith("in ")), crash
        did.clear()


async def test_a_journal_of_format_6_ends_without_the_block(cancel, seat, did, monkeypatch):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 6)
    await cancel(seat)
    assert did == ["hold"]
