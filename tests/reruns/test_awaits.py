"""The classification of suspended asyncio tasks, which decides whether a handler may leave the worker."""

import asyncio

import pytest

from flowfabric.reruns.awaits import State, state_of


@pytest.mark.parametrize("wrap", [asyncio.shield, asyncio.gather])
async def test_a_task_is_at_work_from_the_moment_at_which_its_wrapped_future_is_done(wrap):
    inner = asyncio.get_running_loop().create_future()

    async def wait():
        await wrap(inner)

    waiting = asyncio.create_task(wait())
    await asyncio.sleep(0)
    inner.set_result(None)  # the wrapper learns of it in the next turn of the event loop
    state = state_of(waiting, lambda _: False, lambda _: False)
    await waiting
    assert state is State.WORK


@pytest.mark.parametrize(("is_own", "expected"), [(True, State.IDLE), (False, State.WORK)])
async def test_a_task_that_bypassed_the_task_factory_waits_for_the_branch_that_it_awaits(is_own, expected):
    """LangGraph makes such a task for each node, on Python 3.12 and later."""
    branch = asyncio.get_running_loop().create_future()

    async def node():
        await branch

    waiting = asyncio.create_task(asyncio.wait([asyncio.Task(node())]))
    await asyncio.sleep(0)
    states = [state_of(waiting, lambda future: is_own and future is branch, lambda _: False)]
    branch.set_result(None)
    states.append(state_of(waiting, lambda future: is_own and future is branch, lambda _: False))
    await waiting
    assert states == [expected, State.WORK]
