"""The option ``stay``: a run spends a short sleep on its worker, and otherwise behaves as without it."""

import asyncio
import time
from contextlib import suppress
from datetime import timedelta

import pytest

from flowfabric import Every, FlowFabric, RunCancelled, SyncTask, Task
from flowfabric.contracts.blocking import PauseExecutionArgs
from flowfabric.errors import InvalidInput
from tests.engine.fleet import Fleet
from tests.support.polling import PATIENCE_S, until
from tests.support.simulations import START, exact_instants, on, on_each_store

SECOND = timedelta(seconds=1)


def poller(ff, did, *, is_async=True, **options):
    """Register a loop of a step and a sleep. ``did`` gets the rounds, and "top" for each call."""

    async def in_loop(task: Task, pauses: list[float]) -> int:
        did.append("top")
        for number, pause in enumerate(pauses):
            await task.step("check", did.append, number)
            await task.sleep(pause)
        return task.attempt + 1

    def in_thread(task: SyncTask, pauses: list[float]) -> int:
        did.append("top")
        for number, pause in enumerate(pauses):
            task.step("check", did.append, number)
            task.sleep(pause)
        return task.attempt + 1

    return ff.handler(name="poll", **{"stay": 1} | options)(in_loop if is_async else in_thread)


@on_each_store
@pytest.mark.parametrize("is_async", [True, False])
async def test_short_sleeps_keep_the_worker_and_a_longer_one_frees_it(ff, sim, did, is_async):
    run = await ff.submit(poller(ff, did, is_async=is_async), [0.25, 1, 1.001])
    await sim.advance(1.249)
    assert (await run.state(), did) == ("active", ["top", 0, 1])
    await sim.advance(0.001)
    assert (await run.state(), did) == ("delayed", ["top", 0, 1, 2])
    assert await run.result() == 1
    assert sim.now - START == 2.251 * SECOND


@exact_instants
@pytest.mark.parametrize(
    ("pauses", "calls"), [([0.5] * 4, 1), ([0.5] * 5, 2), ([0.5] * 10, 3), ([2], 1), ([0.1, 2], 2)]
)
async def test_a_run_leaves_its_worker_after_two_seconds(ff, sim, did, pauses, calls):
    await (await ff.submit(poller(ff, did, stay=2 * SECOND), pauses)).result()
    assert (did.count("top"), sim.now - START) == (calls, sum(pauses) * SECOND)


@exact_instants
async def test_a_paused_lane_stops_the_run_within_two_seconds(ff, sim, did):
    run = await ff.submit(poller(ff, did), [0.5] * 10)
    await sim.settle()
    await ff.pause_lane("default")
    await sim.advance(60)
    assert (did, await run.state()) == (["top", 0, 1, 2, 3, 4], "waiting")


@exact_instants
@pytest.mark.parametrize(("seconds", "state"), [(0.5, "active"), (5, "delayed"), (-5, "completed")])
async def test_a_sleep_until_a_near_time_stays(ff, sim, seconds, state):
    @ff.handler(stay=1)
    async def remind(task: Task) -> None:
        await task.sleep(START + seconds * SECOND)

    run = await ff.submit(remind)
    await sim.settle()
    assert await run.state() == state
    await run.result()
    assert sim.now - START == max(seconds, 0) * SECOND


@pytest.mark.parametrize(
    "options", [{"stay": None}, {"stay": 0}, {"quota": "few"}, {"lock": "one"}, {"timeout": 60}], ids=str
)
async def test_a_run_with_a_quota_a_lock_or_a_timeout_never_stays(ff, sim, did, options):
    await ff.create_quota("few", max_concurrent=5)
    run = await ff.submit(poller(ff, did, **options), [0.5])
    await sim.settle()
    assert await run.state() == "delayed"


async def test_a_scheduled_run_stays(ff, simulating, did):
    @ff.handler(stay=1, schedule=Every(60 * SECOND))
    async def tick(task: Task) -> None:
        did.append("top")
        await task.sleep(0.1)

    async with simulating(ff) as sim:
        await sim.advance(90)
    assert did == ["top"]


@pytest.mark.parametrize("slots", [1, 2])
async def test_a_sleep_keeps_its_slot_only_while_another_is_free(ff, simulating, did, slots):
    poll, may_end = poller(ff, did), asyncio.Event()
    other = ff.handler(name="other")(may_end.wait)
    async with simulating(ff, concurrency=slots) as sim:
        run = await ff.submit(poll, [1])
        await sim.settle()
        assert await run.state() == ("delayed" if slots == 1 else "active")
        await ff.submit(other)
        await until(lambda: is_in_state(run, "delayed"))
        may_end.set()
        assert await run.result() == 1


async def is_in_state(run, state):
    return await run.state() == state


@exact_instants
async def test_a_crash_costs_an_attempt_but_the_sleep_is_not_repeated(ff, sim, did):
    run = await ff.submit(poller(ff, did), [1])
    await sim.advance(0.25)
    await sim.crash()
    assert (await run.result(), did, sim.now - START) == (2, ["top", 0, "top", "top"], SECOND)


@on("memory", "http")
async def test_a_paused_run_leaves_its_worker_and_a_signalled_one_does_not(ff, sim, did):
    run = await ff.submit(poller(ff, did), [1, 1])
    await sim.settle()
    await run.signal("unrelated")
    await sim.settle()
    assert await run.state() == "active"
    await ff.engine.execute(PauseExecutionArgs(execution_id=run.execution_id))
    await sim.advance(60)
    assert did == ["top", 0]


async def beside_a_step(task, do):
    return await asyncio.gather(task.sleep(0.2), task.step("quick", do, "quick"))


async def beside_a_longer_sleep(task, do):
    async def branch(seconds):
        await task.sleep(seconds)
        return await task.step("after", do, seconds)

    return await asyncio.gather(branch(30), branch(0.2), branch(0.1))


async def racing_a_signal(task, do):
    signal = asyncio.ensure_future(task.wait_for_signal("never"))
    await asyncio.wait([signal, asyncio.ensure_future(task.sleep(0.3))], return_when="FIRST_COMPLETED")
    signal.cancel()
    await task.step("after", do, "slept")


async def beside_a_signal_that_times_out(task, do):
    async def listen():
        with suppress(TimeoutError):
            await task.wait_for_signal("never", timeout=0.2)
        await task.step("late", do, "late")

    await asyncio.gather(listen(), task.sleep(0.5))


async def under_a_timeout(task, do, limit=1.0):
    with suppress(TimeoutError):
        async with asyncio.timeout(limit):
            while True:
                await task.step("check", do, "check")
                await task.sleep(0.3)
    await task.step("after", do, "gave up")


async def under_a_long_timeout(task, do):
    await under_a_timeout(task, do, 5.0)


async def inside_a_step(task, do):
    async def outer():
        await task.sleep(0.2)
        return do("inner")

    return await task.step("outer", outer)


async def beside_a_step_that_times_out(task, do):
    async def impatient():
        with suppress(TimeoutError):
            await task.with_options(timeout=0.3).step("outer", task.sleep, 0.9)
        await task.step("after", do, "gave up")

    await asyncio.gather(impatient(), task.sleep(0.8))


async def before_a_retry(task, do):
    await task.sleep(0.2)
    await task.step("once", do, "once")
    if task.attempt == 0:
        raise OSError("try again")
    await task.sleep(0.2)


async def beside_a_child(task, do):
    return await asyncio.gather(task.call("child"), task.sleep(0.2))


async def before_and_in_a_clean_up(task, do):
    async def close():
        await task.sleep(0.2)
        do("close")

    await task.on_end("close", close)
    await task.sleep(0.2)


async def with_output(task, do):
    for number in range(3):
        await task.emit(str(number))
        await task.note(round=number)
        await task.sleep(0.2)


@exact_instants
@pytest.mark.parametrize("cache_mb", [0, 48])
@pytest.mark.parametrize(
    "program",
    [
        beside_a_step,
        beside_a_longer_sleep,
        racing_a_signal,
        beside_a_signal_that_times_out,
        under_a_timeout,
        under_a_long_timeout,
        inside_a_step,
        beside_a_step_that_times_out,
        before_a_retry,
        beside_a_child,
        before_and_in_a_clean_up,
        with_output,
    ],
)
async def test_a_program_has_the_same_effects_at_the_same_times(simulating, program, cache_mb):
    async def story(stay):
        ff, effects = FlowFabric("memory://", strict=True), []

        def do(name: object) -> None:
            effects.append((name, round((sim.now - START) / SECOND, 1)))

        @ff.handler(stay=stay, retries=1, backoff=0.5)
        async def main(task: Task) -> object:
            return await program(task, do)

        @ff.handler
        async def child(task: Task) -> None:
            await task.sleep(10)

        # A strict simulation delays the end of a resident handler, with or without `stay`.
        options = {"strict": not cache_mb, "journal_cache_mb": cache_mb, "journal_cache_min_entries": 0}
        async with simulating(ff, **options) as sim:
            do(await (await ff.submit(main)).result())
        return effects, sim.warnings

    assert await story(1) == await story(None)


async def test_the_option_is_not_published(simulating, did):
    async def declarations(stay):
        poller(ff := FlowFabric("memory://"), did, stay=stay)
        async with simulating(ff):
            return await ff.declarations()

    assert await declarations(1) == await declarations(None) != []


@pytest.mark.parametrize("stay", [2.001, 3 * SECOND, -1, True, "1", float("nan")], ids=str)
def test_an_invalid_value_is_refused(ff, stay):
    with pytest.raises(InvalidInput, match="stay"):
        ff.handler(stay=stay)


@pytest.fixture(params=["sqlite", pytest.param("server", marks=pytest.mark.server)])
async def real(request, tmp_path, monkeypatch):
    """A client and a worker's app on the real clock, which is that of another process or of a server."""
    with monkeypatch.context() as no_polls:
        fleet = Fleet("sqlite", tmp_path, no_polls)
    async with fleet:
        client = await fleet.app()
        yield client, await fleet.app(await fleet.serve(client) if request.param == "server" else None)


@pytest.mark.realtime
@pytest.mark.parametrize("is_async", [True, False])
async def test_a_sleep_on_the_real_clock_lasts_its_time(real, did, monkeypatch, is_async):
    monkeypatch.setattr("flowfabric.task.leases.stay.STAY_MS_MAX", 10**6)
    _, ff = real
    poll = poller(ff, did, is_async=is_async)
    async with ff.worker():
        began = time.monotonic()
        await (await ff.submit(poll, [0.05] * 4)).result(PATIENCE_S)
    assert time.monotonic() - began >= 0.2
    assert did == ["top", 0, 1, 2, 3]


@pytest.mark.realtime
@pytest.mark.parametrize("event", ["cancel", "roll back", "drain"])
async def test_a_sleep_on_the_real_clock_is_left_at_once(real, did, monkeypatch, event):
    for module in ("task.leases.stay", "client.registry"):
        monkeypatch.setattr(f"flowfabric.{module}.STAY_MS_MAX", 10**7)
    monkeypatch.setattr("flowfabric.task.journal.waits.POLL_S", 10**4)
    client, ff = real

    @ff.handler(stay=3_600)
    async def nap(task: Task) -> None:
        if event == "roll back":
            await task.on_rollback("undo", did.append, "undo")
        await task.sleep(3_600)

    async with ff.worker(lease_ttl_ms=3_600_000) as worker:
        run = await client.submit("nap")
        await until(lambda: any(lease.stay.is_asleep for lease in worker.leases))
        if event == "drain":
            worker.stop()
            await until(lambda: is_in_state(run, "delayed"), timeout_s=20)
            return
        await run.cancel()
        with pytest.raises(RunCancelled):
            await run.result(PATIENCE_S)
        await until(lambda: not worker.leases)
    assert did == (["undo"] if event == "roll back" else [])
