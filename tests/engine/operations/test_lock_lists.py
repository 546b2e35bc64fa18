"""Listing locks and their queues."""

import pytest
from msgspec.structs import replace

from flowfabric import Task, errors
from flowfabric.contracts.locks import ListLockQueueArgs, ListLocksArgs
from flowfabric.core.indexes import index_rows
from flowfabric.core.records import Lock, key_for, lock_identity
from flowfabric.stores.base import Change, Commit
from tests.support.simulations import everywhere


@pytest.fixture
def ff(ff):
    @ff.handler
    async def keep(task: Task):
        await task.set_state(1)

    @ff.handler
    async def hold(task: Task):
        await task.wait_for_signal("go")

    return ff


async def listed(ff, **fields):
    rows, cursor = [], None
    while True:
        page = await ff.engine.execute(ListLocksArgs(cursor=cursor, limit=2, **fields))
        rows += [
            (one.name, one.holder and one.holder.execution_kind, one.waiting, one.has_state)
            for one in page.locks
        ]
        if (cursor := page.next_cursor) is None:
            return rows


@everywhere
async def test_locks_with_a_queue_come_first_and_a_lock_without_holder_or_state_is_gone(ff, sim):
    locks = (("keep", "a b~ä"), ("hold", "c"), ("hold", "b"), ("hold", "z"), ("keep", "z"))
    runs = [await ff.submit(kind, lock=lock) for kind, lock in locks]
    await sim.settle()
    idle = ("a b~ä", None, 0, True)
    assert await listed(ff) == [
        ("z", "hold", 1, False),
        ("b", "hold", 0, False),
        ("c", "hold", 0, False),
        idle,
    ]
    for run in runs[1:4]:
        await run.signal("go")
    await sim.settle()
    assert await listed(ff) == [idle, ("z", None, 0, True)]
    assert (await listed(ff, name=idle[0]), await listed(ff, name="a")) == ([idle], [])


@everywhere
async def test_a_queue_lists_the_holder_and_then_the_waiters_that_are_left(ff, sim):
    runs = []
    for _ in range(5):
        runs.append(await ff.submit("hold", lock="door"))
        await sim.advance(1)
    await runs.pop(2).cancel()
    await sim.settle()
    for limit in (2, 25):
        queue = await ff.engine.execute(ListLockQueueArgs(namespace="default", lock="door", limit=limit))
        assert [one.execution_id for one in queue.executions] == [
            one.execution_id for one in runs[: limit + 1]
        ]


async def test_another_namespace_sees_no_lock(ff, sim):
    await ff.submit("hold", lock="door")
    await sim.settle()
    for command in (ListLocksArgs(), ListLocksArgs(name="door")):
        assert (await sim.engine.execute(command, namespace="other")).locks == ()
    with pytest.raises(errors.InvalidInput):
        await sim.engine.execute(ListLockQueueArgs(namespace="default", lock="door"), namespace="other")


async def test_a_lock_of_an_earlier_release_is_found_by_name_and_listed_from_its_next_use(ff, sim):
    await ff.submit("hold", lock="door")
    await sim.settle()
    store, key = sim.engine.store, key_for(Lock, lock_identity("default", "door"))
    [(_, version, lock)] = (await store.load([key])).rows
    change = Change(key, version, replace(lock, indexed=False))
    await store.commit(Commit(await store.now(), [change], [], list(index_rows(lock)), [], [], [], []))
    assert (await listed(ff), await listed(ff, name="door")) == ([], [("door", "hold", 0, False)])
    await ff.submit("hold", lock="door")
    await sim.settle()
    assert await listed(ff) == [("door", "hold", 1, False)]
