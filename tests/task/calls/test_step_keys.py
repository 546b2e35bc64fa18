"""``task.step_key`` is another one for each step, and the same whenever that step runs again."""

import asyncio
import uuid

import pytest

from flowfabric import RunFailed, SyncTask, Task
from flowfabric.testing import crash_at_each_step
from tests.support.simulations import also_served


@also_served
async def test_the_step_key_differs_by_round_branch_nesting_and_execution(ff, sim):
    @ff.handler
    async def order(task: Task):
        def key(*_):
            return task.step_key

        async def nested():
            return [key(), await task.step("charge", key), await asyncio.to_thread(key)]

        async def branch():
            return await task.step("charge", key)

        outer, inner, in_thread = await task.step("charge", nested)
        assert outer == in_thread
        keys = [outer, inner, *[await branch() for _ in range(2)], *await task.map(key, "ab")]
        return [*keys, *await asyncio.gather(branch(), branch()), *await task.gather(branch(), branch())]

    keys = [key for run in await ff.submit_many(order, [None] * 2) for key in await run.result()]
    assert len({uuid.UUID(key) for key in keys}) == 20


async def test_a_plain_handler_and_a_compensation_have_it_too(ff, sim):
    keys = []

    @ff.handler
    def order(task: SyncTask):
        def note(*_):
            keys.append(task.step_key)

        task.step("charge", note)
        task.on_rollback("refund", note)
        task.with_options(timeout=60).step("charge", note)
        task.map(note, "ab")
        raise LookupError

    await (await ff.submit(order)).wait()
    assert len(set(keys)) == len(keys) == 5


@pytest.mark.slow
async def test_a_service_that_honours_it_charges_each_round_once_wherever_the_worker_dies(ff):
    charged = set()

    @ff.handler
    async def order(task: Task):
        for _ in range(3):
            await task.step("charge", lambda: charged.add(task.step_key))
            await task.sleep(60)

    async for crash in crash_at_each_step(ff, order):
        assert len(charged) == 3, crash.place
        charged.clear()


@pytest.mark.slow
async def test_only_a_fresh_replay_and_a_fork_get_a_new_one(ff, sim):
    keys = []

    @ff.handler(retries=1)
    async def order(task: Task):
        await task.with_options(retries=1).step("charge", lambda: keys.append(task.step_key) or 1 / 0)

    run = await ff.submit(order)
    await run.wait()
    await run.replay(keep_journal=True)
    await run.wait()
    assert (len(keys), len(set(keys))) == (8, 1)
    await (await run.fork("charge")).wait()
    await run.replay(keep_journal=False)
    await run.wait()
    assert len(set(keys)) == 3


async def test_the_step_key_is_refused_outside_of_a_step(ff, sim):
    @ff.handler
    async def order(task: Task):
        await task.step("charge", str, task.step_key)

    with pytest.raises(RunFailed, match=r"InvalidInput: task\.step_key was read outside of a step"):
        await (await ff.submit(order)).result()
