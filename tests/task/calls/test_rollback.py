"""Compensations run before an execution ends without success."""

import asyncio
import contextlib
import contextvars
import threading
import time
from contextlib import suppress
from datetime import timedelta

import pytest

from flowfabric import Fatal, FlowFabric, RunCancelled, RunExpired, RunFailed, SyncTask, Task, errors
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.stores.memory import MemoryStore
from flowfabric.testing import crash_at_each_step, simulate
from tests.support.simulations import everywhere, on
from tests.worker.stage import in_started_thread

HOUR = timedelta(hours=1)


class Agency:
    """Books things, and takes back all but those that are stuck."""

    def __init__(self):
        self.log = []
        self.stuck = set()

    def give_back(self, thing):
        self.log.append(f"-{thing}")
        if thing in self.stuck:
            raise OSError(thing)
        return object()  # could not be recorded

    async def book(self, task, things):
        for thing in things:
            await task.step("book", self.log.append, f"+{thing}")
            await task.on_rollback(f"give {thing} back", self.give_back, thing)

    def __str__(self):
        return " ".join(self.log)


def sold_out():
    raise LookupError("sold out")


@pytest.fixture
def agency():
    return Agency()


@pytest.fixture
def failing(ff, agency):
    @ff.handler(retries=1)
    async def failing(task: Task):
        await agency.book(task, "ab")
        await task.step("last", sold_out)

    return failing


@pytest.fixture
def waiting(ff, agency):
    @ff.handler
    async def waiting(task: Task):
        await agency.book(task, "ab")
        await task.wait_for_signal("go")
        await agency.book(task, "c")

    return waiting


async def started(ff, sim, handler, **options):
    run = await ff.submit(handler, **options)
    await sim.settle()
    return run


async def test_the_last_failure_is_rolled_back_and_stays_the_reason(ff, agency, failing):
    async with simulate(ff):
        view = await (await ff.submit(failing)).wait()
    assert str(agency) == "+a +b -b -a"
    assert (view.public_state, view.failure_reason, view.failure_step) == (
        "failed",
        "LookupError: sold out",
        "last",
    )


async def test_success_undoes_nothing(ff, agency, waiting):
    async with simulate(ff) as sim:
        sim.answers["go"] = None
        await (await ff.submit(waiting)).result()
    assert str(agency) == "+a +b +c"


@pytest.mark.slow
async def test_wherever_the_worker_dies_only_the_step_under_way_is_repeated(ff, agency, failing):
    async for crash in crash_at_each_step(ff, failing):
        assert isinstance(crash.result, RunFailed)
        assert list(dict.fromkeys(agency.log)) == ["+a", "+b", "-b", "-a"], crash.place
        assert len(agency.log) <= 5, crash.place
        agency.log.clear()


async def test_a_deadline_rolls_back_and_does_not_strike_again(ff, agency, waiting):
    async with simulate(ff) as sim:
        with pytest.raises(RunExpired):
            await (await ff.submit(waiting, deadline=sim.now + HOUR)).result()
    assert str(agency) == "+a +b -b -a"


@pytest.mark.slow
async def test_a_cancelled_handler_is_told_where_it_stopped_and_cannot_go_on(ff, agency):
    @ff.handler
    async def handler(task: Task):
        await agency.book(task, "a")
        try:
            await task.sleep(HOUR)
        except asyncio.CancelledError:
            agency.log.append("told")
        with suppress(asyncio.CancelledError):
            await agency.book(task, "b")
        return "done"

    async with simulate(ff) as sim:
        run = await started(ff, sim, handler)
        await sim.deploy(FlowFabric())
        await run.cancel("too dear")
        await sim.advance(2 * HOUR)
        assert (await run.state(), (await run.view()).cancellation_reason) == ("waiting", "too dear")
        assert (
            "--no-rollback"
            in (await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))).would_change_it
        )
        await sim.deploy(ff)
        with pytest.raises(RunCancelled, match="too dear"):
            await run.result()
    assert str(agency) == "+a told -a"


@everywhere
async def test_a_rollback_waits_for_the_step_that_runs_and_undoes_it_too(simulating, ff, agency):
    begun, released = threading.Event(), threading.Event()

    def book_slowly():
        begun.set()
        released.wait(30)
        agency.log.append("+b")

    @ff.handler
    def handler(task: SyncTask):
        task.on_rollback("give a back", agency.give_back, "a")
        task.step("slow", book_slowly)
        task.on_rollback("give b back", agency.give_back, "b")
        task.step("more", agency.log.append, "+c")

    async with simulating(ff) as sim:
        run = await ff.submit(handler)
        settled = asyncio.create_task(sim.settle())
        await asyncio.to_thread(begun.wait, 30)
        await run.cancel()
        assert await run.state() == "active"
        released.set()
        await settled
        assert await run.state() == "cancelled"
    assert str(agency) == "+b -b -a"


@pytest.mark.realtime
@pytest.mark.parametrize("grace_s", [1.0, 0.01], ids=["within the grace", "past the grace"])
async def test_a_rollback_waits_for_a_slow_store_to_register_the_last_compensations(
    ff, agency, monkeypatch, grace_s
):
    commit, runs = MemoryStore.commit, []

    async def slow_commit(store, changes):
        await asyncio.sleep(0.03)
        return await commit(store, changes)

    @ff.handler
    async def handler(task: Task):
        runs.append(task)
        await agency.book(task, "a")
        await task.step("book", agency.log.append, "+bc")
        if len(runs) == 1:
            try:
                await outside(ff.run(task.execution_id).cancel)
            finally:
                monkeypatch.setattr(MemoryStore, "commit", slow_commit)
                await sim.crash()
        await task.on_rollback("give b back", agency.give_back, "b")
        await task.on_rollback("give c back", agency.give_back, "c")

    def outside(call):
        return asyncio.create_task(call(), context=contextvars.Context())

    monkeypatch.setattr("flowfabric.task.calls.rollback.GRACE_S", grace_s)
    async with simulate(ff) as sim:
        assert await (await started(ff, sim, handler)).state() == "cancelled"
    assert str(agency) == "+a +bc -c -b -a"


async def test_a_rollback_begins_although_the_worker_dies_before_it_has_stopped(ff, agency):
    @ff.handler
    async def handler(task: Task):
        async def cancel_and_die():
            try:
                await ff.run(task.execution_id).cancel()
            finally:
                await sim.crash()

        await agency.book(task, "a")
        await task.step("last", cancel_and_die)

    async with simulate(ff) as sim:
        assert await (await started(ff, sim, handler)).state() == "cancelled"
    assert str(agency) == "+a -a"


@pytest.mark.central
@pytest.mark.slow
@on("memory", "http")
async def test_a_compensation_that_fails_for_good_stops_no_other_and_a_replay_goes_on(
    simulating, ff, agency, waiting
):
    agency.stuck = {"b"}
    async with simulating(ff) as sim:
        run = await started(ff, sim, waiting)
        await run.cancel("too dear")
        view = await run.wait()
        assert (view.public_state, view.failure_category) == ("failed", "rollback_failed")
        assert "give b back" in view.failure_reason
        assert agency.log[2:] == [*["-b"] * 11, "-a"]
        agency.stuck = set()
        await run.replay(keep_journal=True)
        with pytest.raises(RunCancelled, match="too dear"):
            await run.result()
    assert agency.log[14:] == ["-b"]


@pytest.mark.slow
async def test_a_run_that_was_rolled_back_is_replayed_only_from_the_beginning(ff, agency, failing):
    async with simulate(ff):
        run = await ff.submit(failing)
        await run.wait()
        with pytest.raises(errors.ReplayNotAllowed):
            await run.replay(keep_journal=True)
        await run.replay()
        await run.wait()
    assert str(agency) == "+a +b -b -a +a +b -b -a"


async def test_an_operator_ends_it_without_a_rollback_and_a_replay_may_go_on(ff, agency, waiting):
    async with simulate(ff) as sim:
        run = await started(ff, sim, waiting)
        await run.cancel(rollback=False)
        assert await run.state() == "cancelled"
        await run.replay(keep_journal=True)
        await run.signal("go")
        await run.result()
    assert str(agency) == "+a +b +c"


async def test_a_rollback_under_way_is_ended_only_by_a_cancellation_without_one(ff, agency, waiting):
    agency.stuck = {"a"}
    async with simulate(ff) as sim:
        run = await started(ff, sim, waiting)
        for _ in range(2):
            await run.cancel()
            await sim.settle()
            assert (
                "Rolling back: 1 of 2"
                in (await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))).sentence
            )
        await run.cancel(rollback=False)
        assert await run.state() == "cancelled"
    assert str(agency) == "+a +b -b -a"


@pytest.mark.slow
@pytest.mark.parametrize("group", ["gather", "asyncio", "race", "caught"])
async def test_branches_are_undone_in_the_reverse_order_of_their_registrations(ff, agency, group):
    async def branch(task, hours, thing):
        await task.sleep(hours * HOUR)
        await agency.book(task, thing)
        await task.wait_for_signal(thing)

    async def last(task):
        await task.sleep(4 * HOUR)
        await task.step("last", int if group == "race" else sold_out)

    @ff.handler
    async def handler(task: Task):
        join = {"asyncio": asyncio.gather, "race": task.race}.get(group, task.gather)
        with suppress(LookupError if group == "caught" else ()):
            await join(last(task), branch(task, 2, "b"), branch(task, 1, "a"), branch(task, 3, "c"))
        await task.sleep(HOUR)
        raise Fatal

    async with simulate(ff):
        await (await ff.submit(handler)).wait()
    assert str(agency) == "+a +b +c -c -b -a"


async def test_a_step_that_ends_just_as_another_branch_fails_is_undone(ff, agency):
    @ff.handler
    async def handler(task: Task):
        await task.gather(agency.book(task, "ab"), task.step("last", sold_out))

    async with simulate(ff):
        await (await ff.submit(handler)).wait()
    assert str(agency) == "+a -a"


@pytest.mark.parametrize("source", ["step", "group", "child"])
async def test_a_compensation_registered_while_the_last_failure_is_handled_is_found_again(ff, agency, source):
    child = ff.handler(sold_out)

    @ff.handler
    async def handler(task: Task):
        try:
            work = task.call(child) if source == "child" else task.step("last", sold_out)
            await (task.gather(work) if source == "group" else work)
        except LookupError, RunFailed:
            await agency.book(task, "a")
            raise

    async with simulate(ff):
        await (await ff.submit(handler)).wait()
    assert str(agency) == "+a -a"


async def test_a_child_rolls_back_when_its_parent_is_cancelled(ff, agency, waiting):
    @ff.handler
    async def parent(task: Task):
        await agency.book(task, "p")
        await task.call(waiting)

    async with simulate(ff) as sim:
        await (await started(ff, sim, parent)).cancel()
        await sim.settle()
        assert await ff.runs(state="cancelled").count() == 2
    assert sorted(agency.log[3:]) == ["-a", "-b", "-p"]


async def test_a_member_of_a_cancelled_flow_rolls_back(ff, agency, waiting):
    async with simulate(ff) as sim:
        flow = ff.flow("trip")
        flow.add(waiting)
        run = await ff.submit_flow(flow)
        await sim.settle()
        await run.cancel()
        await sim.settle()
    assert str(agency) == "+a +b -b -a"


async def test_a_budget_that_is_used_up_does_not_keep_a_rollback_from_running(ff, agency):
    @ff.handler
    async def handler(task: Task):
        await agency.book(task, "a")
        await task.report_usage("team", cents=2)

    async with simulate(ff):
        await ff.create_budget("team", hard={"cents": 1})
        await (await ff.submit(handler, budgets=["team"])).wait()
    assert str(agency) == "+a -a"


async def test_a_compensation_that_the_code_does_not_register_any_more_is_reported(ff, agency, waiting):
    changed = FlowFabric(strict=False)

    @changed.handler(name="waiting")
    async def shorter(task: Task):
        await agency.book(task, "a")

    async with simulate(ff) as sim:
        run = await started(ff, sim, waiting)
        await sim.deploy(changed)
        await run.cancel()
        with pytest.raises(RunFailed, match="give b back"):
            await run.result()
    assert str(agency) == "+a +b -a"


async def test_a_registration_inside_of_a_step_is_refused(ff):
    @ff.handler
    async def handler(task: Task):
        await task.step("outer", task.on_rollback, "inner", int)

    async with simulate(ff):
        with pytest.raises(RunFailed, match="outside of steps"):
            await (await ff.submit(handler)).result()


async def test_a_plain_handler_is_rolled_back(ff, agency):
    @ff.handler
    def handler(task: SyncTask):
        task.on_rollback("a", agency.give_back, "a")
        task.gather(lambda: task.on_rollback("b", agency.give_back, "b"), lambda: task.wait_for_signal("go"))

    async with simulate(ff) as sim:
        run = await started(ff, sim, handler)
        await run.cancel()
        with pytest.raises(RunCancelled):
            await run.result()
    assert str(agency) == "-b -a"


@pytest.mark.slow
@pytest.mark.parametrize("cut_off_by", ["race", "asyncio.timeout", "timeout option"])
@pytest.mark.parametrize("waits", [False, True])
async def test_a_rollback_waits_for_the_thread_of_a_step_that_was_cut_off(ff, sim, cut_off_by, waits):
    seen, begun = [], threading.Event()

    def book():
        begun.set()
        time.sleep(0.15)
        seen.append("booked")

    @ff.handler
    async def trip(task: Task):
        await task.on_rollback("cancel", seen.append, "cancelled")
        with contextlib.suppress(TimeoutError):
            if cut_off_by == "race":
                await task.race(*(task.step("call", asyncio.to_thread, one) for one in (book, begun.wait)))
            elif cut_off_by == "asyncio.timeout":
                await asyncio.wait_for(task.step("call", in_started_thread, book), 0.05)
            else:
                await task.with_options(timeout=0.05).step("call", book)
        if waits:
            await task.sleep(1)
        raise LookupError

    await (await ff.submit(trip)).wait()
    assert seen == ["booked", "cancelled"]


@pytest.mark.parametrize(
    ("options", "calls"), [({"retries": 0}, 1), ({"retries": 2}, 3), ({"timeout": 5}, 11)]
)
async def test_a_compensation_has_the_retries_that_it_was_given(ff, sim, did, options, calls):
    async def refund():
        did.append("refund")
        raise ConnectionError

    @ff.handler
    async def order(task: Task):
        await task.with_options(**options).on_rollback("refund", refund)
        raise RuntimeError

    await (await ff.submit(order)).wait()
    assert len(did) == calls


@pytest.mark.parametrize("is_before_try", [False, True])
async def test_a_compensation_that_only_an_earlier_attempt_reaches_runs(ff, agency, is_before_try):
    @ff.handler(retries=1)
    async def order(task: Task):
        if is_before_try:
            await task.on_rollback("release", agency.give_back, "hold")
        try:
            await task.step("charge", lambda: agency.log[0])
        except IndexError:
            await task.step("hold", agency.log.append, "+hold")
            if not is_before_try:
                await task.on_rollback("release", agency.give_back, "hold")
            raise
        await task.step("ship", sold_out)

    async with simulate(ff):
        view = await (await ff.submit(order)).wait()
    assert str(agency) == "+hold -hold"
    assert view.failure_category != "rollback_failed"


async def test_a_compensation_sees_later_changes_to_its_arguments(ff, agency):
    @ff.handler
    async def order(task: Task):
        created = []
        await task.on_rollback("all", agency.log.extend, created)
        for thing in "ab":
            created.append(await task.step("create", str, thing))
            await task.on_rollback("so far", agency.log.extend, list(created))
        await task.step("ship", sold_out)

    async with simulate(ff):
        await (await ff.submit(order)).wait()
    assert str(agency) == "a b a a b"
