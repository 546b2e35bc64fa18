"""Runs that become due together get a free lock in their order, whatever their partitions."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from flowfabric import Debounce, FlowFabric, Task, errors
from flowfabric.contracts import PauseExecutionArgs
from flowfabric.core.records import Execution, key_for
from flowfabric.testing import ManualClock
from tests.support.simulations import START, dealt, everywhere

pytestmark = pytest.mark.slow

PARTITIONS = [200, 7, 105, 64, 130, 1, 255, 33]


@pytest.mark.parametrize("gap_s", [0, 1])
@dealt("own_at", [0, 1, 3, 7])
async def test_delayed_runs_take_a_free_lock_in_order_after_an_outage(ff, sim, gap_s, own_at):
    seen = []

    @ff.handler(lock="doc")
    async def index(version: int) -> None:
        seen.append(version)

    for version, partition in enumerate(PARTITIONS):
        # Without a chosen id, a run is in its lock's partition.
        chosen = None if version == own_at else f"{{fp:{partition}}}:00000000-0000-4000-9000-00000000000a"
        await ff.submit(index, version, delay=600 + (gap_s - 1) * version, execution_id=chosen)
        await sim.advance(1)
    await sim.outage(1_000)
    await sim.settle()
    assert seen == list(range(len(PARTITIONS)))


@everywhere
@pytest.mark.parametrize("is_held", [False, True])
async def test_children_behind_a_debounced_run_take_its_lock_in_order(ff, sim, is_held):
    seen = []

    @ff.handler(lock="doc", overlap=Debounce(30))
    async def index(task: Task, version: int) -> None:
        if is_held:
            await task.sleep(1)
        seen.append(version)

    @ff.handler
    async def edit(task: Task, version: int) -> None:
        await task.submit(index, version, detach=True, overlap="queue")

    await ff.submit(index, 0)
    for version in range(1, 13):
        await sim.advance(1)
        await (await ff.submit(edit, version)).result()
    await sim.advance(200)
    assert seen == list(range(13))


@everywhere
async def test_a_paused_run_does_not_let_the_others_change_places(ff, sim):
    seen, runs = [], []

    @ff.handler(lock="doc")
    async def index(version: int) -> None:
        seen.append(version)

    for version, partition in enumerate([*PARTITIONS, None]):
        chosen = partition and f"{{fp:{partition}}}:00000000-0000-4000-9000-00000000000a"
        runs.append(await ff.submit(index, version, delay=600, execution_id=chosen))
        await sim.advance(1)
    await ff.engine.execute(PauseExecutionArgs(execution_id=runs[0].execution_id))
    await sim.outage(1_000)
    await sim.settle()
    assert seen == list(range(1, len(runs)))


async def test_a_corrupt_record_does_not_let_the_others_change_places(ff, sim, monkeypatch):
    seen, runs = [], []

    @ff.handler(lock="doc")
    async def index(version: int) -> None:
        seen.append(version)

    for version, partition in enumerate(PARTITIONS):
        chosen = f"{{fp:{partition}}}:00000000-0000-4000-9000-00000000000a"
        runs.append(
            await ff.submit(index, version, delay=START + timedelta(seconds=600), execution_id=chosen)
        )
        await sim.advance(1)
    load, corrupt = ff.engine.store.load, key_for(Execution, runs[0].execution_id)

    async def damaged_load(keys, *args, **options):
        if corrupt in keys:
            raise errors.StoreCorrupt(record=corrupt)
        return await load(keys, *args, **options)

    with monkeypatch.context() as patch:
        patch.setattr(ff.engine.store, "load", damaged_load)
        await sim.outage(1_000)
        await sim.settle()
    assert seen == list(range(1, len(runs)))


@pytest.mark.realtime
async def test_a_timer_that_the_engine_remembers_does_not_overtake_an_older_one(monkeypatch):
    monkeypatch.setattr("flowfabric.engine.duties.timers.NEAR_MS", 300)
    ff, seen = FlowFabric("memory://"), []

    @ff.handler(lock="doc")
    async def index(version: int) -> None:
        seen.append(version)

    async with ff, ff.worker():
        clock = ManualClock(await ff.engine.now())
        clock.attach(ff.engine.store)
        due = datetime.fromtimestamp((clock.now_ms + 500) / 1_000, UTC)
        older = await ff.submit(index, 0, delay=due)
        await asyncio.sleep(0.25)  # The duty sees the older timer, and waits for it.
        clock.advance(250)
        newer = await ff.submit(index, 1, delay=due)
        clock.advance(250)
        await asyncio.gather(older.result(), newer.result())
    assert seen == [0, 1]
