"""Runs that become due together get a free lock in their order, whatever their partitions."""

import pytest

from flowfabric import Debounce, Task
from tests.simulations import everywhere

PARTITIONS = [200, 7, 105, 64, 130, 1, 255, 33]


@everywhere
@pytest.mark.parametrize("gap_s", [0, 1])
@pytest.mark.parametrize("own_at", [0, 1, 7])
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
async def test_children_behind_a_debounced_run_take_its_freed_lock_in_order(ff, sim):
    seen = []

    @ff.handler(lock="doc", overlap=Debounce(30))
    async def index(version: int) -> None:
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
