"""A handler without parameters refuses an input when it is submitted, but not one that is stored."""

from contextlib import nullcontext

import pytest

from flowfabric import Every, Fatal, Flow, RunFailed, Task
from flowfabric.client.submissions import Submissions
from flowfabric.errors import InvalidInput
from tests.support.editions import earlier_workers
from tests.support.simulations import on


@pytest.fixture
def tick(ff):
    @ff.handler
    async def tick() -> None: ...

    return tick


def flow_with(value):
    flow = Flow("ticks")
    flow.add("tick", value)
    return flow


SUBMISSIONS = {
    "one": lambda ff, value: ff.submit("tick", value),
    "many": lambda ff, value: ff.submit_many("tick", [None, value]),
    "a flow": lambda ff, value: ff.submit_flow(flow_with(value)),
    "a schedule": lambda ff, value: ff.create_schedule(repr(value), Every(60), "tick", value),
}


@pytest.mark.parametrize("way", SUBMISSIONS)
async def test_only_an_empty_input_is_accepted(ff, tick, sim, way):
    for value in (0, "", {"id": 7}):
        with pytest.raises(InvalidInput, match="has no parameters"):
            await SUBMISSIONS[way](ff, value)
    assert await ff.runs().count() == 0
    for value in (None, {}):
        await SUBMISSIONS[way](ff, value)
    await sim.advance(60)
    assert await ff.runs(state="completed").count() == await ff.runs().count() > 0
    assert sim.warnings == []


@on("memory", "http")
async def test_a_submitter_without_the_handler_is_refused_by_its_declaration(ff, tick, sim):
    await sim.settle()
    stranger = Submissions({}, ff.namespace)
    [refused, accepted] = await stranger.creations(ff.engine, "tick", [1, {}], {})
    with pytest.raises(InvalidInput, match="has no parameters"):
        await ff.engine.execute(refused)
    await ff.engine.execute(accepted)
    assert await ff.runs().count() == 1


async def test_a_hook_without_parameters_runs(ff, tick, sim):
    @ff.handler(on_failure=tick)
    async def fail() -> None:
        raise Fatal("no")

    await ff.submit(fail)
    await sim.settle()
    assert await ff.runs(kind="tick", state="completed").count() == 1
    assert sim.warnings == []


async def test_an_input_from_before_the_parameter_was_removed_is_reported_once(ff, sim):
    runs = await ff.submit_many("later", [1, 2])
    ff.handler(name="later")(lambda: None)
    for run in runs:
        await run.result()
    assert [one.code for one in sim.warnings] == ["input_ignored"]


@pytest.mark.parametrize("is_earlier", [False, True])
async def test_only_a_run_of_an_earlier_release_may_give_its_child_such_an_input(
    ff, tick, simulating, is_earlier
):
    @ff.handler
    async def parent(task: Task) -> None:
        await task.call(tick, 1)

    with earlier_workers() if is_earlier else nullcontext():
        async with simulating(ff):
            with nullcontext() if is_earlier else pytest.raises(RunFailed, match="has no parameters"):
                await (await ff.submit(parent)).result()
