"""A replay keeps the journal unless the run has completed or was rolled back, and never guesses."""

import uuid

import pytest
from msgspec.structs import replace

from flowfabric import Flow, Task
from flowfabric.contracts.bulk import AdvanceBulkArgs, BulkAct, StartBulkArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.flows import ReplayFlowArgs
from flowfabric.core.records import Bulk, key_for, spread_identity
from flowfabric.errors import ReplayNotAllowed
from flowfabric.stores.base import Change, Commit
from tests.support.simulations import everywhere, steady_dump


@pytest.fixture
def shop(ff):
    """An order that fails at the steps in ``broken``, unless its input is ``completed``."""

    class Shop:
        broken = {"ship", "stuck refund"}  # noqa: RUF012 - the class is new in each test
        done: list[str] = []  # noqa: RUF012 - as above

    async def do(name: str) -> None:
        if name in Shop.broken:
            raise ValueError(name)
        Shop.done.append(name)

    @ff.handler
    async def order(task: Task, how: str) -> None:
        await task.step("charge", do, f"charge {how}")
        if "refund" in how:
            await task.with_options(retries=0).on_rollback("refund", do, how)
        if "on_end" in how:
            await task.on_end("close", do, "close")
        if how == "cancelled" and Shop.broken:
            await task.sleep(60)
        if "completed" not in how:
            await task.step("ship", do, "ship")

    return Shop


async def ended(ff, sim, shop, *ways):
    runs = [await ff.submit("order", how) for how in ways]
    await sim.settle()
    for how, run in zip(ways, runs, strict=True):
        if how == "cancelled":
            await run.cancel()
    shop.broken.clear()
    shop.done.clear()
    return runs


REPLAYED = {
    "failed": ["ship"],
    "cancelled": ["ship"],
    "completed": ["charge completed"],
    "completed on_end": ["charge completed on_end", "close"],
    "refund": ["charge refund", "ship"],
    "refund on_end": ["charge refund on_end", "ship", "close"],
    "stuck refund": ["stuck refund"],
}


@pytest.mark.parametrize("how", REPLAYED)
async def test_a_replay_repeats_only_work_that_is_missing_complete_or_undone(ff, sim, shop, how):
    [run] = await ended(ff, sim, shop, how)
    await run.replay()
    await sim.advance(60)
    assert shop.done == REPLAYED[how]


@pytest.mark.parametrize(("how", "new"), [("on_end", None), ("failed", "other"), ("completed", "other")])
async def test_a_new_input_or_a_journal_that_cannot_be_kept_needs_a_choice(ff, sim, shop, how, new):
    [run] = await ended(ff, sim, shop, how)
    before = await steady_dump(ff.engine)
    with pytest.raises(ReplayNotAllowed, match="keep_journal=False"):
        await run.replay(input=new)
    assert await steady_dump(ff.engine) == before
    await run.replay(input=new, keep_journal=False)
    await sim.settle()
    assert shop.done[0] == f"charge {new or how}"


@pytest.mark.parametrize(("how", "new"), [("failed", "failed"), ("refund", "other")])
async def test_the_same_input_and_a_rollback_leave_nothing_to_choose(ff, sim, shop, how, new):
    [run] = await ended(ff, sim, shop, how)
    await run.replay(input=new)
    await sim.settle()
    assert shop.done[0] == ("ship" if how == new else "charge other")


@everywhere
async def test_a_bulk_replay_decides_for_each_run_and_skips_completed_ones(ff, sim, shop):
    await ended(ff, sim, shop, "failed", "cancelled", "refund", "completed", "on_end")
    assert await ff.runs(kind="order").replay() == 3
    await sim.advance(60)
    assert sorted(shop.done) == ["charge refund", "ship", "ship", "ship"]


@pytest.mark.parametrize(("state", "options"), [("completed", {}), (None, {"keep_journal": False})])
async def test_the_state_or_a_choice_selects_completed_runs(ff, sim, shop, state, options):
    await ended(ff, sim, shop, "completed")
    assert await ff.runs(kind="order", state=state).replay(**options) == 1
    await sim.settle()
    assert shop.done == ["charge completed"]


async def test_a_replay_that_was_stored_in_two_forms_continues_in_its_full_one(ff, sim, shop):
    await ended(ff, sim, shop, "failed", "completed", "failed", "cancelled")
    bulk_id, orders = str(uuid.uuid4()), ExecutionFilter(kind="order")
    request = StartBulkArgs(
        bulk_id=bulk_id, namespace=ff.namespace, act=BulkAct.REPLAY, filter=orders, at_once=1
    )
    preview = await ff.engine.execute(request.preview())
    assert (preview.count, preview.completed_left_out) == (3, 1)
    view = await ff.engine.execute(request)
    assert (view.filter, view.skips_completed, view.restarts_rolled_back) == (orders, True, True)

    store, key = sim.engine.store, key_for(Bulk, spread_identity(bulk_id))
    [(_, version, bulk)] = (await store.load([key])).rows
    simpler = replace(request, keep_journal=True, filter=replace(orders, state="failed"))
    progress = replace(bulk.progress, cursor=None, full_cursor=bulk.progress.cursor)
    stored = replace(bulk, request=simpler, full_request=request, progress=progress)  # as 0.3.0 did
    await store.commit(Commit(await store.now(), [Change(key, version, stored)], [], [], [], [], [], []))
    assert (await ff.engine.execute(request)).filter == orders
    await sim.advance(120)
    assert (await ff.engine.execute(AdvanceBulkArgs(bulk_id=bulk_id))).done == 3
    assert shop.done == ["ship"] * 3


@pytest.mark.parametrize("by", ["flow", "filter"])
async def test_the_members_of_a_flow_follow_the_same_rule(ff, sim, shop, by):
    flow = Flow("orders")
    first = flow.add("order", "completed", name="first")
    flow.add("order", "failed", name="second", after=[first])
    flow.add("order", "refund", name="third", after=[first])
    run = await ff.submit_flow(flow)
    await ended(ff, sim, shop)
    await (ff.engine.execute(ReplayFlowArgs(flow_id=run.flow_id)) if by == "flow" else ff.runs().replay())
    await sim.settle()
    assert sorted(shop.done) == ["charge refund", "ship", "ship"]
