"""A cancellation or the run's deadline waits for a shielded step."""

import asyncio
import threading

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import sessionmaker

from flowfabric import SyncTask, Task
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.integrations.sqlalchemy import once, step_table
from flowfabric.task.leases.engine import LeasedEngine
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.polling import until
from tests.support.simulations import also_served


class Airline:
    """It books at once, and answers for the seat "slow" only when told to."""

    def __init__(self):
        self.log, self.asked, self.answer = [], asyncio.Event(), asyncio.Event()

    async def reserve(self, seat, then=None) -> str:
        self.log.append(f"+{seat}")
        if seat == "slow":
            self.asked.set()
            await self.answer.wait()
        if then is not None:
            await then()
        return seat

    async def book(self, task, seat, then=None, **options):
        made = await task.with_options(shield=True, **options).step(seat, self.reserve, seat, then)
        await task.on_rollback(f"free {seat}", self.log.append, f"-{made}")

    async def cancel(self, run, meanwhile=lambda: asyncio.sleep(0)):
        await self.asked.wait()
        await run.cancel()
        await meanwhile()
        self.answer.set()
        await run.wait()
        assert await run.state() == "cancelled"
        return " ".join(self.log)


@pytest.fixture
def airline():
    return Airline()


@also_served
async def test_a_cancellation_waits_for_the_first_step_and_undoes_it(ff, sim, airline):
    @ff.handler(strict=True)
    async def trip(task: Task) -> None:
        await airline.book(task, "slow")
        await airline.book(task, "never")

    async def explain():
        explained = await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
        assert "waits for the shielded step 'slow'" in explained.sentence

    run = await ff.submit(trip)
    assert await airline.cancel(run, explain) == "+slow -slow"
    assert sim.warnings == []


async def test_a_renewal_during_the_start_of_a_step_keeps_its_name(ff, sim, airline, monkeypatch):
    @ff.handler
    async def trip(task: Task) -> None:
        await airline.book(task, "slow")

    async def renew_before_reply(leased, command, execute=LeasedEngine.execute, **options):
        reply = await execute(leased, command, **options)
        if getattr(command, "starts_shielded_step", None):
            await execute(leased, leased.lease.renewal())
        return reply

    async def explain():
        assert "waits for the shielded step 'slow'" in (await run.explain()).sentence

    monkeypatch.setattr(LeasedEngine, "execute", renew_before_reply)
    run = await ff.submit(trip)
    assert await airline.cancel(run, explain) == "+slow -slow"


@also_served
async def test_a_child_rolls_back_before_its_parent(ff, sim, airline):
    @ff.handler
    def leg(task: SyncTask) -> None:
        task.with_options(shield=True).step("slow", airline.reserve, "slow")
        task.on_rollback("free", airline.log.append, "-slow")
        task.wait_for_signal("paid")

    @ff.handler
    async def trip(task: Task) -> None:
        await airline.book(task, "a")
        await task.call(leg)

    assert await airline.cancel(await ff.submit(trip), lambda: asyncio.sleep(0.03)) == "+a +slow -slow -a"


CALLS = {
    "step": lambda task: task.step("other", int),
    "shielded step": lambda task: task.with_options(shield=True).step("other", int),
    "note": lambda task: task.note(half=True),
    "tags": lambda task: task.set_tags({"shop.half": "yes"}),
    "progress": lambda task: task.progress(50),
    "emit": lambda task: task.emit("half"),
    "detached child": lambda task: task.submit("unknown", detach=True),
    "usage": lambda task: task.report_usage(tokens=1),
}
WAITS = {
    "sleep": lambda task: task.sleep(600),
    "signal": lambda task: task.wait_for_signal("never"),
    "approval": lambda task: task.wait_for_approval(),
    "child": lambda task: task.call("unknown"),
}


@pytest.mark.parametrize("name", CALLS | WAITS)
async def test_the_step_may_make_calls_but_its_waits_are_not_waited_for(ff, sim, airline, name):
    @ff.handler
    async def trip(task: Task) -> None:
        async def twice():
            for _ in range(2):
                await (CALLS | WAITS)[name](task)

        await airline.book(task, "slow", twice)

    assert await airline.cancel(await ff.submit(trip)) == ("+slow -slow" if name in CALLS else "+slow")


@pytest.mark.parametrize("name", ["step", "shielded step", *WAITS])
async def test_a_sibling_that_meets_the_cancellation_does_not_interrupt_the_step(ff, sim, airline, name):
    cancelled = asyncio.Event()

    @ff.handler(strict=True)
    async def trip(task: Task) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(airline.book(task, "slow"))
            await cancelled.wait()
            await (CALLS | WAITS)[name](task)
            await task.step("never", airline.log.append, "never")

    async def let_sibling_go_on():
        cancelled.set()
        await asyncio.sleep(0.03)

    assert await airline.cancel(await ff.submit(trip), let_sibling_go_on) == "+slow -slow"


async def test_no_further_try_starts(ff, sim, airline):
    @ff.handler
    async def trip(task: Task) -> None:
        await airline.book(task, "slow", lambda: 1 / 0, retries=5, backoff=0)

    assert await airline.cancel(await ff.submit(trip)) == "+slow"


async def test_the_shield_is_back_after_a_wait_in_the_step(ff, sim, airline):
    @ff.handler
    async def trip(task: Task) -> None:
        async def confirm():
            await task.wait_for_signal("go")
            await airline.reserve("slow")
            await task.step("first", int)
            await task.step("second", int)

        await airline.book(task, "a", confirm)

    run = await ff.submit(trip)
    await run.signal("go")
    assert (await airline.cancel(run)).endswith("+slow -a")


async def test_a_cancellation_without_rollback_does_not_wait(ff, sim, airline):
    @ff.handler
    async def trip(task: Task) -> None:
        await airline.book(task, "slow")

    run = await ff.submit(trip)
    await airline.asked.wait()
    await run.cancel(rollback=False)
    assert await run.state() == "cancelled"


async def test_a_replay_keeps_the_journal_if_nothing_was_undone(ff, sim, airline):
    @ff.handler
    async def trip(task: Task) -> str:
        return await task.with_options(shield=True).step("slow", airline.reserve, "slow")

    await airline.cancel(run := await ff.submit(trip))
    await run.replay(keep_journal=True)
    assert (await run.result(), airline.log) == ("slow", ["+slow"])


@pytest.mark.realtime
async def test_the_deadline_waits_for_longer_than_a_lease(ff, airline):
    @ff.handler(deadline=LIMIT_S)
    async def trip(task: Task) -> None:
        await airline.book(task, "slow")

    async def is_waited_for():
        return "waits for the shielded step" in (await run.explain()).sentence

    async with ff, ff.worker(lease_ttl_ms=3_000 * LIMIT_S) as worker:
        run = await ff.submit(trip)
        await until(lambda: airline.log)
        [lease] = worker.leases
        for _ in range(5):
            renewed_at = lease.asked_at
            skip_time()
            await until(lambda before=renewed_at: lease.asked_at > before)
            await until(is_waited_for)
        airline.answer.set()
        await run.wait()
        assert (await run.state(), airline.log) == ("expired", ["+slow", "-slow"])


@pytest.fixture
def _no_background_renewal(monkeypatch):
    """A renewal that finds the run cancelled would stop an unshielded step before it can succeed."""
    monkeypatch.setattr("flowfabric.testing.simulation.runner.CHORES_S", 3_600)


@pytest.mark.usefixtures("_no_background_renewal")  # It must precede `sim`, which starts the renewals.
async def has_ended(run):
    return await run.state() == "cancelled"


async def test_a_step_without_a_shield_that_succeeds_too_late_is_named(ff, sim):
    has_begun, may_end = threading.Event(), threading.Event()

    @ff.handler
    def trip(task: SyncTask) -> None:
        task.step("book", lambda: has_begun.set() or may_end.wait(30))

    run = await ff.submit(trip)
    await until(has_begun.is_set)
    await run.cancel()
    await until(lambda: has_ended(run))
    may_end.set()
    [warning] = await until(lambda: sim.warnings)
    assert (warning.code, "'book'" in warning.message, "shield" in warning.message) == (
        "step_after_end",
        True,
        True,
    )


@pytest.mark.parametrize("handler", ["blocking", "to_thread", "with_timeout"])
async def test_so_is_one_whose_thread_outlasts_the_handler(ff, sim, caplog, handler):
    asked, answer = threading.Event(), threading.Event()

    def book() -> None:
        asked.set()
        answer.wait(30)

    @ff.handler
    def blocking(task: SyncTask) -> None:
        task.step("book", book)

    @ff.handler
    async def to_thread(task: Task) -> None:
        await task.step("book", asyncio.to_thread, book)

    @ff.handler
    async def with_timeout(task: Task) -> None:
        await task.with_options(timeout=600).step("book", book)

    run = await ff.submit(handler)
    await until(asked.is_set)
    await run.cancel()
    while "is stopped" not in caplog.text:
        await asyncio.sleep(0)
    answer.set()
    assert [one.code for one in await until(lambda: sim.warnings)] == ["step_after_end"]


@pytest.mark.realtime
async def test_a_sleep_that_ends_during_the_step_does_not_stall_the_rollback(ff, airline):
    @ff.handler
    async def trip(task: Task) -> None:
        await task.gather(airline.book(task, "slow"), task.sleep(0.3))

    async with ff, ff.worker(), asyncio.timeout(20):
        assert await airline.cancel(await ff.submit(trip), lambda: asyncio.sleep(0.6)) == "+slow -slow"


@pytest.mark.slow
@pytest.mark.parametrize("lock", [asyncio.Lock, asyncio.Semaphore])
async def test_a_step_that_needs_a_stopped_branchs_lock_is_not_waited_for(ff, sim, airline, lock):
    @ff.handler
    async def trip(task: Task) -> None:
        turn = lock()

        async def hold():
            async with turn:
                await airline.book(task, "slow")
                await airline.book(task, "never")

        await task.gather(hold(), task.with_options(shield=True).step("queue", turn.acquire))

    assert await airline.cancel(await ff.submit(trip)) == "+slow -slow"


@pytest.mark.parametrize(("group", "effects"), [("race", "+a +slow -a"), ("gather", "+a +slow")])
@pytest.mark.realtime
async def test_a_wait_in_the_step_keeps_the_shield_only_while_another_branch_works(
    ff, airline, group, effects
):
    @ff.handler
    async def trip(task: Task) -> None:
        def both():
            return getattr(task, group)(
                task.step("inner", airline.reserve, "slow"), task.wait_for_signal("stop")
            )

        await airline.book(task, "a", both)

    async with ff, ff.worker(), asyncio.timeout(20):
        assert await airline.cancel(await ff.submit(trip), lambda: asyncio.sleep(0.3)) == effects


@pytest.mark.realtime
async def test_the_handlers_timeout_still_applies_after_the_deadline(ff, airline):
    @ff.handler(deadline=0.5, timeout=1)
    async def trip(task: Task) -> None:
        await airline.book(task, "slow")

    async with ff, ff.worker(), asyncio.timeout(20):
        run = await ff.submit(trip)
        await run.wait()
        assert await run.state() == "expired"


@pytest.mark.realtime
async def test_a_sync_step_whose_branches_all_wait_is_not_waited_for(ff, airline):
    @ff.handler
    def trip(task: SyncTask) -> None:
        def both():
            task.gather(
                lambda: task.step("inner", airline.reserve, "slow"), lambda: task.wait_for_signal("stop")
            )

        task.with_options(shield=True).step("both", both)

    async with ff, ff.worker(), asyncio.timeout(20):
        assert await airline.cancel(await ff.submit(trip), lambda: asyncio.sleep(0.3)) == "+slow"


async def test_a_shielded_database_step_commits_after_the_cancellation_and_is_undone(
    ff, sim, airline, tmp_path
):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=NullPool)
    step_table.create(engine)

    @ff.handler
    async def trip(task: Task) -> None:
        insert = once(task, sessionmaker(engine), lambda _: airline.log.append("+row"))
        await airline.book(task, "slow", lambda: task.step("insert", asyncio.to_thread, insert))

    assert await airline.cancel(await ff.submit(trip)) == "+slow +row -slow"
