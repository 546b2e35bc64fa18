"""A parent that does not succeed waits until its descendants have rolled back."""

from datetime import timedelta

import pytest

from flowfabric import Fatal, FlowFabric, Task
from flowfabric.audit import audit
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.testing import simulate

HOUR = timedelta(hours=1)
ff = FlowFabric("memory://")
undone = []


@pytest.fixture
async def sim():
    undone.clear()
    async with simulate(ff) as simulation:
        yield simulation
        await simulation.settle()
        assert (await audit(ff.engine)).violations == ()


@ff.handler
async def give_back(thing: str) -> None:
    if thing == "stuck":
        raise Fatal("no refunds")
    undone.append(thing)


@ff.handler
async def book(task: Task, thing: str) -> None:
    """Its rollback takes an hour."""
    await task.on_rollback("give back", task.call, give_back, thing, delay=HOUR)
    await task.wait_for_signal("done")


@ff.handler
async def agency(task: Task, waits: bool) -> None:
    run = await task.submit(book, "room")
    if waits:
        await run.result()


STARTS = {
    "child": lambda task: task.submit(book, "room"),
    "grandchild": lambda task: task.submit(agency, input=True),
    "below a completed child": lambda task: task.call(agency, input=False),
    "detached": lambda task: task.submit(book, "room", detach=True),
    "stuck": lambda task: task.submit(book, "stuck"),
}


@ff.handler
async def trip(task: Task, plan: tuple[str, bool]) -> None:
    start, has_own = plan
    if has_own:
        await task.on_rollback("own", undone.append, "own")
    await STARTS[start](task)
    if (await task.wait_for_signal("end")).payload == "fail":
        raise Fatal("no")


async def planned(sim, start, *, has_own=True, **options):
    run = await ff.submit(trip, (start, has_own), **options)
    await sim.settle()
    return run


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_own", [True, False], ids=["own compensation", "none"])
@pytest.mark.parametrize("end", ["cancelled", "failed", "expired"])
@pytest.mark.parametrize("start", ["child", "grandchild", "below a completed child"])
async def test_a_parent_is_undone_and_ends_after_its_descendants(sim, start, end, has_own):
    run = await planned(sim, start, has_own=has_own, deadline=sim.now + timedelta(minutes=1))
    if end != "expired":
        await (run.cancel() if end == "cancelled" else run.signal("end", "fail"))
    await sim.advance(HOUR / 2)
    assert (await run.state(), undone) == ("waiting_children", [])
    why = await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
    assert "Waiting for the rollback of" in why.sentence
    assert why.details["children"][0] in why.sentence
    assert (await run.wait()).public_state == end
    assert undone == (["room", "own"] if has_own else ["room"])


@pytest.mark.parametrize("child", ["detached", "completed"])
async def test_a_parent_does_not_wait_for_a_child_that_is_not_rolled_back(sim, child):
    run = await planned(sim, "detached" if child == "detached" else "child", has_own=False)
    if child == "completed":
        [booking] = [one async for one in ff.runs(kind="book")]
        await booking.signal("done")
        await sim.settle()
    await run.cancel()
    assert await run.state() == "cancelled"


@pytest.mark.slow
async def test_a_parent_goes_on_when_the_rollback_of_its_child_has_failed(sim):
    run = await planned(sim, "stuck")
    await run.cancel()
    assert ((await run.wait()).public_state, undone) == ("cancelled", ["own"])


async def test_a_cancellation_without_a_rollback_ends_the_wait(sim):
    run = await planned(sim, "child")
    await run.cancel()
    await run.cancel(rollback=False)
    assert await run.state() == "cancelled"
    await sim.advance(2 * HOUR)
    assert undone == ["room"]


async def test_a_parent_that_has_undone_nothing_itself_can_be_replayed_with_its_journal(sim):
    run = await planned(sim, "child", has_own=False)
    await run.cancel()
    await run.wait()
    await run.replay(keep_journal=True)
    await sim.settle()
    assert await ff.runs(kind="book", state="suspended").count() == 1


async def test_a_parent_whose_worker_dies_as_it_is_cancelled_waits_too(sim):
    @ff.handler
    async def dying(task: Task) -> None:
        async def cancel_and_die():
            try:
                await ff.run(task.execution_id).cancel()
            finally:
                await sim.crash()

        await task.on_rollback("own", undone.append, "own")
        await task.submit(book, "room")
        await task.sleep(60)
        await task.step("last", cancel_and_die)

    await (await ff.submit(dying)).wait()
    assert undone == ["room", "own"]


async def test_the_end_of_a_rollback_does_not_cancel_a_child_that_it_has_submitted(sim):
    @ff.handler
    async def failing(task: Task) -> None:
        await task.on_rollback("later", task.submit, give_back, "room", delay=HOUR)
        raise Fatal("no")

    await ff.submit(failing)
    await sim.advance(2 * HOUR)
    assert undone == ["room"]
