"""A bulk replay runs the oldest runs first, and attached children through their parent."""

import uuid
from datetime import timedelta

import pytest

from flowfabric import Fatal, RunFailed, Task
from flowfabric.client.bulk import Runs
from flowfabric.contracts.bulk import BulkAct, PreviewBulkArgs, StartBulkArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.states import PublicState
from tests.support.simulations import everywhere

HOUR = timedelta(hours=1)


@pytest.fixture
def shop(ff):
    """A parent whose child fails until ``is_broken`` is taken back."""

    class Shop:
        is_broken = True
        charged: list[str] = []  # noqa: RUF012 - the class is new in each test

    @ff.handler
    async def charge(how: str) -> None:
        if Shop.is_broken:
            raise Fatal("declined")
        Shop.charged.append(how)

    @ff.handler
    async def order(task: Task, how: str) -> None:
        if how == "detached":
            await task.submit(charge, how, detach=True)
            return
        try:
            await task.call(charge, how)
        except RunFailed:
            if how != "fallback":
                raise

    return Shop


@pytest.mark.parametrize("keep_journal", [False, True])
async def test_a_bulk_replay_runs_attached_children_only_through_their_parent(ff, sim, shop, keep_journal):
    await ff.submit_many("order", ["plain", "fallback", "detached"])
    await sim.settle()
    shop.is_broken = False
    preview = await ff.engine.execute(
        PreviewBulkArgs(act=BulkAct.REPLAY, filter=ExecutionFilter(kind="charge"))
    )
    assert (preview.count, preview.children_left_out) == (1, 2)
    assert await ff.runs(state="failed").replay(keep_journal=keep_journal) == 2
    await sim.settle()
    assert sorted(shop.charged) == ["detached", "plain"]


@pytest.mark.slow
async def test_a_child_is_replayed_in_bulk_if_its_parent_is_named(ff, sim, shop, caplog):
    named, _ = await ff.submit_many("order", ["fallback"] * 2)
    await sim.settle()
    shop.is_broken = False
    failed = ff.runs(kind="charge", state="failed")
    assert await failed.replay() == 0
    assert "only child runs (2)" in caplog.text
    of_one = Runs(lambda: ff.engine, ff.namespace, ExecutionFilter(parent_id=named.execution_id), ff.run)
    assert await of_one.replay() == 1
    await sim.advance(48 * HOUR)
    assert await failed.replay() == 0  # The failed child keeps its completed parent.


@pytest.mark.exhaustive
@pytest.mark.parametrize("batch", [2, 256])
@pytest.mark.parametrize("pause", [0, 1])
@pytest.mark.parametrize(
    "criteria",
    [{"state": "failed"}, {"kind": "set_price"}, {"tags": {"shop": "a"}}, {"state": "failed", "since": HOUR}],
    ids="-".join,
)
async def test_a_bulk_replay_keeps_the_order_of_a_lock(ff, sim, monkeypatch, *, criteria, pause, batch):
    monkeypatch.setattr("flowfabric.engine.operations.bulk.ROUND", batch)
    outage, prices = [True], []

    @ff.handler(lock="lamp")
    async def set_price(price: int) -> None:
        if outage:
            raise Fatal("the shop is down")
        prices.append(price)

    for price in range(5):
        await (await ff.submit(set_price, price, tags={"shop": "a"})).wait()
        await sim.advance(pause)
    outage.clear()
    assert await ff.runs(**criteria).replay() == 5
    await sim.advance(5)
    assert prices == [0, 1, 2, 3, 4]


@pytest.mark.slow
async def test_a_bulk_replay_passes_over_its_own_replay_that_has_failed_at_once(ff, sim, shop):
    runs = await ff.submit_many("charge", ["a", "b", "c"])
    await sim.advance(HOUR)
    failed = ExecutionFilter(state=PublicState.FAILED)
    await ff.engine.execute(
        StartBulkArgs(
            bulk_id=str(uuid.uuid4()), namespace=ff.namespace, act=BulkAct.REPLAY, filter=failed, at_once=1
        )
    )
    await sim.advance(60)
    assert [(await run.view()).generation for run in runs] == [1, 1, 1]


@pytest.mark.slow
async def test_a_bulk_replay_keeps_the_order_of_runs_that_were_submitted_together(ff, sim):
    prices = []

    @ff.handler(lock="lamp")
    async def set_price(price: int) -> None:
        prices.append(price)

    await ff.pause_lane("default")
    for run in reversed(await ff.submit_many(set_price, range(5))):
        await run.cancel()
        await sim.advance(1)
    await ff.resume_lane("default")
    await ff.runs(state="cancelled").replay()
    await sim.advance(5)
    assert prices == [0, 1, 2, 3, 4]


@pytest.mark.central
@everywhere
@pytest.mark.parametrize("batch", [1, 256])
@pytest.mark.parametrize("is_inline", [False, True])
async def test_a_bulk_replay_gives_members_the_new_results_of_their_upstreams(
    ff, sim, monkeypatch, batch, is_inline
):
    monkeypatch.setattr("flowfabric.engine.operations.bulk.ROUND", batch)
    monkeypatch.setattr("flowfabric.core.rules.flows.submit.INLINE_SIZE_MAX", 128 * is_inline)
    price = 1

    @ff.handler
    async def fetch(task: Task) -> int:
        await task.sleep(30)
        return price

    @ff.handler
    async def copy(task: Task) -> int:
        return sum((await task.inputs(int)).values())

    flow = ff.flow("prices")
    flow.add(copy, name="last", after=flow.add(copy, after=flow.add(fetch)))
    run = await ff.submit_flow(flow, idempotency_key="monday")
    await run.result()
    await run.member("fetch").replay()
    await sim.advance(60)
    price = 2
    assert await ff.runs(state="completed").replay() == 3
    await sim.advance(60)
    assert await run.member("last").result() == 2


@pytest.mark.slow
async def test_a_bulk_replay_waits_while_upstream_members_exceed_its_limit(ff, sim):
    @ff.handler
    async def work() -> None: ...

    flow = ff.flow("chain")
    flow.add(work, name="last", after=[flow.add(work, name=name) for name in "abc"])
    run = await ff.submit_flow(flow)
    await run.result()
    await sim.advance(1)
    for name in "abc":
        await run.member(name).replay()
    await sim.advance(1)
    other = await ff.submit(work)
    await sim.advance(1)
    await ff.pause_lane("default")
    completed = ExecutionFilter(state=PublicState.COMPLETED)
    await ff.engine.execute(
        StartBulkArgs(
            bulk_id=str(uuid.uuid4()), namespace=ff.namespace, act=BulkAct.REPLAY, filter=completed, at_once=1
        )
    )
    await sim.advance(60)
    assert (await ff.runs(state="open").count(), (await other.view()).generation) == (4, 0)
    await ff.resume_lane("default")
    await sim.advance(60)
    assert sorted([(await one.view()).generation async for one in ff.runs()]) == [1, 1, 2, 2, 2]
