"""A run that is cancelled or expires runs the steps of its ``finally`` blocks and context managers once."""

import asyncio
import threading
import time
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import Context

import anyio
import pytest

from flowfabric import Fatal, FlowFabric, SyncTask, Task, errors, quorum, step
from flowfabric.task.base import runtime_of
from flowfabric.task.calls import rollback as rollbacks
from flowfabric.task.leases import grace
from flowfabric.testing import crash_at_each_step, simulate
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.editions import earlier_workers
from tests.support.polling import block_until, until
from tests.support.recordings import debug_both_ways
from tests.support.simulations import also_served


async def started(ff, sim, *submission, **options):
    run = await ff.submit(*submission, **options)
    await sim.settle()
    return run


async def cancelled(ff, sim, handler, **options):
    run = await started(ff, sim, handler, **options)
    await run.cancel("unwanted")
    assert (await run.wait()).public_state == "cancelled"
    return run


@pytest.fixture
def do(did):
    @step
    async def do(what: str) -> None:
        did.append(what)

    return do


@pytest.fixture
def do_sync(did):
    @step
    def do(what: str) -> None:
        did.append(what)

    return do


def refuse():
    raise Fatal("refused")


def fail():
    raise ConnectionError


WAITS = {
    "signal": lambda task: task.wait_for_signal("paid"),
    "signal with a timeout": lambda task: task.wait_for_signal("paid", timeout=7_200),
    "sleep": lambda task: task.sleep(7_200),
    "approval": lambda task: task.wait_for_approval(question="Pay?"),
    "child": lambda task: task.call("idle"),
    "backoff": lambda task: task.with_options(retries=3, backoff=7_200).step("charge", fail),
}


@pytest.fixture(params=["async", "sync"])
def seat(request, ff, do, do_sync):
    @ff.handler
    async def idle(task: Task):
        await task.wait_for_signal("never")

    async def seat(task: Task, wait: str = "signal"):
        await do("hold")
        try:
            await WAITS[wait](task)
            await do("ship")
        finally:
            await do("free")
            await do("tell")
        await task.wait_for_signal("rated")

    def seat_in_thread(task: SyncTask, wait: str = "signal"):
        do_sync("hold")
        try:
            WAITS[wait](task)
            do_sync("ship")
        finally:
            do_sync("free")
            do_sync("tell")
        task.wait_for_signal("rated")

    return ff.handler(seat if request.param == "async" else seat_in_thread)


# Waits


@also_served
async def test_a_cancelled_wait_runs_its_finally_block_and_no_replay_keeps_the_journal(ff, seat, sim, did):
    run = await cancelled(ff, sim, seat)
    assert did == ["hold", "free", "tell"]
    assert not sim.warnings
    with pytest.raises(errors.ReplayNotAllowed, match="undone"):
        await run.replay(keep_journal=True)


async def test_no_fork_keeps_a_step_that_the_block_has_undone(ff, sim, do):
    @ff.handler
    async def job(task: Task):
        await do("hold")
        try:
            await task.step("quote", int)
            await task.sleep(60)
        finally:
            await do("free")

    run = await cancelled(ff, sim, job)
    with pytest.raises(errors.ReplayNotAllowed, match="undone"):
        await run.fork("quote")
    await run.fork("do")


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("state", ["cancelled", "expired"])
async def test_each_kind_of_wait_runs_the_block(ff, seat, sim, did, *, wait, state):
    run = await started(ff, sim, seat, wait, deadline=60)
    if state == "cancelled":
        await run.cancel("unwanted")
    assert (await run.wait()).public_state == state
    assert did == ["hold", "free", "tell"]


async def test_a_run_that_is_cancelled_after_its_signal_runs_the_block(ff, seat, sim, did):
    run = await started(ff, sim, seat)
    await ff.pause_lane("default")
    await run.signal("paid")
    await run.cancel("unwanted")
    await ff.resume_lane("default")
    assert (await run.wait()).public_state == "cancelled"
    assert did == ["hold", "free", "tell"]


async def test_a_block_that_has_ended_needs_no_worker(ff, seat, sim, did):
    run = await started(ff, sim, seat)
    await run.signal("paid")
    await sim.settle()
    await ff.pause_lane("default")
    await run.cancel("unwanted")
    assert (await run.state(), did) == ("cancelled", ["hold", "ship", "free", "tell"])


async def test_a_cancellation_without_rollback_ends_the_run_at_once(ff, seat, sim, did):
    run = await started(ff, sim, seat)
    await run.cancel("unwanted", rollback=False)
    assert await run.state() == "cancelled"
    await sim.settle()
    assert did == ["hold"]


@pytest.mark.parametrize("wait", ["signal", "sleep"])
async def test_blocks_without_steps_need_no_worker(ff, sim, do, did, wait):
    @ff.handler
    async def job(task: Task):
        async with asyncio.Lock():
            try:
                await do("hold")
                await WAITS[wait](task)
            finally:
                await asyncio.sleep(0)

    run = await started(ff, sim, job)
    await ff.pause_lane("default")
    await run.cancel("unwanted")
    assert await run.state() == "cancelled"
    await run.replay(keep_journal=True)


async def test_the_exit_of_a_task_group_needs_no_worker(ff, sim):
    @ff.handler
    async def job(task: Task):
        async with asyncio.TaskGroup() as outer, anyio.create_task_group() as inner:
            outer.create_task(task.sleep(60))
            inner.start_soon(task.wait_for_signal, "paid")

    run = await started(ff, sim, job)
    await ff.pause_lane("default")
    await run.cancel("unwanted")
    assert await run.state() == "cancelled"


async def test_a_signal_that_arrives_while_the_handler_unwinds_is_read(ff, sim):
    @ff.handler
    async def job(task: Task):
        try:
            return (await task.wait_for_signal("paid")).payload
        finally:
            unwinding.set()
            await sent.wait()

    unwinding, sent = asyncio.Event(), asyncio.Event()
    run = await ff.submit(job)
    await unwinding.wait()
    await run.signal("paid", 7)
    sent.set()
    assert await run.result() == 7


async def test_a_cancellation_that_arrives_while_the_handler_unwinds_runs_the_block(ff, sim, did):
    @ff.handler
    async def job(task: Task):
        try:
            await task.sleep(60)
        finally:
            unwinding.set()
            await sent.wait()
            await task.step("free", did.append, "free")

    unwinding, sent = asyncio.Event(), asyncio.Event()
    run = await ff.submit(job)
    await unwinding.wait()
    await run.cancel("unwanted")
    sent.set()
    assert ((await run.wait()).public_state, did) == ("cancelled", ["free"])


@pytest.mark.parametrize("options", [{"resident": True}, {"stay": 2}])
async def test_a_handler_that_stays_on_its_worker_runs_the_block_once(ff, sim, do, did, options):
    @ff.handler(**options)
    async def job(task: Task):
        try:
            while True:
                await task.sleep(1)
        finally:
            await do("free")

    run = await started(ff, sim, job)
    await sim.advance(3)
    await run.cancel("unwanted")
    assert ((await run.wait()).public_state, did) == ("cancelled", ["free"])


async def test_a_run_that_an_earlier_release_has_begun_ends_at_once(ff, seat, did):
    with earlier_workers():
        async with simulate(ff) as sim:
            await cancelled(ff, sim, seat)
            assert (did, [one.code for one in sim.warnings]) == (["hold"], ["cleanup_skippable"])


async def test_a_run_that_waits_for_a_budget_runs_the_block(ff, sim, do, did):
    @ff.handler(budgets=["tokens"])
    async def job(task: Task):
        try:
            for _ in range(2):
                async with task.reserve(tokens=6):
                    await do("pay")
        finally:
            await do("free")

    await ff.create_budget("tokens", hard={"tokens": 10}, on_hard_limit="pause")
    await cancelled(ff, sim, job)
    assert (did, (await ff.budget("tokens").status()).usage) == (["pay", "free"], {"tokens": 6})


async def test_a_lock_is_held_until_the_block_has_run(ff, sim, do, did):
    @ff.handler(lock="seat")
    async def job(task: Task, name: str):
        await do(f"hold {name}")
        try:
            await task.wait_for_signal("paid")
        finally:
            await do(f"free {name}")

    first, _, third = [await started(ff, sim, job, name) for name in "abc"]
    await third.cancel("unwanted")
    assert await third.state() == "cancelled"
    await first.cancel("unwanted")
    await sim.settle()
    assert did == ["hold a", "free a", "hold b"]


async def test_debug_shows_the_wait_and_runs_no_block(ff, seat, sim, did):
    run = await cancelled(ff, sim, seat)
    assert [(stop.kind, stop.finding) for stop in await debug_both_ways(ff, sim, run)] == [("wait", None)] * 2
    assert did == ["hold", "free", "tell"]


# Kinds of blocks


async def test_blocks_run_from_the_inside_out_and_before_the_compensations(ff, sim, do, did):
    class Room:
        async def __aenter__(self):
            await do("book")

        async def __aexit__(self, *_):
            await do("leave")

    @asynccontextmanager
    async def seat():
        try:
            yield
        finally:
            await do("free")

    @ff.handler
    async def job(task: Task):
        await task.on_rollback("refund", did.append, "refund")
        async with Room(), AsyncExitStack() as stack:
            stack.push_async_callback(do, "callback")
            await stack.enter_async_context(seat())
            try:
                await task.wait_for_signal("paid")
            finally:
                await asyncio.gather(do("a"), do("b"))
                await task.emit("bye")
                await task.map(do, ["c"])

    await cancelled(ff, sim, job)
    assert did == ["book", "a", "b", "c", "free", "callback", "leave", "refund"]


async def test_the_context_managers_of_a_sync_handler_run(ff, sim, do_sync, did):
    @contextmanager
    def seat():
        try:
            yield
        finally:
            do_sync("free")

    @ff.handler
    def job(task: SyncTask):
        task.on_rollback("refund", did.append, "refund")
        with ExitStack() as stack:
            stack.callback(task.gather, lambda: do_sync("callback"))
            stack.enter_context(seat())
            task.sleep(60)

    await cancelled(ff, sim, job)
    assert did == ["free", "callback", "refund"]


async def test_a_clause_for_the_cancellation_runs(ff, sim, do, did):
    @ff.handler
    async def job(task: Task):
        try:
            await task.wait_for_signal("paid")
        except asyncio.CancelledError:
            await do("free")
            raise

    await cancelled(ff, sim, job)
    assert (did, sim.warnings) == (["free"], [])


async def in_task_group(task, *branches):
    async with asyncio.TaskGroup() as group:
        for branch in branches:
            group.create_task(branch)


async def in_background(task, *branches):
    tasks = [asyncio.create_task(branch) for branch in branches]
    await task.wait_for_signal("never")
    return tasks


GROUPS = {
    "asyncio.gather": lambda task, *branches: asyncio.gather(*branches),
    "TaskGroup": in_task_group,
    "create_task": in_background,
    "task.gather": lambda task, *branches: task.gather(*branches),
    "task.race": lambda task, *branches: task.race(*branches),
}


@pytest.mark.parametrize("outer", GROUPS)
@pytest.mark.parametrize("inner", ["TaskGroup", "task.gather"])
async def test_each_branch_runs_its_block(ff, sim, did, outer, inner):
    @step
    async def free(name: str) -> None:
        await asyncio.sleep(0.01)
        did.append(name)

    async def seat(task, name, waiting):
        try:
            await waiting
        finally:
            await free(name)

    @ff.handler
    async def job(task: Task):
        await task.on_rollback("refund", did.append, "refund")
        nested = GROUPS[inner](task, seat(task, "inner", task.wait_for_signal("b")))
        await GROUPS[outer](task, seat(task, "a", task.sleep(7_200)), seat(task, "b", nested))

    await cancelled(ff, sim, job)
    assert [name for name in did if name != "a"] == ["inner", "b", "refund"]
    assert "a" in did[:-1]


async def test_each_thread_of_a_sync_gather_runs_its_block(ff, sim, do_sync, did):
    @ff.handler
    def job(task: SyncTask):
        def seat(name):
            try:
                task.wait_for_signal(name)
            finally:
                do_sync(name)

        task.on_rollback("refund", did.append, "refund")
        task.gather(lambda: seat("a"), lambda: seat("b"))

    await cancelled(ff, sim, job)
    assert (sorted(did[:2]), did[2:]) == (["a", "b"], ["refund"])


async def test_a_block_may_wait_retry_and_run_children(ff, sim, do, did):
    @ff.handler
    async def notify():
        did.append("child")

    def flaky():
        did.append("try")
        return 1 / (did.count("try") - 1)

    @ff.handler
    async def job(task: Task):
        try:
            await task.wait_for_signal("paid")
        finally:
            await do("first")
            await task.sleep(60)
            with suppress(Fatal):
                await task.step("optional", lambda: did.append("optional") or refuse())
            await task.with_options(retries=1, backoff=60).step("free", flaky)
            await task.call(notify)
            await do("last")

    await cancelled(ff, sim, job)
    assert did == ["first", "optional", "try", "try", "child", "last"]


@pytest.mark.parametrize("wait", ["sleep", "backoff"])
async def test_a_block_that_has_begun_is_finished(ff, sim, do, did, wait):
    @ff.handler
    async def job(task: Task):
        try:
            await do("ship")
        finally:
            with suppress(ConnectionError):
                await WAITS[wait](task)
            await asyncio.gather(do("free"))
        await do("too late")

    await cancelled(ff, sim, job)
    assert did == ["ship", "free"]


@pytest.mark.parametrize("caught", [asyncio.CancelledError, BaseException])
async def test_a_loop_that_swallows_cancellations_ends(ff, sim, do, did, caught):
    @ff.handler
    async def job(task: Task):
        await task.on_rollback("refund", did.append, "refund")
        while True:
            with suppress(caught if is_cancelled else ()):
                try:
                    await task.wait_for_signal("paid")
                finally:
                    await do("free")

    is_cancelled = False
    run = await started(ff, sim, job)
    is_cancelled = True
    await run.cancel("unwanted")
    assert ((await run.wait()).public_state, did) == ("cancelled", ["free", "refund"])


async def test_a_block_in_a_step_that_waits_in_a_race_gets_one_warning(ff, sim, do):
    @ff.handler
    async def job(task: Task):
        async def block():
            try:
                await task.sleep(1)
            finally:
                await do("free")

        await task.race(task.step("outer", block), task.sleep(2))

    for _ in range(2):
        await (await ff.submit(job)).result()
    assert [one.code for one in sim.warnings] == ["cleanup_skippable"]


# Failures and crashes


@pytest.mark.parametrize("place", ["handler", "branch", "thread"])
async def test_a_failing_block_fails_the_rollback_and_a_replay_finishes_it(ff, sim, did, place):
    def free():
        did.append("free")
        if not is_mended:
            refuse()

    async def seat(task):
        try:
            await task.wait_for_signal("paid")
        finally:
            await task.step("free", free)

    async def job(task: Task):
        await task.on_rollback("refund", did.append, "refund")
        await (seat(task) if place == "handler" else task.gather(seat(task)))

    def job_in_thread(task: SyncTask):
        task.on_rollback("refund", did.append, "refund")
        try:
            task.wait_for_signal("paid")
        finally:
            task.step("free", free)

    is_mended = False
    run = await started(ff, sim, ff.handler(job_in_thread if place == "thread" else job))
    await run.cancel("unwanted")
    view = await run.wait()
    assert (view.failure_category, did) == ("rollback_failed", ["free", "refund"])
    assert "free'" in view.failure_reason
    is_mended = True
    await run.replay(keep_journal=True)
    assert ((await run.wait()).public_state, did) == ("cancelled", ["free", "refund", "free"])


async def test_a_crash_in_the_block_repeats_only_the_interrupted_step(ff, sim, do, did):
    async def tell():
        did.append("tell")
        if did.count("tell") == 1:
            await sim.crash()

    @ff.handler
    async def job(task: Task):
        try:
            await task.wait_for_signal("paid")
            await do("ship")
        finally:
            await do("free")
            await task.step("tell", tell)

    await cancelled(ff, sim, job)
    assert did == ["free", "tell", "tell"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("handler", ["async", "sync"])
async def test_after_any_crash_an_expired_run_has_run_its_block(ff, do, do_sync, did, handler):
    async def job(task: Task):
        await task.on_rollback("refund", did.append, "refund")
        try:
            await do("hold")
            await task.sleep(7_200)
        finally:
            await do("free")
            await task.sleep(1)
            await do("tell")

    def job_in_thread(task: SyncTask):
        task.on_rollback("refund", did.append, "refund")
        try:
            do_sync("hold")
            task.sleep(7_200)
        finally:
            do_sync("free")
            task.sleep(1)
            do_sync("tell")

    async for crash in crash_at_each_step(
        ff, ff.handler(job if handler == "async" else job_in_thread, deadline=3_600)
    ):
        assert isinstance(crash.result, errors.RunExpired), crash
        assert "rollback" not in str(crash.result), crash
        assert list(dict.fromkeys(did)) == ["hold", "free", "tell", "refund"], crash
        assert len(did) == 4 or (len(did) == 5 and crash.place.startswith("in ")), crash
        did.clear()


async def test_a_run_that_has_never_waited_runs_its_block_after_a_crash(ff, sim, do, did):
    async def charge():
        await ff.pause_lane("default")
        await sim.crash()

    @ff.handler
    async def job(task: Task):
        await do("hold")
        try:
            await task.step("charge", charge)
        finally:
            await do("free")

    run = await started(ff, sim, job)
    await run.cancel("unwanted")
    await ff.resume_lane("default")
    assert ((await run.wait()).public_state, did) == ("cancelled", ["hold", "free"])


@pytest.mark.parametrize("undo", [[], ["refund"]])
@pytest.mark.parametrize("cause", ["step", "handler"])
async def test_a_block_that_a_failure_has_run_is_not_repeated_before_the_retry(
    ff, sim, do, did, *, undo, cause
):
    @ff.handler(retries=1, backoff=7_200)
    async def job(task: Task):
        for name in undo:
            await task.on_rollback(name, did.append, name)
        await do("hold")
        try:
            await task.sleep(1)
            await task.step("charge", fail) if cause == "step" else fail()
            await do("ship")
        finally:
            await do("free")

    run = await started(ff, sim, job)
    await sim.advance(10)
    await run.cancel("unwanted")
    assert ((await run.wait()).public_state, did) == ("cancelled", ["hold", "free", *undo])


# Running handlers


@pytest.fixture(params=["found", "hidden"])
def release(request, do):
    """A function that frees the seat. The search for clean-up steps cannot follow a dictionary."""
    hidden = {"free": do}

    async def release(what):
        await hidden["free"](what)

    return do if request.param == "found" else release


@pytest.mark.parametrize("undo", [[], ["refund"]])
@pytest.mark.parametrize("told_by", ["record", "renewal"])
async def test_a_cancellation_during_a_step_runs_the_block_once(ff, sim, do, release, did, *, undo, told_by):
    async def charge():
        await run.cancel("unwanted")
        if told_by == "renewal":
            await asyncio.Event().wait()

    @ff.handler
    async def job(task: Task):
        for name in undo:
            await task.on_rollback(name, did.append, name)
        await do("hold")
        try:
            await task.step("charge", charge)
            await do("ship")
        finally:
            await release("free")
            await release("tell")

    run = await ff.submit(job, delay=1)
    await sim.advance(1)
    assert ((await run.wait()).public_state, did) == ("cancelled", ["hold", "free", "tell", *undo])
    with pytest.raises(errors.ReplayNotAllowed):
        await run.replay(keep_journal=True)


@pytest.mark.parametrize("rollback", [True, False])
@pytest.mark.parametrize("last", [True, False])
async def test_a_cancellation_during_a_sync_step_runs_the_block(ff, sim, do_sync, did, *, rollback, last):
    @ff.handler
    def job(task: SyncTask):
        do_sync("hold")
        try:
            task.step("charge", lambda: charging.set() or is_cancelled.wait())
            if not last:
                do_sync("ship")
        finally:
            do_sync("free")

    charging, is_cancelled = threading.Event(), threading.Event()
    run = await ff.submit(job)
    await asyncio.to_thread(charging.wait)
    await run.cancel("unwanted", rollback=rollback)
    is_cancelled.set()
    await sim.settle()
    assert (await run.state(), did) == ("cancelled", ["hold", "free"] if rollback else ["hold"])


async def test_a_block_may_wait_after_a_cancellation_in_the_first_step(ff, sim, do, did):
    async def charge():
        await run.cancel("unwanted")
        await asyncio.Future()

    @ff.handler
    async def job(task: Task):
        try:
            await task.step(charge)
        finally:
            await task.sleep(60)
            await do("free")

    run = await ff.submit(job, delay=1)
    assert ((await run.wait()).public_state, did, sim.warnings) == ("cancelled", ["free"], [])


@pytest.mark.parametrize("undo", [[], ["refund"]])
async def test_usage_that_a_block_reports_counts_once(ff, sim, did, undo):
    @ff.handler(budgets=["tokens"])
    async def job(task: Task):
        for name in undo:
            await task.on_rollback(name, did.append, name)
        try:
            await task.step("charge", lambda: run.cancel("unwanted"))
        finally:
            await task.report_usage(tokens=1)

    await ff.create_budget("tokens", hard={"tokens": 10})
    run = await ff.submit(job, delay=1)
    await sim.advance(1)
    assert (await run.state(), (await ff.budget("tokens").status()).usage) == ("cancelled", {"tokens": 1})


async def test_a_thread_that_outlasts_the_grace_runs_its_block(ff, sim, did, caplog):
    @ff.handler
    def job(task: SyncTask):
        try:
            task.step("work", lambda: began.set() or may_end.wait(30))
        finally:
            task.step("free", did.append, "free")

    began, may_end = threading.Event(), threading.Event()
    run = await ff.submit(job)
    await asyncio.to_thread(began.wait, 30)
    await run.cancel()
    await until(lambda: "is stopped" in caplog.text)
    may_end.set()
    assert ((await run.wait()).public_state, did) == ("cancelled", ["free"])
    with pytest.raises(errors.ReplayNotAllowed, match="undone"):
        await run.replay(keep_journal=True)


@pytest.mark.realtime
@pytest.mark.parametrize("limit", ["deadline", "timeout"])
async def test_an_expiry_during_a_step_runs_the_block_once(ff, do, release, did, limit):
    @ff.handler(**{limit: LIMIT_S})
    async def job(task: Task):
        await do("hold")
        try:
            await task.step("charge", lambda: skip_time() or asyncio.Event().wait())
        finally:
            await release("free")

    async with ff, ff.worker():
        view = await (await ff.submit(job)).wait()
        await until(lambda: "free" in did)
    assert (view.public_state, did) == ("expired", ["hold", "free"])


@pytest.mark.parametrize("call", ["directly", "gather"])
async def test_a_cancellation_lets_a_running_step_of_the_block_finish(ff, sim, do, did, call):
    async def free():
        did.append("begun")
        await run.cancel("unwanted")
        await until(lambda: runtime_of(tasks[0]).leased.lease.has_run_ended)
        await asyncio.sleep(3 * grace.GRACE_S)
        did.append("ended")

    @ff.handler
    async def job(task: Task):
        tasks.append(task)
        try:
            await do("work")
        finally:
            await (asyncio.gather(task.step(free)) if call == "gather" else task.step(free))
            await do("tell")
        await do("too late")

    tasks = []
    run = await ff.submit(job, delay=1)
    await sim.advance(1)
    assert ((await run.wait()).public_state, did) == ("cancelled", ["work", "begun", "ended", "tell"])


@pytest.mark.parametrize("has_rollback", [False, True])
@pytest.mark.parametrize("call", ["step", "map"])
async def test_a_running_steps_own_block_runs_whole(ff, sim, do, did, *, call, has_rollback):
    async def rent(item):
        try:
            await do("rent")
            await asyncio.Event().wait()
        finally:
            await do("stop")
            await do("free")

    @ff.handler
    async def job(task: Task):
        if has_rollback:
            await task.on_rollback("refund", int)
        await (task.step(rent, 1) if call == "step" else task.map(rent, [1]))

    run = await ff.submit(job)
    await until(lambda: did)
    await run.cancel("unwanted")
    await sim.settle()
    assert (await run.state(), did) == ("cancelled", ["rent", "stop", "free"])


@also_served
@pytest.mark.parametrize("ending", ["cancelled", "expired"])
async def test_the_block_of_a_running_handler_sees_its_variables(ff, sim, do, did, ending):
    @ff.handler
    async def job(task: Task):
        await task.on_rollback("refund", do, "refund")
        if did:
            return  # The re-run takes another path.
        words = []

        async def generate():
            words.append("half")
            did.append("begun")
            await asyncio.Event().wait()

        try:
            await task.step(generate)
        finally:
            await do(f"save {words}" if words else "apologise")
            await do("free")

    run = await ff.submit(job, deadline=0.3 if ending == "expired" else None)
    await until(lambda: did)
    if ending == "cancelled":
        await run.cancel("unwanted")
    assert ((await run.wait()).public_state, did) == (ending, ["begun", "save ['half']", "free", "refund"])
    assert [one.name for one in await run.steps()].count("do") == 2


async def test_the_rerun_takes_no_other_path_through_a_finished_block(ff, sim, do, did):
    @ff.handler
    async def job(task: Task):
        await do("hold")
        is_first = len(did) == 1
        try:
            await task.step("work", asyncio.Event().wait)
        finally:
            await task.step("save" if is_first else "apologise", did.append, is_first)

    run = await ff.submit(job)
    await until(lambda: did)
    await asyncio.sleep(0.02)
    await run.cancel("unwanted")
    assert ((await run.wait()).public_state, did) == ("cancelled", ["hold", True])
    with pytest.raises(errors.ReplayNotAllowed):
        await run.replay(keep_journal=True)


async def test_the_slower_block_of_a_gather_is_not_started_twice(ff, sim, do, did):
    async def free(item):
        did.append(f"free {item}")
        await asyncio.to_thread(time.sleep, 0.05 * item)

    async def rent(task, item):
        await do("rent")
        try:
            await task.step("work", asyncio.Event().wait)
        finally:
            await task.step(free, item)

    @ff.handler
    async def job(task: Task):
        await asyncio.gather(rent(task, 0), rent(task, 1))

    run = await ff.submit(job)
    await until(lambda: len(did) == 2)
    await asyncio.sleep(0.02)
    await run.cancel("unwanted")
    assert ((await run.wait()).public_state, sorted(did[2:])) == ("cancelled", ["free 0", "free 1"])


@pytest.mark.realtime
@pytest.mark.slow
@pytest.mark.parametrize("slow", ["build", "free"])
async def test_a_rollback_waits_for_a_sync_step_that_outlasts_the_lease(did, slow):
    ff = FlowFabric("memory://")

    @step
    def do(what: str) -> None:
        did.append(what)
        time.sleep(2.5 if what == slow else 0)
        did.append("done")

    @ff.handler
    def job(task: SyncTask):
        do("hold")
        try:
            do("build")
        finally:
            do("free")

    async with ff, ff.worker(lease_ttl_ms=1_000):
        run = await ff.submit(job)
        await until(lambda: slow in did)
        await run.cancel("unwanted")
        assert (await run.wait()).public_state == "cancelled"
    assert did == ["hold", "done", "build", "done", "free", "done"]


async def test_a_cancellation_during_a_step_runs_the_child_of_a_block(ff, sim, did):
    @ff.handler
    async def free():
        did.append("free")

    @ff.handler
    async def job(task: Task):
        await task.step("hold", did.append, "hold")
        try:
            await task.step("work", asyncio.Event().wait)
        finally:
            await task.call(free)

    run = await ff.submit(job)
    await until(lambda: did)
    await asyncio.sleep(0.02)
    await run.cancel("unwanted")
    assert ((await run.wait()).public_state, did) == ("cancelled", ["hold", "free"])


# Re-runs that are slow or take another path


@pytest.fixture(params=["waiting", "in a step"])
def cancel_guarded(request, ff, sim, do):
    """A function that cancels a run inside its block. The rollback's re-run first awaits ``before``."""

    async def cancel_guarded(before, **options):
        @ff.handler(**options)
        async def job(task: Task):
            await task.on_rollback("refund", do, "refund")
            await do("hold")
            if is_inside.is_set():
                await before()
            try:
                is_inside.set()
                if request.param == "waiting":
                    await task.wait_for_signal("paid")
                else:
                    await task.step("work", asyncio.Event().wait)
            finally:
                await task.note(stage="freeing")
                await task.sleep(0)  # It leaves a running handler's block to the re-run.
                await do("free")

        is_inside = asyncio.Event()
        run = await ff.submit(job)
        await is_inside.wait()
        await (sim.settle() if request.param == "waiting" else asyncio.sleep(0.02))
        await run.cancel("unwanted")
        await sim.settle()
        return run

    return cancel_guarded


@pytest.mark.parametrize("obstacle", ["lock", "set-up"])
async def test_the_rollback_waits_for_a_rerun_that_is_slow(cancel_guarded, did, monkeypatch, obstacle):
    async def before():
        if obstacle == "set-up":
            return await asyncio.to_thread(time.sleep, 0.1)
        places = asyncio.Semaphore(0)
        Context().run(asyncio.get_running_loop().call_later, 0.1, places.release)
        return await places.acquire()

    monkeypatch.setattr(rollbacks, "GRACE_S", 0.01)
    monkeypatch.setattr("flowfabric.task.calls.cleanup.PATIENCE_S", 5)
    run = await cancel_guarded(before)
    assert (await run.state(), did) == ("cancelled", ["hold", "free", "refund"])


async def fail_in_rerun():
    fail()


async def test_a_missed_block_holds_the_rollback_back_until_it_is_reached(cancel_guarded, sim, did):
    async def before():
        if is_down:
            fail()

    is_down = True
    run = await cancel_guarded(before)
    assert "finally block" in (await run.explain()).sentence
    assert did == ["hold"]
    is_down = False
    assert ((await run.wait()).public_state, did) == ("cancelled", ["hold", "free", "refund"])


@pytest.mark.parametrize("remedy", ["waive", "not strict", "no rollback"])
async def test_a_run_with_a_missed_block_can_be_ended(cancel_guarded, did, remedy):
    run = await cancel_guarded(fail_in_rerun, strict=remedy != "not strict")
    if remedy == "no rollback":
        await run.cancel("freed by hand", rollback=False)
        assert (await run.state(), did) == ("cancelled", ["hold"])
        return
    if remedy == "waive":
        await run.waive()
    assert ((await run.wait()).failure_category, did) == ("rollback_failed", ["hold", "refund"])


@pytest.mark.parametrize("kind", ["note", "progress", "emit"])
async def test_a_missed_block_that_only_reports_holds_nothing_back(ff, sim, do, did, kind):
    reports = {
        "note": lambda task: task.note(stage="over"),
        "progress": lambda task: task.progress(100),
        "emit": lambda task: task.emit("over"),
    }

    @ff.handler
    async def job(task: Task):
        if did:
            raise Fatal("the order is closed")
        await do("hold")
        try:
            await task.wait_for_signal("paid")
        finally:
            await reports[kind](task)

    run = await started(ff, sim, job)
    await run.cancel("unwanted")
    await sim.settle()
    assert await run.state() == "cancelled"


async def test_a_block_that_a_signal_has_made_needless_is_not_missed(ff, sim, do, did):
    @ff.handler
    async def job(task: Task):
        is_paid = False
        try:
            is_paid = await task.wait_for_signal("paid")
        finally:
            if not is_paid:
                await do("free")
        await do("ship")

    run = await started(ff, sim, job)
    await ff.pause_lane("default")
    await run.signal("paid", 1)
    await run.cancel("unwanted")
    await ff.resume_lane("default")
    await sim.settle()
    assert (await run.state(), did) == ("cancelled", [])


async def test_a_block_that_an_earlier_lease_of_the_rollback_has_run_is_not_missed(ff, sim, do, did):
    async def charge():
        await run.cancel("unwanted")

    @ff.handler
    async def job(task: Task):
        await task.on_rollback("refund", task.sleep, 60)
        try:
            await task.step("charge", charge)
        finally:
            await do("free")
        fail()

    run = await ff.submit(job, delay=1)
    await sim.advance(100)
    assert (await run.state(), did) == ("cancelled", ["free"])


# Other runs


@pytest.mark.parametrize("undo", [[], ["refund"]])
async def test_a_parents_cancellation_runs_the_blocks_of_its_children(ff, seat, sim, do, did, *, undo):
    @ff.handler
    async def parent(task: Task):
        for name in undo:
            await task.on_rollback(name, did.append, name)
        await task.call(seat)

    await cancelled(ff, sim, parent)
    await sim.settle()
    assert sorted(did) == sorted(["hold", "free", "tell", *undo])
    assert await ff.runs(state="cancelled").count() == 2


@pytest.mark.parametrize("cause", ["cancellation", "quorum"])
async def test_a_flow_runs_the_blocks_of_the_members_that_it_cancels(ff, seat, sim, did, cause):
    @ff.handler
    async def other(task: Task):
        await task.sleep(60)

    flow = ff.flow("trip")
    flow.add(
        other, name="last", after=quorum(1, [flow.add(seat, name="seat"), flow.add(other, name="other")])
    )
    run = await ff.submit_flow(flow)
    await sim.settle()
    if cause == "cancellation":
        await run.cancel("unwanted")
    await sim.advance(600)
    assert (await run.member("seat").state(), did) == ("cancelled", ["hold", "free", "tell"])


@pytest.mark.parametrize("next_call", ["step", "sleep", "child", "note"])
async def test_a_cancelled_thread_without_a_block_keeps_its_journal(ff, sim, do_sync, did, next_call):
    is_working = threading.Event()
    calls = {
        "step": lambda task: task.step("pack", int),
        "sleep": lambda task: task.sleep(1),
        "child": lambda task: task.call("pack"),
        "note": lambda task: task.note(packed=True),
    }
    ff.handler(name="pack")(lambda: None)

    @ff.handler
    def job(task: SyncTask):
        do_sync("charge")
        if not is_working.is_set():
            is_working.set()
            block_until(lambda: runtime_of(task).journal.leased.lease.has_run_ended)
        calls[next_call](task)
        do_sync("ship")

    run = await ff.submit(job)
    await until(is_working.is_set)
    await run.cancel()
    await sim.settle()
    await run.replay()
    assert ((await run.wait()).public_state, did) == ("completed", ["charge", "ship"])
