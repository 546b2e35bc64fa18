"""The runs of one ``submit_many`` queue and start in the order of their inputs."""

import pytest

from flowfabric import Task
from flowfabric.contracts.ids import partition_of
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.engine import ids
from flowfabric.engine.operations import leases
from tests.support.simulations import on

BATCH = 16
COUNT = 3 * BATCH + 1


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(ids, "STICKY_IDS", 3)
    monkeypatch.setattr("flowfabric.engine.sizes.BATCH_MAX", BATCH)
    monkeypatch.setattr("flowfabric.remote.commands.COMMANDS_MAX", BATCH)


@pytest.fixture
def started(ff):
    numbers = []

    @ff.handler(name="job")
    async def job(number: int) -> None:
        numbers.append(number)

    return numbers


@on("distant", "sqlite", "postgres", "valkey", "cluster", "http")
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"tenant": "acme"},
        {"idempotency_key": "upload"},
        {"quota": "q"},
        {"quota": "q", "quota_key": "ada"},
        {"lock": "ada"},
    ],
    ids=",".join,
)
async def test_a_list_has_its_positions_in_order(ff, started, sim, options):
    await ff.create_quota("q", max_concurrent=1)
    runs = await ff.submit_many("job", range(COUNT), lane="unserved", **options)
    assert [await run.position() for run in runs] == list(range(COUNT))


@on("distant", "sqlite", "postgres", "valkey", "cluster", "http")
@pytest.mark.parametrize("options", [{}, {"tenant": "acme"}], ids=",".join)
async def test_a_list_starts_in_order_under_a_quota(ff, started, sim, options):
    await ff.create_quota("q", max_requests=1, per=1)
    await ff.submit_many("job", range(BATCH + 4), quota="q", **options)
    await sim.advance(2 * BATCH)
    assert started == list(range(BATCH + 4))


@on("memory", "cluster")
async def test_shards_that_read_the_clock_in_turn_do_not_reorder_a_list(ff, started, sim, monkeypatch):
    store = sim.engine.store
    load = store.load

    async def slow_load(keys):
        sim._clock.advance(1)
        return await load(keys)

    monkeypatch.setattr(store, "load", slow_load)
    runs = await ff.submit_many("job", range(COUNT), lane="unserved", idempotency_key="upload")
    assert [await run.position() for run in runs] == list(range(COUNT))
    assert len({(await run.view()).created_at for run in runs}) == 1


async def test_a_list_is_still_spread_over_partitions(ff, started, sim, monkeypatch):
    # Partitions are drawn at random, so there must be many more draws than the partitions that are expected.
    monkeypatch.setattr("flowfabric.engine.ids.STICKY_IDS", COUNT // 32)
    runs = await ff.submit_many("job", range(COUNT), lane="unserved")
    assert len({partition_of(run.execution_id) for run in runs}) >= 8


@pytest.mark.parametrize("is_map", [True, False])
async def test_the_runs_that_a_handler_submits_keep_their_order(ff, sim, is_map):
    @ff.handler
    async def parent(task: Task) -> None:
        await (task.map if is_map else ff.submit_many)("unknown", list(range(COUNT)))

    await ff.submit(parent)
    await sim.settle()
    found = {}
    async for run in ff.runs(kind="unknown"):
        view = await ff.engine.execute(ReadRunArgs(execution_id=run.execution_id, with_input=True))
        found[int(view.input)] = await run.position()
    assert found == {number: number for number in range(COUNT)}


async def test_a_freed_slot_goes_to_the_first_run_while_a_backlog_is_being_blocked(
    ff, started, sim, monkeypatch
):
    monkeypatch.setattr(leases, "PAGE_ROWS", 2)
    monkeypatch.setattr(leases, "PAGES_MAX", 2)
    await ff.create_quota("q", max_concurrent=1)
    await ff.submit_many("job", range(200), quota="q")
    await sim.settle()
    assert started == list(range(200))
