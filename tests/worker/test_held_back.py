"""Work that the worker's code cannot go on with waits for other code, and has not failed."""

import asyncio
from dataclasses import make_dataclass
from typing import Any

import pytest

from flowfabric import FlowFabric, Run, Task
from flowfabric.contracts.explaining import ExplainExecutionArgs, Explanation
from flowfabric.contracts.states import PublicState
from flowfabric.reruns.interrupts import HeldBackInterrupt
from tests.worker.stage import settled


async def explained(sim, run: Run[Any], words: str) -> Explanation:
    """The explanation, which has these words once all has run that can."""
    await sim.settle()
    found = await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
    assert words in found.sentence
    return found


def release(**fields: type) -> FlowFabric:
    """A release of the program whose plan has these fields."""
    version = FlowFabric()
    plan = make_dataclass("Plan", fields.items())

    def think() -> Any:
        return plan(**{name: kind() for name, kind in fields.items()})

    think.__annotations__["return"] = plan

    @version.handler
    async def agent(task: Task) -> str:
        thought: Any = await task.step("think", think)
        await task.wait_for_signal("go")
        return f"plan {thought.text!r}"

    return version


async def test_a_result_that_its_reader_does_not_expect_fails_nothing(ff, sim) -> None:
    @ff.handler
    async def give() -> str:
        return "five"

    @ff.handler
    async def take(task: Task) -> None:
        await task.inputs(int)

    flow = ff.flow("hand over")
    flow.add(take, after=flow.add(give))
    run = await ff.submit_flow(flow)
    await explained(sim, run.member("take"), "upstream member 'give' does not fit its type: not a valid int")


async def test_a_deployment_that_breaks_a_recorded_type_can_be_taken_back(ff, sim) -> None:
    run = await ff.submit("agent")
    await sim.deploy(release(text=str))
    assert await settled(sim, run) is PublicState.SUSPENDED
    await sim.deploy(release(text=str, cost=int))
    await run.signal("go")
    told = await explained(sim, run, "the recorded result of step 'think' does not fit its type")
    view = await run.view()
    assert (view.public_state, view.total_attempt_count) == (PublicState.WAITING, 1)
    assert "missing required field `cost`" in told.sentence
    await sim.deploy(release(text=str))
    assert await run.result() == "plan ''"


async def test_an_input_that_does_not_fit_uses_no_retry_and_fails_nothing(ff, sim) -> None:
    old, new = FlowFabric(), FlowFabric()

    @old.handler(name="double")
    async def double_number(number: int) -> int:
        return 2 * number

    @new.handler(name="double")
    async def double_anything(value: int | str) -> int:
        return 2 * int(value)

    run = await ff.submit("double", "21")
    await sim.deploy(old)
    told = await explained(sim, run, "the input does not fit the handler's type: not a valid int")
    assert told.details["times"] == 1
    view = await run.view()
    assert (view.public_state, view.total_attempt_count) == (PublicState.WAITING, 1)
    await sim.deploy(new)
    assert await run.result() == 42


async def test_a_step_whose_place_holds_a_wait_waits_for_the_code_that_waited(ff, sim) -> None:
    old, new = FlowFabric(), FlowFabric()

    @old.handler(name="place")
    async def waiting(task: Task) -> str:
        return (await task.wait_for_signal("place")).name

    @new.handler(name="place")
    async def stepping(task: Task) -> int:
        return await task.step("place", int)

    run = await ff.submit("place")
    await sim.deploy(old)
    assert await settled(sim, run) is PublicState.SUSPENDED
    await sim.deploy(new)
    await run.signal("place")
    await explained(sim, run, "'place' is a step, and the journal has a wait there")
    await sim.deploy(old)
    assert await run.result() == "place"


@pytest.mark.parametrize("others", [0, 1], ids=["alone", "in a branch"])
async def test_an_answer_that_another_release_has_asked_for_waits_for_it(ff, sim, others: int) -> None:
    old, new = FlowFabric(), FlowFabric()

    @old.handler(name="pay")
    async def in_cents(task: Task) -> Any:
        wait = task.wait_for_signal("paid", payload_type=int)
        [paid, *_] = await asyncio.gather(wait, asyncio.sleep(0)) if others else [await wait]
        return paid.payload, (await task.wait_for_signal("packed")).payload

    @new.handler(name="pay")
    async def in_words(task: Task) -> Any:
        wait = task.wait_for_signal("paid", payload_type=str)
        await asyncio.gather(wait, asyncio.sleep(0)) if others else await wait

    run = await ff.submit("pay")
    await run.signal("paid", 3)
    await sim.deploy(old)
    assert await settled(sim, run) is PublicState.SUSPENDED
    await sim.deploy(new)
    await run.signal("packed", 4)
    await explained(sim, run, "the answer to 'paid' does not fit its type any more")
    await sim.deploy(old)
    assert await run.result() == [3, 4]


@pytest.mark.parametrize("how", ["in a group", "kept by the handler"])
async def test_a_branch_that_cannot_go_on_holds_the_whole_work_back(ff, sim, how: str) -> None:
    async def branch(task: Task) -> None:
        if how == "in a group":
            raise HeldBackInterrupt("the recorded place is another one")
        task._runtime.leased.hold_back("the recorded place is another one")

    @ff.handler
    async def branching(task: Task) -> str:
        if how == "in a group":
            async with asyncio.TaskGroup() as group:
                group.create_task(branch(task))
        await asyncio.gather(branch(task), return_exceptions=True)
        return "went on"

    run = await ff.submit(branching)
    await explained(sim, run, "the recorded place is another one")
    assert await run.state() is PublicState.WAITING
