"""A long run's handler stays in memory while it waits, and behaves as if it had been re-run."""

import asyncio
import contextvars
import gc
import weakref
from contextlib import nullcontext, suppress

import pytest

from flowfabric import Depends, FlowFabric, SignalTimeout, Task, errors
from flowfabric.contracts.branches import SuspendBranchesArgs
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from tests.support.caches import EVERY_RUN
from tests.support.polling import until
from tests.support.simulations import on_each_store

HOUR = 3_600


def cache_of(sim):
    return sim._worker.worker._runner.cache


async def say(sim, run, *words):
    for word in words:
        await sim.settle()
        await run.signal("say", word)
    await sim.settle()


def chat_on(ff, starts, **options):
    @ff.handler(**options)
    async def chat(task: Task) -> list[str]:
        starts.append(task.execution_id)
        heard = []
        while (word := (await task.wait_for_signal("say")).payload) != "bye":
            heard.append(await task.step("reply", str.upper, word))
        return heard

    return chat


@pytest.mark.slow
@on_each_store
async def test_a_resident_handler_starts_once_across_every_kind_of_wait(simulating):
    ff, starts, tries = FlowFabric(), [], []
    user = contextvars.ContextVar("user")

    @ff.handler
    async def child(task: Task) -> str:
        await task.sleep(60)
        return "child"

    def flaky():
        tries.append(None)
        if len(tries) < 3:
            raise ConnectionError
        return "step"

    @ff.handler
    async def parent(task: Task) -> list:
        starts.append(None)
        user.set("ada")
        seen = [(await task.wait_for_signal("say")).payload]
        await task.sleep(HOUR)
        try:
            await task.wait_for_signal("never", timeout=HOUR)
        except SignalTimeout:
            seen.append("timeout")
        seen += await task.gather(task.call(child), task.with_options(retries=2).step("flaky", flaky))
        seen.append(await (await ff.submit(child)).result())
        reminders = []
        decision = await task.wait_for_approval(of=["bob"], notify=reminders.append, remind_every=10 * HOUR)
        await task.emit("frame", "text")
        await task.progress(50)
        return [*seen, decision.approved, len(reminders), user.get()]

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(parent)
        await say(sim, run, "hello")
        await sim.advance(15 * HOUR)
        assert sim._worker.worker.leases == []
        assert not sim._worker.worker.is_busy
        await run.approve("approval", by="bob")
        assert await run.result() == ["hello", "timeout", "child", "step", "child", True, 2, "ada"]
        assert (len(starts), cache_of(sim)._size) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({}, 7),
        ({"journal_cache_mb": 1}, 7),
        ({"journal_cache_mb": 1, "journal_cache_min_entries": 6}, 4),
        ({**EVERY_RUN, "resident_runs": 0}, 7),
    ],
)
async def test_only_long_runs_stay_and_simulations_keep_no_short_one_by_default(simulating, options, count):
    ff, starts = FlowFabric(), []
    chat = chat_on(ff, starts)
    async with simulating(ff, **options) as sim:
        run = await ff.submit(chat)
        await say(sim, run, *"abcde", "bye")
        assert (await run.result(), len(starts)) == ([*"ABCDE"], count)


async def in_with(task, did):
    with nullcontext():
        await task.wait_for_signal("say")


async def in_finally(task, did):
    try:
        await task.wait_for_signal("say")
    finally:
        did.append("closed")


async def in_a_branch(task, did):
    await asyncio.gather(task.sleep(1), in_finally(task, did))


async def in_a_step(task, did):
    async def ask():
        await task.wait_for_signal("say")

    await task.step("ask", ask)


async def in_a_reservation(task, did):
    async with task.reserve(tokens=1):
        await task.wait_for_signal("say")


async def beside_a_background_task(task, did):
    background = asyncio.create_task(asyncio.sleep(HOUR))
    did.append(background.cancel)
    await task.wait_for_signal("say")


async def beside_a_timer(task, did):
    async def set_timer():
        did.append(asyncio.get_running_loop().call_later(HOUR, int).cancel)

    await asyncio.create_task(set_timer())
    await task.wait_for_signal("say")


def after_reading(name):
    async def code(task, did):
        getattr(task, name)
        await task.wait_for_signal("say")

    return code


HOLDING = [in_with, in_finally, in_a_branch]
NEVER_KEPT = [in_a_step, in_a_reservation, beside_a_background_task, beside_a_timer]
NEVER_KEPT += map(after_reading, ["resumed", "fence", "notes"])


@pytest.mark.central
@pytest.mark.parametrize(
    ("code", "resident", "is_kept"),
    [(code, resident, bool(resident)) for code in HOLDING for resident in (None, True)]
    + [(code, True, False) for code in NEVER_KEPT]
    + [(after_reading("attempt"), resident, resident is None) for resident in (None, False)],
)
async def test_a_handler_that_holds_a_resource_stays_only_if_it_opts_in(simulating, code, resident, is_kept):
    ff, starts, did = FlowFabric(), [], []

    @ff.handler(resident=resident, limits={"tokens": 10})
    async def handler(task: Task) -> None:
        starts.append(None)
        await code(task, did)

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(handler)
        await sim.settle()
        assert bool(cache_of(sim)._residents) is is_kept
        assert ("closed" in did) is (code in (in_finally, in_a_branch) and not is_kept)
        await run.signal("say")
        await run.result()
        assert (len(starts) == 1) is is_kept
    for cancel in filter(callable, did):
        cancel()


@pytest.mark.parametrize(
    ("scope", "resident", "is_kept"), [("run", None, False), ("run", True, True), ("worker", None, True)]
)
async def test_a_dependency_of_the_run_is_closed_at_a_wait_or_at_eviction(
    simulating, scope, resident, is_kept
):
    ff, did = FlowFabric(), []

    async def connect():
        yield
        await asyncio.sleep(0)
        did.append("closed")

    @ff.handler(resident=resident)
    async def handler(task: Task, connection: None = Depends(connect, scope=scope)) -> None:
        await task.wait_for_signal("say")

    async with simulating(ff, **EVERY_RUN) as sim:
        await ff.submit(handler)
        await sim.settle()
        assert (bool(cache_of(sim)._residents), did) == (is_kept, [] if is_kept else ["closed"])
    assert did == ["closed"]


async def test_an_evicted_handler_can_write_nothing(simulating, caplog):
    ff, refused = FlowFabric(), []

    @ff.handler(resident=True)
    async def stubborn(task: Task) -> str:
        try:
            return (await task.wait_for_signal("say")).payload
        except BaseException:  # noqa: BLE001
            for call in (task.step("late", int), task.emit("late"), task.note(late=1), ff.submit("stubborn")):
                with pytest.raises(LeaseLostInterrupt):
                    await call
                refused.append(None)
            return "evicted"

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(stubborn)
        await sim.settle()
        cache_of(sim).discard(run.execution_id)
        await until(lambda: "kept running after its lease" in caplog.text)
        assert (len(refused), await sim.waits(run), await run.notes()) == (4, ["say"], {})
        await run.signal("say", "answered")
        assert await run.result() == "answered"


async def test_eviction_frees_the_handlers_variables_without_the_garbage_collector(simulating):
    ff, references = FlowFabric(), []

    @ff.handler
    async def handler(task: Task) -> None:
        history = {"a large value"}
        references.append(weakref.ref(history))
        await task.wait_for_signal("say")

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(handler)
        await sim.settle()
        gc.disable()
        try:
            cache_of(sim).discard(run.execution_id)
            await sim.settle()
            assert references[0]() is None
        finally:
            gc.enable()


@pytest.mark.slow
async def test_the_oldest_resident_makes_room_and_its_journal_stays(simulating):
    ff, starts = FlowFabric(), []
    chat = chat_on(ff, starts)
    async with simulating(ff, **EVERY_RUN, resident_runs=2) as sim:
        runs = []
        for _ in range(3):
            runs.append(await ff.submit(chat))
            await say(sim, runs[-1], "a")
        assert (len(cache_of(sim)._residents), len(cache_of(sim)._journals)) == (2, 3)
        for run in reversed(runs):
            await say(sim, run, "bye")
            assert await run.result() == ["A"]
        assert [starts.count(run.execution_id) for run in runs] == [2, 1, 1]


async def test_an_idle_resident_is_evicted(simulating):
    ff, starts = FlowFabric(), []
    chat = chat_on(ff, starts)
    async with simulating(ff, **EVERY_RUN, resident_idle_s=0.001) as sim:
        run = await ff.submit(chat)
        await sim.settle()
        await until(lambda: not cache_of(sim)._residents)
        await say(sim, run, "bye")
        assert (await run.result(), len(starts)) == ([], 2)


@pytest.mark.slow
async def test_residents_and_journals_stay_within_the_bytes_of_the_cache(simulating):
    ff, starts = FlowFabric(), []
    chat, word = chat_on(ff, starts), "w" * 50_000
    async with simulating(ff, journal_cache_mb=1, journal_cache_min_entries=0) as sim:
        runs = [await ff.submit(chat) for _ in range(3)]
        for _ in range(8):
            for run in runs:
                await say(sim, run, word)
                assert cache_of(sim)._size <= 1 << 20
                assert cache_of(sim)._residents.keys() <= cache_of(sim)._journals.keys()
        assert cache_of(sim)._size == 0, "each journal has outgrown the cache"
        await say(sim, runs[0], "bye")
        assert await runs[0].result() == [word.upper()] * 8


@pytest.mark.parametrize("cache", [{}, EVERY_RUN], ids=["re-run", "resident"])
@pytest.mark.parametrize(("minutes", "winner"), [(30, "signal"), (90, "timer")])
@pytest.mark.parametrize("timer", ["task.sleep", "asyncio.timeout"])
async def test_events_that_a_late_worker_has_missed_arrive_in_order(
    simulating, cache, minutes, winner, timer
):
    ff, starts = FlowFabric(), []

    async def second_signal(task):
        await task.wait_for_signal("say")
        await task.wait_for_signal("say")
        return "signal"

    @ff.handler(resident=True)
    async def handler(task: Task) -> str:
        starts.append(None)
        if timer == "task.sleep":
            return await task.race(task.sleep(HOUR), second_signal(task)) or "timer"
        with suppress(TimeoutError):
            async with asyncio.timeout(HOUR):
                return await second_signal(task)
        return "timer"

    async with simulating(ff, **cache) as sim:
        run = await ff.submit(handler)
        await sim.settle()
        await ff.pause_lane("default")
        await run.signal("say")
        await sim.advance(minutes * 60)
        await run.signal("say")
        await sim.advance(2 * HOUR)
        await ff.resume_lane("default")
        assert (await run.result(), len(starts)) == (winner, 1 if cache else 2)


async def test_the_timers_of_a_paused_handler_stand_still(simulating):
    ff, starts = FlowFabric(), []

    @ff.handler
    async def handler(task: Task) -> str:
        starts.append(None)
        waiting = asyncio.create_task(task.wait_for_signal("say"))
        done, _ = await asyncio.wait([waiting], timeout=HOUR)
        return "signal" if done else "timer"

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(handler)
        await sim.settle()
        [(resident, _)] = cache_of(sim)._residents.values()
        assert [timer.handle.cancelled() for timer in resident._paused._gate.timers.pending.values()] == [
            True
        ]
        await sim.advance(HOUR - 60)
        await run.signal("say")
        assert (await run.result(), len(starts)) == ("signal", 1)


async def test_a_handler_whose_code_ran_while_it_was_paused_is_re_run(simulating):
    ff, starts, event = FlowFabric(), [], asyncio.Event()

    @ff.handler(resident=True)
    async def handler(task: Task) -> None:
        starts.append(asyncio.create_task(event.wait()))
        await task.wait_for_signal("say")

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(handler)
        await sim.settle()
        assert cache_of(sim)._residents
        event.set()
        await say(sim, run, "a")
        assert (await run.result(), len(starts)) == (None, 2)


async def test_a_resident_handler_fails_retries_and_rolls_back_under_its_latest_lease(simulating):
    ff, attempts, did = FlowFabric(), [], []

    def charge():
        raise ConnectionError

    @ff.handler(retries=1)
    async def handler(task: Task) -> None:
        attempts.append(task.attempt)
        await task.wait_for_signal("say")
        await task.on_rollback("undo", did.append, "undone")
        await task.wait_for_signal("say")
        await task.step("charge", charge)

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(handler)
        await say(sim, run, "a", "b")
        view = await run.wait()
        assert (view.public_state, view.failure_reason) == ("failed", "ConnectionError")
        assert (attempts[:2], did) == ([0, 1], ["undone"])


async def test_a_resident_handler_is_stopped_when_its_execution_is_cancelled(simulating):
    ff, did = FlowFabric(), []

    async def work():
        did.append("working")
        try:
            await asyncio.Event().wait()
        finally:
            did.append("stopped")

    @ff.handler
    async def handler(task: Task) -> None:
        await task.wait_for_signal("say")
        await task.step("work", work)

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(handler)
        await sim.settle()
        await run.signal("say")
        await until(lambda: did)
        await run.cancel()
        await sim.settle()
        assert (did, sim._worker.worker.leases) == (["working", "stopped"], [])


@pytest.mark.slow
@pytest.mark.parametrize("keep_journal", [True, False])
async def test_a_replay_does_not_continue_the_cancelled_handler(simulating, keep_journal):
    ff, starts = FlowFabric(), []
    chat = chat_on(ff, starts)
    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(chat)
        await say(sim, run, "a")
        await run.cancel()
        await run.replay(keep_journal=keep_journal)
        await say(sim, run, "b", "bye")
        assert (await run.result(), len(starts)) == (["A", "B"] if keep_journal else ["B"], 2)


async def test_a_renewal_that_is_refused_because_of_the_suspension_stops_nothing(simulating):
    ff, starts = FlowFabric(), []
    chat = chat_on(ff, starts)
    async with simulating(ff, **EVERY_RUN) as sim:

        def refuse_renewal(command, is_done):
            if isinstance(command, SuspendBranchesArgs) and is_done:
                sim._worker.worker.leases[-1].refuse_renewal(errors.ExecutionNotActive())

        sim._activity.on_worker_command = refuse_renewal
        run = await ff.submit(chat)
        await say(sim, run, "a", "bye")
        assert (await run.result(), len(starts)) == (["A"], 1)
