"""A bulk replay runs attached children through their parent."""

from datetime import timedelta

import pytest

from flowfabric import Fatal, RunFailed, Task
from flowfabric.client.bulk import Runs
from flowfabric.contracts.bulk import BulkAct, PreviewBulkArgs
from flowfabric.contracts.filters import ExecutionFilter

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
