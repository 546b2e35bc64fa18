"""An app in virtual time."""

import asyncio
from datetime import timedelta

import pytest

from flowfabric import Every, FlowFabric, SignalTimeout, SyncTask, Task, errors, sync
from flowfabric.testing import Stuck, simulate
from flowfabric.testing.simulation import runner
from tests.support.simulations import START, everywhere, on

DAY = timedelta(days=1)


@everywhere
async def test_an_order_lives_through_a_crash_an_answer_and_a_month(ff, sim):
    did = []

    async def charge():
        did.append("charge")
        if len(did) == 1:
            await sim.crash()

    @ff.handler(lane="orders", capabilities=["bank"])
    async def order(task: Task):
        await task.step("charge", charge)
        await task.sleep(DAY)
        did.append((await task.wait_for_signal("packed")).payload)
        with pytest.raises(SignalTimeout):
            await task.wait_for_signal("delivered", timeout=30 * DAY)
        await task.emit("news", "lost")

    run = await ff.submit(order)
    with pytest.raises(Stuck, match=r"^order .* never ends: waits for signal 'packed'\.$"):
        await run.result()
    assert (sim.now, await sim.waits(run)) == (START + DAY, ["packed"])
    sim.answers["packed"] = "box"
    assert [frame.payload async for frame in run.stream()] == [b"lost"]
    assert (sim.now, did) == (START + 31 * DAY, ["charge", "charge", "box", "box"])


@pytest.fixture
def sleeper(ff):
    @ff.handler
    async def sleeper(task: Task, days: int):
        await task.sleep(days * DAY)
        return days

    return sleeper


@pytest.fixture
def asker(ff):
    @ff.handler
    async def asker(task: Task):
        return [(await task.wait_for_signal("number", payload_type=int)).payload for _ in range(2)]

    return asker


# Time


async def test_advancing_runs_everything_at_its_own_instant_and_settling_moves_no_clock(ff, sim):
    times = []
    note = ff.handler(name="note")(lambda: times.append(sim.now - START))
    for days in (3, 0, 2, 1):
        await ff.submit(note, delay=days * DAY)
    await sim.settle()
    assert (times, sim.now) == ([0 * DAY], START)
    await sim.advance(2 * DAY)
    assert times == [0 * DAY, DAY, 2 * DAY]


async def test_the_clock_stands_while_a_handler_takes_real_time(ff, sleeper, sim):
    @ff.handler
    async def slow():
        await asyncio.sleep(0.02)
        return sim.now == START

    await ff.submit(sleeper, 1)
    assert await (await ff.submit(slow)).result()


async def test_all_waiters_get_their_results_after_any_simulated_time(ff, sleeper, sim):
    runs = await ff.submit_many(sleeper, [3_000, 1, 500])
    assert await asyncio.gather(*(run.result() for run in runs)) == [3_000, 1, 500]
    assert sim.now == START + 3_000 * DAY


async def test_a_handler_that_waits_in_its_worker_keeps_its_lease_while_time_passes(ff, sleeper, sim):
    @ff.handler
    async def parent(task: Task):
        return [await (await ff.submit(sleeper, 30)).result(), task.attempt]

    assert await (await ff.submit(parent)).result() == [30, 0]


async def test_a_sleep_ends_beside_a_wait_in_the_worker(ff, sleeper, sim):
    @ff.handler
    async def parent(task: Task, other: str):
        return await task.race(ff.run(other).result(), task.sleep(DAY))

    other = await ff.submit(sleeper, 30)
    assert await (await ff.submit(parent, other.execution_id)).result() is None
    assert sim.now == START + DAY


@on("memory", "http")
async def test_an_attempt_that_hangs_meets_its_timeout(ff, sim):
    @ff.handler(timeout=0.01)
    async def hang():
        await asyncio.Event().wait()

    assert (await (await ff.submit(hang)).wait()).public_state == "expired"


@pytest.mark.slow
async def test_a_handler_that_hangs_delays_no_other_result_and_can_be_cancelled(ff, asker, sim):
    @ff.handler
    async def hang():
        await asyncio.Event().wait()

    hanging = await ff.submit(hang)
    sim.answers["number"] = 7
    assert await (await ff.submit(asker)).result() == [7, 7]
    await hanging.cancel()
    await sim.advance(DAY)


async def test_in_an_outage_nothing_runs_and_afterwards_all_that_is_due(ff, sim):
    times = []
    await ff.submit(ff.handler(name="note")(lambda: times.append(sim.now)), delay=DAY)
    await sim.outage(5 * DAY)
    assert times == [START + 5 * DAY]


async def test_a_deployed_app_goes_on_with_the_work_of_the_one_before(ff, sleeper, sim):
    new, started = FlowFabric("memory://"), []
    new.on_start(lambda: started.append(sim.now))

    @new.handler(name="sleeper")
    async def changed(task: Task):
        return task.resumed

    run = await ff.submit("sleeper", 1)
    await sim.deploy(new)
    assert (await new.run(run.execution_id).result(), started) == (True, [START])


# What never ends


@on("memory", "http")
async def test_every_way_to_wait_is_told_that_it_is_stuck(ff, asker, sim):
    flow, run = ff.flow("asking"), await ff.submit(asker)
    flow.add(asker)

    async def read(updates):
        return [one async for one in updates]

    for wait in ((await ff.submit_flow(flow)).result, lambda: read(run.stream()), lambda: read(run.follow())):
        with pytest.raises(Stuck, match="waits for signal 'number'"):
            await wait()


async def test_work_that_no_worker_takes_is_stuck_with_its_explanation(ff, sleeper, sim):
    await ff.pause_lane("default")
    with pytest.raises(Stuck, match="paused"):
        await (await ff.submit(sleeper, 1)).result()


@pytest.mark.slow
@pytest.mark.parametrize("period", [DAY / 24, 150 * DAY])
async def test_instants_that_recur_keep_a_test_alive_for_a_while_only(
    ff, asker, sleeper, sim, *, period, monkeypatch
):
    monkeypatch.setattr(runner, "RECURRING_JUMPS_MAX", 20)
    await ff.create_schedule("often", Every(period), sleeper, 1)
    with pytest.raises(Stuck, match=r"'number'.*schedules"):
        await (await ff.submit(asker)).result()
    assert START + period < sim.now <= START + min(20 * period, 400 * DAY)


async def test_the_stream_of_work_that_expires_before_it_begins_ends(ff, sim):
    late = ff.handler(name="late", deadline=DAY)(lambda: None)
    run = await ff.submit(late, delay=2 * DAY)
    assert ([frame async for frame in run.stream()], sim.now) == ([], START + DAY)


# Answers


@pytest.mark.parametrize(
    ("people", "answer", "expected"),
    [
        (["a", "b", "c"], True, [True, "a", "b"]),
        (["a", "b", "c"], {"approved": False}, [False, "a"]),
        ([], True, [True, "person 1", "person 2"]),
    ],
)
async def test_an_approval_is_answered_by_as_many_as_it_needs(ff, sim, people, answer, expected):
    @ff.handler
    async def refund(task: Task):
        decision = await task.wait_for_approval("refund", of=people, quorum=2, timeout=DAY)
        return [decision.approved, *(one.by for one in decision.answers)]

    run = await ff.submit(refund)
    assert await sim.waits(run) == ["refund"]
    sim.answers["refund"] = answer
    assert (await run.result(), sim.now) == (expected, START)


async def test_an_answer_of_the_wrong_type_fails_the_test(ff, asker, sim):
    sim.answers["number"] = "seven"
    with pytest.raises(errors.InvalidInput, match="int"):
        await (await ff.submit(asker)).result()


# The app and its store


async def test_the_app_s_own_store_is_untouched_and_back_afterwards(ff, sleeper):
    async with ff:
        outside = await ff.submit(sleeper, 1)
        async with simulate(ff), ff:
            await ff.submit(sleeper, 1)
            with pytest.raises(errors.ExecutionNotFound):
                await outside.state()
        assert (await outside.state(), await ff.runs().count()) == ("waiting", 1)


@on("sqlite", "postgres", "valkey", "cluster")
async def test_a_simulation_removes_its_own_store_and_no_other(ff, sleeper, sim, sim_backend, tmp_path):
    kept, other = await ff.submit(sleeper, 1), FlowFabric("memory://")
    async with simulate(other, url=sim.url) as inner:
        await other.submit("anything")
    assert await kept.result() == 1
    if sim_backend == "sqlite":
        assert len(list(tmp_path.rglob("*.db"))) == 1
    else:
        async with FlowFabric(inner.url) as reopened:
            assert await reopened.runs().count() == 0


async def test_an_invalid_use_of_a_simulation_is_refused(ff, sim, tmp_path):
    with pytest.raises(RuntimeError, match="another simulation"):
        await simulate(ff).__aenter__()
    with pytest.raises(errors.InvalidInput, match="zone"):
        simulate(ff, now=START.replace(tzinfo=None))
    with pytest.raises(errors.StoreUnusable, match="Cannot create a file"):
        await simulate(FlowFabric(), url=f"sqlite:///{tmp_path}/absent/work.db").__aenter__()
    with pytest.raises(errors.RunFailed, match="a handler cannot"):
        await (await ff.submit(ff.handler(sim.settle))).result()


class TestBlocking:
    @pytest.fixture
    def ff_app(self):
        return sync.FlowFabric("memory://")

    def test_a_blocking_app_has_the_same_simulation_without_await(self, ff_app, ff_sim):
        log, began = [], ff_sim.now

        @ff_app.handler
        def order(task: SyncTask):
            if task.attempt == 0:
                try:
                    task.step("die", ff_sim.crash)
                finally:
                    log.append("finally")
            task.sleep(3 * DAY)
            return task.wait_for_signal("packed").payload

        run = ff_app.submit(order)
        ff_sim.advance(DAY)
        ff_sim.outage(2 * DAY)
        ff_sim.deploy(ff_app)
        assert ff_sim.waits(run) == ["packed"]
        ff_sim.answers["packed"] = "box"
        assert (run.result(), ff_sim.now - began, log) == ("box", 3 * DAY, [])


class Reverse:
    """A codec that notes each value that it encodes."""

    def __init__(self, name):
        self.name, self.encoded = name, []

    async def encode(self, data):
        self.encoded.append(data)
        return data[::-1]

    async def decode(self, data):
        return data[::-1]


async def echo(task: Task, text: str):
    return text + (await task.wait_for_signal("more")).payload


@pytest.mark.slow
@on("memory", "http")
async def test_each_app_of_a_simulation_uses_its_own_codecs(simulating):
    old, new = Reverse("old"), Reverse("new")
    before, after, without = FlowFabric(codec=old), FlowFabric(codec=[old, new]), FlowFabric()
    for app in (before, after, without):
        app.handler(echo)
    async with simulating(before) as sim:
        await sim.deploy(after)
        run = await before.submit("echo", "a")
        sim.answers["more"] = "b"
        assert await after.run(run.execution_id).result() == "ab"
        assert (old.encoded, new.encoded) == ([b'"a"', b'"b"', b'"ab"'], [b'"b"', b'"ba"'])

        await sim.deploy(without)
        assert await (await without.submit("echo", "c")).result() == "cb"
        unreadable = await before.submit("echo", "d")
        await sim.settle()
        assert await unreadable.state() == "waiting"
        await sim.deploy(before)
        assert await unreadable.result() == "db"
