"""Forks whose original has been deleted."""

import pytest

from flowfabric import Task, errors
from flowfabric.contracts import DeleteFlowArgs, ExplainExecutionArgs
from tests.support.simulations import everywhere, on, steady_dump


@pytest.fixture
def refunds():
    return []


@pytest.fixture
def ff(ff, refunds):
    ff.handler(name="render")(lambda page: page)

    @ff.handler
    async def book(task: Task, pages: list[int]) -> list[int]:
        await task.step("plan", int)
        rendered = await task.map("render", pages)
        await task.step("print", int)
        await task.sleep(5)
        return rendered

    @ff.handler
    async def order(task: Task) -> None:
        await task.on_rollback("refund", refunds.append, 100)
        await task.step("ship", int)
        await task.sleep(5)

    return ff


async def ended(starting):
    run = await starting
    await run.wait()
    return run


async def reason_of(sim, run):
    await sim.settle()
    return (await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))).sentence


@pytest.mark.slow
@everywhere
async def test_only_what_needs_the_deleted_children_is_refused(ff, sim):
    original = await ended(ff.submit("book", [1, 2]))
    fork = await ended(original.fork("print"))
    await original.delete()
    await sim.settle()
    before = await steady_dump(sim.engine)
    with pytest.raises(errors.ReplayNotAllowed, match=r"has been deleted\. Replay it without the journal"):
        await fork.replay(keep_journal=True)
    with pytest.raises(errors.ReplayNotAllowed, match=r"has been deleted\. Fork from an earlier step"):
        await fork.fork("print")
    assert await steady_dump(sim.engine) == before

    assert await (await fork.fork("plan")).result() == [1, 2]
    for keep_journal in (False, True):
        await fork.replay(keep_journal=keep_journal)
        assert await fork.result() == [1, 2]


async def test_a_fork_that_has_its_own_copy_of_a_result_can_be_replayed(ff, sim):
    @ff.handler
    async def cover(task: Task) -> int:
        page = await task.call("render", 7)
        return await task.step("print", int, page)

    original = await ended(ff.submit(cover))
    fork = await ended(original.fork("print"))
    await original.delete()
    await fork.replay(keep_journal=True)
    assert await fork.result() == 7


@pytest.mark.parametrize("is_between_deleted", [False, True])
async def test_an_open_fork_of_a_fork_prevents_the_deletion(ff, sim, is_between_deleted):
    original = await ended(ff.submit("book", [1, 2]))
    between = await ended(original.fork("print"))
    last = await ended(between.fork("print"))
    if is_between_deleted:
        await between.delete()
    await last.replay(keep_journal=True)
    await ff.pause_lane("default")
    with pytest.raises(errors.ExecutionNotTerminal, match=f"{last.execution_id}, which still reads"):
        await original.delete()


async def test_a_shared_compensation_does_not_run_once_its_record_is_deleted(ff, sim, refunds):
    original = await ended(ff.submit("order"))
    fork = await original.fork("ship")
    await sim.settle()
    await fork.cancel(rollback=False)
    await original.delete()
    with pytest.raises(errors.ReplayNotAllowed, match="has been deleted"):
        await fork.replay(keep_journal=True)
    with pytest.raises(errors.ReplayNotAllowed, match="has been deleted"):
        await fork.fork("ship")

    await fork.replay(keep_journal=False)
    await fork.result()
    second = await fork.fork("ship")
    await second.cancel()
    await second.wait()
    assert refunds == []


@on("memory", "http")
async def test_a_fork_that_reads_a_deleted_child_is_held_back(ff, sim):
    original = await ended(ff.submit("book", [1]))
    fork = await ended(original.fork("print"))
    await original.delete()
    await fork.replay(keep_journal=True)
    assert f"{original.execution_id}, which has been deleted" in await reason_of(sim, fork)
    await fork.cancel()
    await fork.replay(keep_journal=False)
    assert await fork.result() == [1]


async def test_a_fork_does_not_read_the_inputs_of_a_later_flow_with_the_same_key(ff, sim):
    @ff.handler
    async def bind(task: Task) -> dict:
        await task.step("plan", int)
        return await task.inputs()

    async def submit(page):
        flow = ff.flow("book")
        flow.add(bind, after=[flow.add("render", page)])
        return await ended(ff.submit_flow(flow, idempotency_key="monday"))

    first = await submit(1)
    fork = await ended((await anext(aiter(ff.runs(kind="bind")))).fork("plan"))
    await ff.engine.execute(DeleteFlowArgs(flow_id=first.flow_id))
    await sim.advance(1)
    await submit(2)
    await fork.replay()
    assert "which has been deleted" in await reason_of(sim, fork)
