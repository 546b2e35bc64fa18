"""An agent's own methods are recorded like ``run_agent`` between steps, and are plain calls inside one."""

import asyncio

import pytest
from pydantic_ai import Agent, DeferredToolRequests, FunctionToolset
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel

from flowfabric import SyncTask, Task, errors, step
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from tests.integrations.agents.scripted import places, scripted
from tests.support.simulations import also_served

pytestmark = pytest.mark.library

ONCE = ["agent 0", "price a", "agent 1"]


async def with_run(agent):
    return (await agent.run("go")).output


async def with_run_stream(agent):
    async with agent.run_stream("go") as result:
        return await result.get_output()


async def with_run_stream_events(agent):
    async with agent.run_stream_events("go") as events:
        return [event async for event in events][-1].result.output


async def with_iter(agent):
    async with agent.iter("go") as agent_run:
        async for _node in agent_run:
            pass
    return agent_run.result.output


def with_run_sync(agent):
    with asyncio.Runner():  # Pydantic AI would leave an event loop of its own open.
        return agent.run_sync("go").output


every_method = pytest.mark.parametrize("ask", [with_run, with_run_stream, with_run_stream_events, with_iter])


@every_method
@also_served
async def test_an_agent_that_is_run_directly_repeats_no_call_after_a_wait(ff, sim, ask):
    agent = scripted(calls := [], ["price a"])

    @ff.handler
    async def work(task: Task) -> str:
        answer = await ask(agent)
        await task.sleep(60)
        return answer

    run = await ff.submit(work)
    await sim.settle()
    await sim.crash()
    assert (await run.result(), calls) == ("A", ONCE)


@pytest.mark.parametrize("ask", [with_run, with_run_stream_events, with_iter])
async def test_its_approval_holds_no_worker(ff, sim, ask):
    agent = scripted(calls := [], ["pay a"])

    @ff.handler
    async def work(task: Task) -> str:
        return await ask(agent)

    run = await ff.submit(work)
    await sim.settle()
    assert await run.state() == "suspended"
    await run.approve("pay", by="ada")
    assert (await run.result(), calls) == ("paid-a", ["agent 0", "pay a", "agent 1"])


async def test_its_steps_have_the_names_that_run_agent_gives_them(ff, sim):
    agent = scripted([], ["price a", "price b"], ["price c"])

    @ff.handler
    async def work(task: Task, how: str) -> None:
        await (agent.run("go") if how == "directly" else run_agent(task, agent, "go"))

    runs = [await ff.submit(work, how) for how in ("directly", "otherwise")]
    await sim.settle()
    assert await places(sim, runs[0]) == await places(sim, runs[1])


@pytest.mark.parametrize("ask", [with_run_sync, lambda a: asyncio.run(with_run(a))])
async def test_a_sync_handler_records_its_agent(ff, sim, ask):
    agent = scripted(calls := [], ["price a"], ["pay b"])

    @ff.handler
    def work(task: SyncTask) -> str:
        return ask(agent)

    run = await ff.submit(work)
    await sim.settle()
    await sim.crash()
    await run.approve("pay", by="ada")
    assert (await run.result(), calls) == ("A paid-b", [*ONCE, "pay b", "agent 2"])


@pytest.mark.parametrize("is_sync", [False, True])
async def test_a_retried_step_runs_its_agent_again(ff, sim, is_sync):
    agent, answers = scripted(calls := [], ["price a"]), []

    def fail_once(answer):
        answers.append(answer)
        if len(answers) == 1:
            raise ConnectionError
        return answer

    @step(retries=1)
    async def ask() -> str:
        return fail_once(await with_run(agent))

    @step(retries=1)
    def ask_in_thread() -> str:
        return fail_once(with_run_sync(agent))

    @ff.handler
    async def work(task: Task) -> str:
        return await task.step(ask_in_thread if is_sync else ask)

    assert (await (await ff.submit(work)).result(), answers, calls) == ("A", ["A", "A"], ONCE * 2)


async def test_a_step_that_a_crash_has_interrupted_gets_the_answers_to_its_new_prompts(ff, sim):
    tickets, labels, crashes = ["a", "b", "c"], {}, [sim.crash]

    async def respond(messages, _info):
        if (ticket := messages[0].parts[0].content) == "c" and crashes:
            await crashes.pop()()
        return ModelResponse([TextPart(ticket.upper())])

    agent = Agent(FunctionModel(respond), name="agent", capabilities=[FlowFabricDurability()])

    @step
    async def label_open_tickets() -> None:
        while tickets:
            labels[tickets[0]] = (await agent.run(tickets[0])).output
            del tickets[0]

    @ff.handler
    async def work(task: Task) -> None:
        await label_open_tickets()

    await (await ff.submit(work)).result()
    assert labels == {"a": "A", "b": "B", "c": "C"}


async def test_inside_a_step_a_run_takes_any_model_and_toolset(ff, sim):
    agent = scripted([])

    def extra() -> int:
        return 7

    @step
    async def ask() -> str:
        model = TestModel(call_tools=["extra"])
        return (await agent.run("go", model=model, toolsets=[FunctionToolset([extra])])).output

    @ff.handler
    async def work(task: Task) -> str:
        return await ask()

    run = await ff.submit(work)
    assert (await run.result(), await places(sim, run)) == ('{"extra":7}', {"ask #0"})


@pytest.mark.parametrize("how", ["stream", "thread", "method"])
async def test_a_step_around_the_whole_run_records_it(ff, sim, how):
    agent = scripted(calls := [], ["price a"])

    @ff.handler
    async def work(task: Task) -> str:
        if how == "stream":
            answer = await task.step(with_run_stream, agent)
        elif how == "thread":
            answer = await task.step("ask", asyncio.to_thread, with_run_sync, agent)
        else:
            answer = (await task.step("ask", agent.run, "go")).output
        await task.sleep(60)
        return answer

    run = await ff.submit(work)
    await sim.settle()
    await sim.crash()
    assert (await run.result(), calls) == ("A", ONCE)


@pytest.mark.parametrize("how", ["thread", "sync stream", "stream in another loop"])
async def test_a_run_that_cannot_be_recorded_is_refused_before_any_call(ff, sim, how):
    agent = scripted(calls := [], ["price a"])

    @ff.handler(retries=3)
    async def in_thread(task: Task) -> None:
        await asyncio.to_thread(with_run_sync, agent)

    @ff.handler(retries=3)
    def streaming(task: SyncTask) -> None:
        with asyncio.Runner() as runner:
            agent.run_stream_sync("go").get_output() if how == "sync stream" else runner.run(with_iter(agent))

    run = await ff.submit(in_thread if how == "thread" else streaming)
    await sim.settle()
    assert (await run.state(), calls) == ("failed", [])
    with pytest.raises(errors.FlowFabricError, match="cannot be recorded here"):
        await run.result()


async def test_in_a_handler_without_task_the_agent_works_as_outside(ff, sim):
    agent = scripted([], ["pay a"])

    @ff.handler
    async def work() -> int:
        return len((await agent.run("go", output_type=[str, DeferredToolRequests])).output.approvals)

    run = await ff.submit(work)
    assert (await run.result(), await places(sim, run)) == (1, set())


async def test_a_run_of_an_earlier_release_goes_on_without_records(ff, sim, monkeypatch):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 6)
    agent = scripted([], ["price a"])

    @ff.handler
    async def work(task: Task) -> str:
        answer = await with_run(agent)
        await task.step("save", str, answer)
        await task.sleep(60)
        return answer

    run = await ff.submit(work)
    assert await run.result() == "A"
    assert not any("agent" in place for place in await places(sim, run))
