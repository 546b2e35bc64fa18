"""An agent in a handler repeats nothing that it has finished, and every call keeps its own result."""

import asyncio
import threading
from collections import Counter

import pytest
from pydantic_ai import Agent, DeferredToolRequests, RunContext
from pydantic_ai.capabilities import Hooks
from pydantic_ai.toolsets import FunctionToolset, WrapperToolset

from flowfabric import Task
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from flowfabric.testing import crash_at_each_step
from tests.integrations.agents.scripted import places, scripted


@pytest.fixture
def calls():
    return []


def delegating(calls, name, inner):
    agent = scripted(calls, ["delegate it"], name=name)

    @agent.tool_plain
    async def delegate(item: str) -> str:
        return (await inner.run(item)).output

    return agent


@pytest.mark.exhaustive
@pytest.mark.slow
async def test_a_crash_repeats_only_the_calls_that_it_interrupts(ff, calls):
    agent = scripted(calls, ["price a", "price b", "pay c"])

    @ff.handler(version=1)
    async def buy(task: Task):
        return (await run_agent(task, agent, "buy")).output

    async for crash in crash_at_each_step(ff, buy, answers={"pay": True}):
        assert crash.result == "A B paid-c", crash.place
        repeated = set(Counter(calls) - Counter(set(calls)))
        assert len(repeated) <= crash.place.startswith("in ") or repeated <= {"price a", "price b"}, (
            crash.place
        )
        calls.clear()


@pytest.mark.slow
async def test_tools_run_together_and_keep_their_results_whichever_begins_first(ff, sim, calls):
    hooks, running, first = Hooks(), asyncio.Barrier(2), ["a", "b"]
    began = {item: threading.Event() for item in first}
    agent = scripted(calls, ["meet a", "meet b"], capabilities=[hooks])

    @hooks.on.before_tool_execute
    def in_a_thread(ctx, *, call, tool_def, args):
        if args["item"] != first[0]:
            began[first[0]].wait()
            threading.Event().wait(0.02)
        began[args["item"]].set()
        return args

    @agent.tool_plain
    async def meet(item: str) -> str:
        await running.wait()
        return item

    @ff.handler(version=1)
    async def work(task: Task):
        outputs.append((await run_agent(task, agent, "go")).output)
        first.reverse()
        for event in began.values():
            event.clear()
        await task.sleep(60)

    outputs = []
    await (await ff.submit(work)).result()
    assert outputs == ["a b", "a b"]


@pytest.mark.slow
async def test_a_failing_tool_lets_the_others_finish_so_that_a_retry_does_not_repeat_them(ff, sim, calls):
    agent, has_failed = scripted(calls, ["mail a", "flaky b"]), asyncio.Event()

    @agent.tool_plain
    async def mail(item: str) -> str:
        calls.append("mail")
        await has_failed.wait()
        await asyncio.sleep(0.02)
        return "sent"

    @agent.tool_plain
    async def flaky(item: str) -> str:
        if not has_failed.is_set():
            has_failed.set()
            raise ConnectionError
        return item

    @ff.handler(retries=1)
    async def work(task: Task):
        return (await run_agent(task, agent, "go")).output

    assert await (await ff.submit(work)).result() == "sent b"
    assert calls == ["agent 0", "mail", "agent 1"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["task.gather", "asyncio.gather", "wait_for"])
async def test_agents_in_branches_wait_without_a_worker_and_keep_their_own_steps(ff, sim, calls, how):
    agent = scripted(calls, ["price a", "pay b"], streams=how == "task.gather")

    @ff.handler(version=1)
    async def both(task: Task):
        runs = (run_agent(task, agent, "buy") for _ in range(2))
        if how == "wait_for":
            return [(await asyncio.wait_for(one, 3_600)).output for one in runs]
        return [one.output for one in await (task if how == "task.gather" else asyncio).gather(*runs)]

    run = await ff.submit(both)
    await sim.settle()
    assert await run.state() == "suspended"
    sim.answers["pay"] = True
    assert await run.result() == ["A paid-b"] * 2
    assert set(Counter(calls).values()) == {2}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["race", "timeout"])
async def test_an_agent_that_is_given_up_withdraws_its_question_and_stays_given_up(ff, sim, calls, how):
    agent = scripted(calls, ["price a", "pay b"])

    @ff.handler(version=1)
    async def work(task: Task):
        if how == "race":
            await task.race(run_agent(task, agent, "buy"), task.sleep(60))
        else:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(60):
                    await run_agent(task, agent, "buy")
        await task.wait_for_signal("end")

    run = await ff.submit(work)
    assert await sim.waits(run) == ["pay"]
    await sim.advance(61)
    assert await sim.waits(run) == ["end"]
    await run.signal("end")
    await run.result()
    assert calls == ["agent 0", "price a"]


@pytest.mark.slow
async def test_an_agent_at_any_depth_of_delegation_may_wait_for_an_approval(ff, sim, calls):
    agent = scripted(calls, ["price a", "price b"], ["pay c"], name="innermost")
    for depth in range(4):  # the names of the deepest steps are digests
        agent = delegating(calls, f"level{depth}", agent)

    @ff.handler(version=1)
    async def work(task: Task):
        return (await run_agent(task, agent, "go")).output

    run = await ff.submit(work)
    await sim.settle()
    assert await run.state() == "suspended"
    await run.approve("pay", by="ada")
    assert await run.result() == "A B paid-c"
    assert set(Counter(calls).values()) == {1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_old_names", "expected"),
    [
        (
            False,
            {
                "lead__model.request #0",
                "tool delegate/0 > lead__delegate[0] > aide__model.request #0",
                "tool delegate/0 > lead__delegate[0] > tool price/0 > aide__price #0",
                "tool delegate/0 > lead__delegate[0] > tool price/1 > aide__price #0",
                "tool delegate/0 > lead__delegate[0] > pay[0] question #0",
            },
        ),
        (
            True,
            {
                "lead__model.request #0",
                "lead__delegate[0] > body/0 > run/0 > aide__model.request #0",
                "lead__delegate[0] > body/0 > run/0 > aide__price #0",
                "lead__delegate[0] > body/0 > run/0 > aide__price #1",
                "lead__delegate[0] > body/0 > run/0 > pay[0] question #0",
            },
        ),
    ],
)
async def test_steps_have_the_names_of_stored_journals(
    ff, sim, calls, monkeypatch, *, has_old_names, expected
):
    if has_old_names:
        monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 2)
    agent = delegating(calls, "lead", scripted(calls, ["price a", "price b", "pay c"], name="aide"))

    @ff.handler
    async def work(task: Task):
        await run_agent(task, agent, "go")

    run = await ff.submit(work)
    await sim.settle()
    assert await places(sim, run) == expected


@pytest.mark.slow
async def test_hooks_and_tools_outside_steps_may_call_the_task(ff, sim, calls):
    agent = scripted(calls, ["ask a", "ask b"])

    @agent.instructions
    async def instructions(ctx: RunContext) -> str:
        return await ctx.deps.step("instructions", str)

    @agent.tool(durable=False)
    async def ask(ctx: RunContext, item: str) -> str:
        return (await ctx.deps.wait_for_signal(item)).payload

    @ff.handler(version=1)
    async def work(task: Task):
        return (await run_agent(task, agent, "go", deps=task)).output

    run = await ff.submit(work)
    for name in "ba":
        await sim.settle()
        assert await run.state() == "suspended"
        await run.signal(name, name * 2)
    assert await run.result() == "aa bb"
    assert {"instructions #1", "tool ask/1 > b #0"} <= await places(sim, run)


@pytest.mark.slow
async def test_an_agent_in_the_event_loop_of_a_plain_tool_is_a_part_of_that_step(ff, sim, calls):
    agent, aide = scripted(calls, ["delegate it"]), scripted(calls, ["price a"], name="aide", streams=True)

    @agent.tool_plain
    def delegate(item: str) -> str:
        return asyncio.run(aide.run(item)).output

    @ff.handler
    async def work(task: Task):
        return (await run_agent(task, agent, "go")).output

    assert await (await ff.submit(work)).result() == "A"


@pytest.mark.slow
async def test_the_connection_of_a_toolset_keeps_no_waiting_handler_on_its_worker(ff, sim):
    class Connected(WrapperToolset):
        async def __aenter__(self):
            self.reading = asyncio.create_task(asyncio.sleep(3_600))
            return self

        async def __aexit__(self, *_):
            self.reading.cancel()

    tools = FunctionToolset(id="remote")
    tools.add_function(lambda: "done", name="drop", requires_approval=True)
    agent = Agent("test", name="a", toolsets=[Connected(tools)], capabilities=[FlowFabricDurability()])

    @ff.handler
    async def work(task: Task):
        await run_agent(task, agent, "go")

    run = await ff.submit(work)
    await sim.settle()
    assert await run.state() == "suspended"


async def test_outside_of_a_handler_the_agent_works_as_ever(calls):
    agent = scripted(calls, ["price a", "pay b"], streams=True)
    result = await agent.run("buy", output_type=[str, DeferredToolRequests])
    assert [call.tool_name for call in result.output.approvals] == ["pay"]


async def test_an_agent_without_the_capability_is_refused():
    with pytest.raises(TypeError, match="FlowFabricDurability"):
        await run_agent(None, Agent("test"), "hello")
