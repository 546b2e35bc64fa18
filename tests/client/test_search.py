"""Finding runs by key, by kind and by the tags that a handler sets."""

from contextvars import ContextVar

import pytest

from flowfabric import FlowFabric, SyncTask, Task, errors
from flowfabric.contracts import (
    ExecutionFilter,
    ListExecutionSummariesArgs,
    PublicState,
    SetExecutionTagsArgs,
)
from flowfabric.engine.operations import lists, search
from tests.support.simulations import everywhere


async def ids(runs):
    return [run.execution_id async for run in runs]


@everywhere
async def test_a_key_finds_every_retained_run_even_after_its_window(ff, sim):
    order = ff.handler(name="order")(lambda number: number)
    first = await ff.submit(order, 1, idempotency_key="order-1", key_window=60)
    await ff.submit(order, 2, idempotency_key="order-2")
    await first.result()
    await sim.advance(600)
    second = await ff.submit(order, 3, idempotency_key="order-1", key_window=60)
    await second.result()
    await sim.advance(600)
    assert await ids(ff.runs(idempotency_key="order-1")) == [second.execution_id, first.execution_id]
    assert await ff.runs(idempotency_key="order-1", state="failed").count() == 0
    assert await ff.runs(idempotency_key="order").count() == 0
    assert (await first.view()).idempotency_key == "order-1"


async def test_a_key_finds_the_run_that_its_submission_has_joined(ff, sim):
    refresh = ff.handler(name="refresh", lock="one", overlap="skip")(lambda: None)
    run = await ff.submit(refresh, idempotency_key="a", delay=60)
    await ff.submit(refresh, idempotency_key="b")
    for key in "ab":
        assert await ids(ff.runs(idempotency_key=key)) == [run.execution_id]


@everywhere
async def test_a_rare_kind_is_on_the_first_page(ff, sim, monkeypatch):
    for kind in ("rare", "common"):
        ff.handler(name=kind)(lambda number: number)
    rare = await ff.submit("rare", 0)
    await rare.result()
    await sim.advance(1)
    await ff.submit_many("common", range(12))
    await sim.settle()
    monkeypatch.setattr(lists, "EXAMINED_PER_CALL", 3)
    monkeypatch.setattr(search, "ROWS_COMPARED", 5)
    for more in ({}, {"state": PublicState.COMPLETED}, {"since": "1h"}, {"lane": "default"}):
        page = await ff.engine.execute(
            ListExecutionSummariesArgs(filter=ExecutionFilter(kind="rare", **more))
        )
        assert [row.execution_id for row in page.executions] == [rare.execution_id], more
        assert page.next_cursor is None
    assert len(set(await ids(ff.runs(kind="common", state="completed")))) == 12
    assert await ff.runs(kind="common").count() == 12


@pytest.mark.slow
@everywhere
async def test_the_failed_children_of_a_run_are_on_the_first_page(ff, sim, monkeypatch):
    ff.handler(name="part")(lambda number: 1 // number)

    @ff.handler
    async def whole(task: Task) -> None:
        for number in range(6):
            await (await task.submit("part", number)).wait()
            await task.sleep(1)

    run = await ff.submit(whole)
    await run.result()
    monkeypatch.setattr(lists, "EXAMINED_PER_CALL", 2)
    failed = ExecutionFilter(parent_id=run.execution_id, state=PublicState.FAILED)
    page = await ff.engine.execute(ListExecutionSummariesArgs(filter=failed))
    assert [row.execution_kind for row in page.executions] == ["part"]


@everywhere
async def test_tags_that_a_handler_sets_are_merged_once_and_found(ff, sim):
    @ff.handler
    async def order(task: Task) -> dict:
        await task.set_tags({"invoice": "2026-17", "shop.stage": "open"})
        seen = dict(task.tags)
        await task.wait_for_signal("paid")
        return seen

    run = await ff.submit(order, tags={"customer": "acme"})
    await sim.settle()
    assert await ids(ff.runs(tags={"invoice": "2026-17", "customer": "acme"})) == [run.execution_id]
    await ff.engine.execute(SetExecutionTagsArgs(execution_id=run.execution_id, tags={"shop.stage": "late"}))
    await run.signal("paid")
    assert await run.result() == (await run.view()).tags
    assert (await run.view()).tags == {"customer": "acme", "invoice": "2026-17", "shop.stage": "late"}
    with pytest.raises(errors.InvalidInput):
        await ff.engine.execute(SetExecutionTagsArgs(execution_id=run.execution_id, tags={"invoice": "x"}))


async def test_a_sync_handler_sets_tags_inside_and_outside_steps(ff, sim):
    @ff.handler
    def order(task: SyncTask) -> dict:
        task.set_tags({"stage": "one"})
        task.step("bill", lambda: task.set_tags({"stage": "two", "invoice": "7"}))
        return task.tags

    assert await (await ff.submit(order)).result() == {"stage": "two", "invoice": "7"}
    assert await ff.runs(tags={"stage": "one"}).count() == 0


@pytest.mark.central
@pytest.mark.parametrize(
    "tags",
    [{"a": 1}, {"flowfabric.schedule": "x"}, {"app.tenant": "other"}, {str(n): "" for n in range(64)}, "a=b"],
)
async def test_refused_tags_change_nothing(simulating, tags):
    ff = FlowFabric("memory://", carry={"app.tenant": ContextVar("tenant")})

    @ff.handler
    async def order(task: Task) -> dict:
        with pytest.raises(errors.InvalidInput):
            await task.set_tags(tags)
        return task.tags

    async with simulating(ff):
        run = await ff.submit(order, tags={"app.tenant": "acme"})
        assert await run.result() == (await run.view()).tags == {"app.tenant": "acme"}


async def test_a_new_version_may_add_and_remove_set_tags(ff, sim):
    def app(key):
        new = FlowFabric("memory://")

        @new.handler(name="order", version=1)
        async def order(task: Task) -> int:
            await task.set_tags({key: "x"})
            number = await task.step("one", int, "1")
            await task.wait_for_signal("go")
            return number + await task.step("two", int, "2")

        return new

    await sim.deploy(app("old"))
    run = await ff.submit("order")
    await sim.settle()
    await sim.deploy(app("new"))
    await run.signal("go")
    assert await run.result() == 3
