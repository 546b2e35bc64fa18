"""Changed tools neither run the calls of finished turns nor give a call another call's record."""

import asyncio
from typing import Annotated

import pytest
from pydantic import Field
from pydantic_ai import Agent
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart, UserPromptPart
from pydantic_ai.models.function import FunctionModel

from flowfabric import FlowFabric, Task
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from flowfabric.testing import simulate
from tests.integrations.agents.chats import Chat
from tests.integrations.agents.scripted import scripted

pytestmark = pytest.mark.library


def shop(paid, version, *, asks=False, bound=1_000, name="refund", output=str):
    ff = FlowFabric()

    async def model(messages, info):
        last = messages[-1].parts[-1]
        if not isinstance(last, UserPromptPart):
            return ModelResponse([TextPart("done")])
        final = [ToolCallPart(tool.name, {"response": 1}) for tool in info.output_tools]
        return ModelResponse([ToolCallPart("refund", {"cents": int(last.content)}), *final])

    capabilities = [FlowFabricDurability()]
    agent = Agent(FunctionModel(model), name="shop", output_type=output, capabilities=capabilities)

    async def refund(cents):
        paid.append(cents)

    refund.__annotations__ = {"cents": Annotated[int, Field(le=bound)]}
    agent.tool_plain(name=name, requires_approval=asks)(refund)

    @ff.handler(version=version)
    async def chat(task: Task):
        while (text := (await task.wait_for_signal("say")).payload) != "bye":
            await run_agent(task, agent, text)

    return ff, chat


@pytest.mark.exhaustive
@pytest.mark.parametrize("version", [None, 1])
@pytest.mark.parametrize(
    ("old", "new", "said", "expected"),
    [
        ({"asks": True}, {}, ["900"], []),
        ({"bound": 50}, {}, ["900"], []),
        ({"bound": 50}, {}, ["900", "10"], [10]),
        ({"name": "other"}, {}, ["900"], []),
        ({"name": "other", "output": int}, {"output": int}, ["900"], []),
        ({}, {"bound": 50}, ["900"], [900]),
    ],
)
async def test_a_run_whose_finished_turn_would_change_waits_for_the_earlier_tools(
    caplog, *, version, old, new, said, expected
):
    paid = []
    ff, chat = shop(paid, version, **old)
    async with simulate(ff) as sim:
        sim.answers["refund"] = False
        run = await ff.submit(chat)
        for text in said:
            await run.signal("say", text)
            await sim.settle()
        await sim.deploy(shop(paid, version, **new)[0])
        await run.signal("say", "bye")
        await sim.settle()
        assert paid == expected
        assert "the tool call" in caplog.text
        caplog.clear()
        await sim.deploy(shop(paid, version, **old)[0])
        await sim.advance(3_600)
        assert await run.state() == "completed"
    assert paid == expected


async def test_a_call_in_a_journal_of_format_3_does_not_get_a_later_turns_record(monkeypatch, caplog):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 3)
    paid = []
    ff, chat = shop(paid, None, bound=50)
    async with simulate(ff) as sim:
        run = await ff.submit(chat)
        for text in ["900", "10"]:
            await run.signal("say", text)
            await sim.advance(1)
        await sim.deploy(shop(paid, None)[0])
        await run.signal("say", "bye")
        await sim.settle()
    assert "would get the record of a call in another turn" in caplog.text
    assert paid == [10]
    caplog.clear()


@pytest.mark.parametrize("journal_format", [2, 3, 4, 5, 6])
async def test_a_change_that_leaves_finished_turns_alone_applies_to_later_ones(monkeypatch, journal_format):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", journal_format)
    paid = []
    ff, chat = shop(paid, 1, bound=50)
    async with simulate(ff) as sim:
        run = await ff.submit(chat)
        for text in ["900", "10", "20"]:
            await run.signal("say", text)
        await sim.deploy(shop(paid, 2, bound=100)[0])
        for text in ["70", "bye"]:
            await run.signal("say", text)
            await sim.settle()
        assert await run.state() == "completed"
    assert paid == [10, 20, 70]


@pytest.mark.parametrize("ending", ["retry", "timeout"])
async def test_an_agent_may_run_after_another_ones_tool_has_failed_or_timed_out(ff, sim, ending):
    calls, errors = [], [ConnectionError()]
    agent, aide = scripted(calls, ["flaky a"], ["price b"]), scripted(calls, ["price c"], name="aide")

    @agent.tool
    async def flaky(ctx, item: str) -> str:
        if ending == "timeout":
            await ctx.deps.wait_for_signal("never")
        if errors:
            raise errors.pop()
        return item

    @ff.handler(version=1, retries=1)
    async def work(task: Task):
        try:
            async with asyncio.timeout(60):
                await run_agent(task, agent, "go", deps=task)
        except TimeoutError:
            pass
        finally:
            await run_agent(task, aide, "tidy up")
        await task.sleep(60)

    run = await ff.submit(work)
    await sim.advance(600)
    assert await run.state() == "completed"
    assert calls.count("price c") == 1
    assert calls.count("price b") == (ending == "retry")


async def test_a_retry_does_not_take_the_responses_of_an_agent_that_has_cleaned_up():
    ff, paid, outages = FlowFabric(), [], [ConnectionError()]

    async def model(messages, info):
        if messages[0].parts[-1].content == "apologise":
            return ModelResponse([TextPart("sorry")])
        if len(messages) > 3:
            return ModelResponse([TextPart("paid")])
        return ModelResponse([ToolCallPart("pay", {"cents": len(messages)})])

    agent = Agent(FunctionModel(model), name="shop", capabilities=[FlowFabricDurability()])

    @agent.tool_plain
    async def pay(cents: int) -> None:
        if outages:
            raise outages.pop()
        paid.append(cents)

    @ff.handler(retries=1)
    async def chat(task: Task):
        try:
            return (await run_agent(task, agent, "pay twice")).output
        except ConnectionError:
            await run_agent(task, agent, "apologise")
            raise

    async with simulate(ff):
        assert await (await ff.submit(chat)).result() == "paid"
    assert paid == [1, 3]


@pytest.mark.parametrize("failing", ["first request", "tool", "second request"])
async def test_each_item_of_a_loop_keeps_the_answer_of_its_own_agent(failing):
    ff, looked_up, outages = FlowFabric(), [], {failing}

    def fail_at(point):
        if point in outages:
            outages.clear()
            raise ConnectionError

    async def model(messages, info):
        ticket = messages[0].parts[-1].content
        fail_at("first request" if len(messages) == 1 else "second request")
        first = len(messages) == 1
        return ModelResponse([ToolCallPart("look_up", {"ticket": ticket}) if first else TextPart(ticket)])

    agent = Agent(FunctionModel(model), name="desk", capabilities=[FlowFabricDurability()])

    @agent.tool_plain
    async def look_up(ticket: str) -> None:
        fail_at("tool")
        looked_up.append(ticket)

    @ff.handler(retries=1)
    async def answer(task: Task):
        answers, failures = [], []
        for ticket in "abc":
            try:
                answers.append((await run_agent(task, agent, ticket)).output)
            except ConnectionError as error:
                failures.append(error)
        if failures:
            raise failures[0]
        return answers

    async with simulate(ff):
        assert await (await ff.submit(answer)).result(timeout=20) == list("abc")
    assert sorted(looked_up) == list("abc")


@pytest.mark.parametrize("option", ["stop", "steer"])
async def test_an_added_signal_holds_an_open_run_back_unless_its_version_leaves_it_out(option, caplog):
    def release(version, options_for):
        ff = FlowFabric()
        chat = Chat(ff)

        @ff.handler(name="ask", version=version)
        async def ask(task: Task):
            return (await run_agent(task, chat.agent, "do refund", **options_for(task))).output

        return ff, ask

    old, ask = release(1, lambda _: {})
    for is_guarded in (True, False):
        new, _ = release(
            2, lambda task, skips=is_guarded: {} if skips and task.version < 2 else {option: "s"}
        )
        async with simulate(old) as sim:
            run = await old.submit(ask)
            await sim.deploy(new)
            await run.approve("refund", by="ada")
            await sim.settle()
            assert await run.state() == ("completed" if is_guarded else "waiting")
    assert "held back" in caplog.text
    caplog.clear()
