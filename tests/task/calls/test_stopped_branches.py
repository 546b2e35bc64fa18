"""A branch that its group stops runs its clean-up steps once, and the group returns after them."""

import asyncio
import threading
from contextlib import asynccontextmanager, contextmanager, suppress

import anyio
import pytest

from flowfabric import Fatal, FlowFabric, SyncTask, Task, step
from flowfabric.testing import crash_at_each_step
from tests.support.clocks import LIMIT_S
from tests.support.recordings import debug_both_ways
from tests.support.simulations import on_each_store

LONG_S = 20_000


def refuse():
    raise Fatal("refused")


def fail():
    raise ConnectionError


def flaky(did, what, failures=2):
    """Return a function that has its effect at the try after these failures."""
    left = [ConnectionError()] * failures

    def function():
        if left:
            raise left.pop()
        did.append(what)

    return function


@pytest.fixture
def do_sync(did):
    @step
    def do(what: str) -> None:
        did.append(what)

    return do


@pytest.fixture
def offer(do):
    async def offer(task, seat="", wait=lambda task: task.wait_for_signal("paid")):
        await do(f"hold{seat}")
        try:
            await wait(task)
        finally:
            await do(f"free{seat}")

    return offer


@pytest.fixture
def play(ff, sim, do, do_sync):
    """Run a function, and then a step, a wait and another step, so that the function is re-run."""

    async def play(body, state="completed", **options):
        async def job(task: Task):
            await body(task)
            await do("next")
            await task.sleep(60)
            await do("last")

        def job_in_thread(task: SyncTask):
            body(task)
            do_sync("next")
            task.sleep(60)
            do_sync("last")

        is_sync = options.pop("is_sync", False)
        run = await ff.submit(ff.handler(job_in_thread if is_sync else job, **options))
        await sim.advance(LONG_S)
        assert await run.state() == state, await run.explain()
        return run

    return play


async def failing(task):
    await task.sleep(900)
    await task.step(fail)


async def in_race(task, branch):
    await task.race(branch, task.sleep(900))


async def in_quorum(task, branch):
    await task.quorum(2, [task.sleep(5), branch, task.sleep(900)])


async def in_gather(task, branch):
    with suppress(ConnectionError):
        await task.gather(branch, failing(task))


async def in_race_that_fails_fast(task, branch):
    with suppress(ConnectionError):
        await task.race(branch, failing(task), fail_fast=True)


async def in_nested_groups(task, branch):
    await task.race(task.gather(task.race(branch, task.sleep(5_000))), task.sleep(900))


async def under_timeout(task, branch):
    with suppress(TimeoutError):
        async with asyncio.timeout(900):
            await task.gather(branch)


async def under_anyio_timeout(task, branch):
    with anyio.move_on_after(900):
        await task.gather(branch)


async def under_task_group(task, branch):
    with suppress(ConnectionError):
        async with asyncio.TaskGroup() as group:
            group.create_task(task.gather(branch))
            group.create_task(failing(task))


async def around_task_group(task, branch):
    async def member():
        async with asyncio.TaskGroup() as group:
            group.create_task(branch)

    await in_race(task, member())


async def around_asyncio_gather(task, branch):
    async def member():
        await asyncio.gather(task.wait_for_signal("never"), branch)

    await in_race(task, member())


async def inside_step(task, branch):
    async def outer():
        await in_race(task, branch)

    try:
        await task.step(outer)
    finally:
        branch.close()


STOPS = [
    in_race,
    in_quorum,
    in_gather,
    in_race_that_fails_fast,
    in_nested_groups,
    under_timeout,
    under_anyio_timeout,
    under_task_group,
    around_task_group,
    around_asyncio_gather,
    inside_step,
]
WAITS = {
    "signal": lambda task: task.wait_for_signal("paid"),
    "sleep": lambda task: task.sleep(7_200),
    "approval": lambda task: task.wait_for_approval(question="Pay?"),
    "child": lambda task: task.call("idle"),
    "backoff": lambda task: task.with_options(retries=3, backoff=7_200).step("charge", fail),
}


@pytest.fixture(autouse=True)
def idle(ff):
    @ff.handler
    async def idle(task: Task):
        await task.wait_for_signal("never")


@on_each_store
async def test_a_loser_cleans_up_before_its_race_returns(play, offer, sim, did):
    await play(lambda task: in_race(task, offer(task)))
    assert (did, sim.warnings) == (["hold", "free", "next", "last"], [])


@pytest.mark.parametrize("stop", STOPS)
async def test_a_stopped_branch_cleans_up_with_its_retries(play, do, did, stop):
    free = flaky(did, "free")

    async def branch(task):
        await do("hold")
        try:
            await task.wait_for_signal("paid")
        finally:
            await task.with_options(retries=2, backoff=60).step("free", free)
            await do("tell")

    await play(lambda task: stop(task, branch(task)))
    assert did == ["hold", "free", "tell", "next", "last"]


@pytest.mark.parametrize("stop", STOPS)
async def test_a_block_that_has_begun_is_finished_and_the_branch_goes_no_further(play, do, did, stop):
    free = flaky(did, "free", failures=1)

    async def branch(task):
        try:
            await task.sleep(890)
        finally:
            await task.with_options(retries=1, backoff=600).step("free", free)
            await asyncio.gather(do("tell"), task.sleep(5))
            await task.gather(do("tell again"))
        await asyncio.Event().wait()

    await play(lambda task: stop(task, branch(task)))
    assert did == ["free", "tell", "tell again", "next", "last"]


@pytest.mark.parametrize("wait", WAITS)
async def test_a_loser_cleans_up_after_each_kind_of_wait(play, offer, did, wait):
    await play(lambda task: in_race(task, offer(task, wait=WAITS[wait])))
    assert did == ["hold", "free", "next", "last"]


async def test_every_kind_of_block_runs_from_the_inside_out(play, do, did):
    @asynccontextmanager
    async def seat():
        try:
            yield
        finally:
            await do("context manager")

    async def branch(task):
        async with seat():
            try:
                await task.step(asyncio.Event().wait)
            except asyncio.CancelledError:
                await asyncio.shield(do("except"))
                raise

    await play(lambda task: task.race(branch(task), do("win")))
    assert did == ["win", "except", "context manager", "next", "last"]


async def test_a_loser_that_swallows_its_cancellation_begins_nothing_more(play, offer, do, did):
    async def branch(task):
        with suppress(asyncio.CancelledError):
            await offer(task)
        await do("too late")

    await play(lambda task: in_race(task, branch(task)))
    assert did == ["hold", "free", "next", "last"]


async def test_a_race_in_a_losers_block_stops_its_own_loser(play, offer, did):
    async def branch(task):
        try:
            await task.wait_for_signal("never")
        finally:
            await in_race(task, offer(task))

    await play(lambda task: in_race(task, branch(task)))
    assert did == ["hold", "free", "next", "last"]


@pytest.mark.parametrize("outer", [in_race, under_timeout, under_anyio_timeout])
async def test_a_second_stop_does_not_interrupt_the_clean_up(play, do, did, outer):
    async def branch(task):
        try:
            await task.wait_for_signal("paid")
        except asyncio.CancelledError:
            await task.sleep(1_000)
            await do("free")
            raise

    async def inner(task):
        await task.race(branch(task), task.sleep(5))
        await do("too late")

    await play(lambda task: outer(task, inner(task)))
    assert did == ["free", "next", "last"]


@pytest.mark.parametrize("seconds", [7_200, 890])
async def test_a_block_may_limit_its_calls(play, do, did, seconds):
    async def branch(task):
        try:
            await task.sleep(seconds)
        finally:
            with suppress(TimeoutError):
                async with asyncio.timeout(600):
                    await task.wait_for_signal("returned")
            await do("free")

    await play(lambda task: in_race(task, branch(task)))
    assert did == ["free", "next", "last"]


async def test_the_children_that_a_block_starts_are_not_cancelled_with_the_losers(ff, play, did):
    @ff.handler
    async def release(task: Task, seconds: int):
        await task.sleep(seconds)
        await task.step("free", did.append, seconds)

    async def branch(task):
        try:
            await task.call("idle")
        finally:
            await task.call(release, 5)
            await task.submit(release, 10)

    await play(lambda task: in_race(task, branch(task)))
    assert did == [5, "next", 10, "last"]


async def test_a_clean_up_step_with_undo_is_not_undone_with_the_losers_steps(play, did):
    @step(undo=lambda _: did.append("charge again"))
    async def refund() -> None:
        did.append("refund")

    async def branch(task):
        try:
            await task.wait_for_signal("paid")
        finally:
            await refund()

    await play(lambda task: in_race(task, branch(task)))
    assert did == ["refund", "next", "last"]


@pytest.mark.parametrize("stop", [in_race, in_gather])
async def test_a_failed_clean_up_step_is_logged_once_and_leaves_the_outcome(play, do, did, caplog, stop):
    async def branch(task):
        try:
            try:
                await task.wait_for_signal("paid")
            finally:
                await task.step("free", lambda: did.append("try") or refuse())
        finally:
            await do("tell")

    await play(lambda task: stop(task, branch(task)))
    assert did == ["try", "tell", "next", "last"]
    assert caplog.text.count("the clean-up of a stopped branch") == 1


@pytest.mark.parametrize("is_sync", [False, True])
async def test_the_items_of_a_failed_map_clean_up_with_their_retries(play, did, is_sync):
    free = flaky(did, "free")

    async def body(task):
        async def item(seconds: int) -> None:
            if seconds == 5:
                await task.sleep(seconds)
                raise LookupError
            try:
                await task.sleep(seconds)
            finally:
                await task.with_options(retries=2, backoff=60).step("free", free)

        with suppress(LookupError):
            await task.map(item, [5_000, 5])

    def body_in_thread(task):
        def item(seconds: int) -> None:
            if seconds == 5:
                task.sleep(seconds)
                raise LookupError
            try:
                task.sleep(seconds)
            finally:
                task.with_options(retries=2, backoff=60).step("free", free)

        with suppress(LookupError):
            task.map(item, [5_000, 5])

    await play(body_in_thread if is_sync else body, is_sync=is_sync)
    assert did == ["free", "next", "last"]


async def test_a_running_step_that_loses_cleans_up(play, do, did):
    holding = asyncio.Event()

    @step
    async def book() -> None:
        await do("hold")
        try:
            holding.set()
            await asyncio.Event().wait()
        finally:
            await do("free")

    await play(lambda task: task.race(book(), task.step(holding.wait)))
    assert did == ["hold", "free", "next", "last"]


# Sync handlers


def sync_race(task, branch):
    task.race(branch, lambda: task.sleep(900))


def sync_gather(task, branch):
    with suppress(ConnectionError):
        task.gather(branch, lambda: (task.sleep(900), task.step(fail)))


def sync_nested(task, branch):
    sync_race(task, lambda: task.gather(lambda: task.race(branch, lambda: task.sleep(5_000))))


@pytest.mark.parametrize("seconds", [7_200, 890])
@pytest.mark.parametrize("stop", [sync_race, sync_gather, sync_nested])
async def test_a_stopped_thread_cleans_up_with_its_retries(play, do_sync, did, stop, seconds):
    free = flaky(did, "free")

    def branch(task):
        do_sync("hold")
        try:
            task.sleep(seconds)
        finally:
            task.with_options(retries=2, backoff=60).step("free", free)
            do_sync("tell")
        do_sync("too late")

    await play(lambda task: stop(task, lambda: branch(task)), is_sync=True)
    assert did == ["hold", "free", "tell", "next", "last"]


async def test_a_thread_that_loses_while_it_takes_a_resource_frees_it(play, do_sync, did):
    holding = threading.Event()

    @contextmanager
    def seat(task):
        task.step("hold", lambda: holding.set() or threading.Event().wait(0.1) or did.append("hold"))
        try:
            yield
        finally:
            do_sync("free")

    def branch(task):
        with seat(task):
            task.wait_for_signal("paid")

    def body(task):
        task.race(lambda: branch(task), lambda: task.step("win", holding.wait, LIMIT_S))

    await play(body, is_sync=True)
    assert did == ["hold", "free", "next", "last"]


async def test_a_race_does_not_wait_for_a_thread_without_a_block(play, did):
    has_begun, has_returned = threading.Event(), threading.Event()

    def slow():
        with suppress(OSError):
            has_begun.set()
            did.append(has_returned.wait(LIMIT_S))

    def body(task):
        task.race(lambda: task.step(slow), lambda: task.step("win", has_begun.wait, LIMIT_S))
        has_returned.set()

    await play(body, is_sync=True)
    assert True in did


# Re-runs


@pytest.mark.exhaustive
@pytest.mark.parametrize("stop", [in_race, in_gather, in_nested_groups, sync_race, sync_gather])
async def test_after_any_crash_the_block_has_run_before_the_next_step(ff, do, do_sync, did, stop):
    async def job(task: Task):
        async def branch():
            try:
                await task.sleep(7_200)
            finally:
                await do("free")
                await task.sleep(1)
                await do("tell")

        await stop(task, branch())
        await do("next")

    def job_in_thread(task: SyncTask):
        def branch():
            try:
                task.sleep(7_200)
            finally:
                do_sync("free")
                task.sleep(1)
                do_sync("tell")

        stop(task, branch)
        do_sync("next")

    async for crash in crash_at_each_step(ff, ff.handler(job_in_thread if "sync" in stop.__name__ else job)):
        assert (crash.result, list(dict.fromkeys(did))) == (None, ["free", "tell", "next"]), crash
        assert len(did) == 3 or (len(did) == 4 and crash.place.startswith("in ")), crash
        did.clear()


@pytest.mark.parametrize("again", ["retry", "replay"])
@pytest.mark.parametrize("stop", [in_race, in_gather])
async def test_a_later_failure_does_not_repeat_the_block(play, offer, sim, did, *, stop, again):
    ship = flaky(did, "ship", failures=1)

    async def body(task):
        await stop(task, offer(task))
        await task.step("ship", ship)

    run = await play(body, "completed" if again == "retry" else "failed", retries=int(again == "retry"))
    if again == "replay":
        await run.replay()
        await sim.advance(LONG_S)
    assert did == ["hold", "free", "ship", "next", "last"]


async def test_the_retry_of_a_failed_gather_does_not_repeat_the_block(play, offer, did):
    await play(lambda task: task.gather(offer(task), failing(task)), "failed", retries=2)
    assert did == ["hold", "free"]


@pytest.mark.parametrize("ending", ["cancelled", "failed"])
@pytest.mark.parametrize("stop", [in_race, in_gather, in_nested_groups])
async def test_a_later_rollback_does_not_repeat_the_block(play, offer, sim, did, *, stop, ending):
    async def body(task):
        await stop(task, offer(task))
        await task.on_rollback("refund", did.append, "refund")
        await (task.wait_for_signal("never") if ending == "cancelled" else task.step(refuse))

    run = await play(body, "suspended" if ending == "cancelled" else "failed")
    if ending == "cancelled":
        await run.cancel()
        await sim.settle()
    assert (await run.state(), did) == (ending, ["hold", "free", "refund"])


@pytest.mark.parametrize("block", ["finally", "except"])
async def test_a_cancellation_during_the_block_finishes_it(play, do, sim, did, block):
    async def clean_up(task):
        await do("free")
        await task.sleep(2 * LONG_S)
        await do("tell")

    async def branch(task):
        try:
            await task.wait_for_signal("paid")
        except asyncio.CancelledError:
            if block == "except":
                await clean_up(task)
            raise
        finally:
            if block == "finally":
                await clean_up(task)

    run = await play(lambda task: in_race(task, branch(task)), "delayed")
    await run.cancel()
    await sim.advance(2 * LONG_S)
    assert (await run.state(), did) == ("cancelled", ["free", "tell"])


async def test_a_block_that_a_deployment_adds_to_a_race_that_has_ended_does_not_run(ff, sim, offer, do, did):
    @ff.handler
    async def job(task: Task):
        async def branch():
            await do("hold")
            await task.wait_for_signal("paid")

        await in_race(task, branch())
        await task.wait_for_signal("go")

    later = FlowFabric()

    @later.handler(name="job")
    async def job_with_block(task: Task):
        await in_race(task, offer(task))
        await task.wait_for_signal("go")
        await do("next")
        await task.sleep(60)

    run = await ff.submit(job)
    await sim.advance(LONG_S)
    await sim.deploy(later)
    await run.signal("go")
    await sim.advance(LONG_S)
    assert (await run.state(), did) == ("completed", ["hold", "next"])


async def test_a_resident_handler_cleans_up(play, offer, did):
    await play(lambda task: in_race(task, offer(task)), resident=True)
    assert did == ["hold", "free", "next", "last"]


async def test_debug_runs_no_block(ff, sim, play, offer, did):
    run = await play(lambda task: in_race(task, offer(task)))
    await debug_both_ways(ff, sim, run)
    assert did == ["hold", "free", "next", "last"]


@pytest.mark.parametrize("stop", [in_race, in_gather])
async def test_a_journal_of_format_6_ends_without_the_block(play, offer, did, monkeypatch, stop):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 6)
    await play(lambda task: stop(task, offer(task)))
    assert did == ["hold", "next", "last"]
