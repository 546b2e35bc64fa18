"""Retention removes nothing that a parent or a fork which has not ended can still read."""

from datetime import timedelta

import pytest

from flowfabric import Fatal, FlowFabric, RunFailed, Task
from flowfabric.testing import simulate

LONG = timedelta(days=40)
"""Longer than failures are kept."""
ff = FlowFabric("memory://")


@pytest.fixture
async def sim():
    """In the end everything is removed all the same."""
    async with simulate(ff) as simulation:
        yield simulation
        await simulation.advance(3 * LONG)
        assert await ff.runs().count() == 0


@ff.handler
async def export(size: int) -> str:
    if not size:
        raise Fatal("empty")
    return "x" * size


@ff.handler
async def late_reader(task: Task, size: int) -> int:
    child = await task.submit(export, size, detach=True)
    await task.sleep(LONG)
    try:
        return len(await child.result())
    except RunFailed:
        return 0


@ff.handler
async def reader(task: Task, how: str) -> int:
    """Only the fork, which has another input, sleeps before it reads."""
    child = await task.submit(export, 20_000, detach=how.startswith("detached"))
    await task.step("fork here", int)
    if how.endswith("late"):
        await task.sleep(LONG)
    return len(await child.result())


@ff.handler
async def member(task: Task, is_late: bool) -> int:
    await task.step("fork here", int)
    if is_late:
        await task.sleep(LONG)
    return len(await task.inputs())


@pytest.mark.parametrize("size", [0, 20_000], ids=["failure", "large result"])
async def test_a_detached_child_is_kept_until_its_submitter_has_ended(sim, size):
    assert await (await ff.submit(late_reader, size)).result() == size


@pytest.mark.slow
@pytest.mark.parametrize("depth", [1, 2], ids=["fork", "fork of a fork"])
@pytest.mark.parametrize("how", ["attached", "detached", "in a flow"])
async def test_the_children_of_an_original_are_kept_for_its_forks(sim, how, depth):
    if how == "in a flow":
        flow = ff.flow("exports")
        flow.add(reader, how)
        await (await ff.submit_flow(flow)).wait()
    else:
        await (await ff.submit(reader, how)).result()
    [run] = [one async for one in ff.runs(kind="reader")]
    for _ in range(depth - 1):
        run = await run.fork("fork here")
        await run.result()
    assert await (await run.fork("fork here", input=f"{how} late")).result() == 20_000


@pytest.mark.slow
async def test_a_flow_is_kept_for_the_fork_of_a_member(sim):
    flow = ff.flow("exports")
    flow.add(member, input=False, after=[flow.add(export, 1)])
    await (await ff.submit_flow(flow)).wait()
    [run] = [one async for one in ff.runs(kind="member")]
    assert await (await run.fork("fork here", input=True)).result() == 1


@ff.handler
async def late_waiter(task: Task, how: str) -> int:
    if how == "many":
        [run] = await ff.submit_many(export, [7])
    else:
        options = {"overlap": "skip", "lock": "a"} if "overlap" in how else {}
        run = await ff.submit(export, 7, idempotency_key="a" if "shared" in how else None, **options)
    await task.sleep(LONG)
    return len(await run.result())


@pytest.mark.slow
@pytest.mark.parametrize("how", ["one", "many", "overlap", "shared", "shared overlap"])
async def test_a_run_is_kept_until_the_handler_that_submitted_it_has_ended(sim, how):
    if "shared" in how:
        options = {"overlap": "skip", "lock": "a"} if "overlap" in how else {}
        await (await ff.submit(export, 7, idempotency_key="a", **options)).result()
    assert await (await ff.submit(late_waiter, how)).result() == 7


@ff.handler
async def printer(task: Task, how: str) -> int:
    run = await (task.submit(export, 7, detach=True) if how == "detached" else ff.submit(export, 7))
    if how != "has paper":
        await task.wait_for_signal("paper", timeout=60)
    return len(await run.result())


@pytest.mark.slow
@pytest.mark.parametrize("how", ["submitted", "detached"])
async def test_a_run_is_kept_for_the_replay_of_its_failed_submitter(sim, how):
    run = await ff.submit(printer, how)
    await sim.advance(timedelta(days=29))
    assert (await run.state(), await ff.runs(kind="export").count()) == ("failed", 1)
    await run.replay(keep_journal=True)
    await run.signal("paper")
    assert await run.result() == 7


@pytest.mark.parametrize(
    ("how", "ending", "days"), [("has paper", "completed", 2), ("submitted", "failed", 31)]
)
async def test_a_run_is_not_kept_longer_than_its_ended_submitter(sim, how, ending, days):
    assert (await (await ff.submit(printer, how)).wait()).public_state == ending
    await sim.advance(timedelta(days=days))
    assert await ff.runs().count() == 0
