"""An agent in a handler repeats nothing that it has finished."""

from collections import Counter

import pytest
from pydantic_ai import Agent, DeferredToolRequests
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.usage import RequestUsage

from flowfabric import FlowFabric, RunFailed, Task
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from flowfabric.testing import crash_at_each_step, simulate


class Shop:
    """An agent that asks for two prices at once, pays, and repeats what the payment said."""

    def __init__(self, *, failures=0, **options):
        self.ff, self.calls = FlowFabric(), Counter()

        async def model(messages, info):
            turn, answers = len(messages) // 2, [part.content for part in messages[-1].parts]
            self.calls[f"model {turn}"] += 1
            if turn == 0:
                parts = [ToolCallPart("price", {"item": item}) for item in ("lamp", "carpet")]
            else:
                parts = [ToolCallPart("pay", {"prices": answers}) if turn == 1 else TextPart(answers[0])]
            return ModelResponse(parts, usage=RequestUsage(input_tokens=7, output_tokens=3))

        self.agent = Agent(
            FunctionModel(model),
            name="buyer",
            capabilities=[FlowFabricDurability()],
        )

        @self.agent.tool_plain
        async def price(item: str) -> int:
            self.calls[item] += 1
            if self.calls[item] <= failures:
                raise ConnectionError
            return len(item)

        @self.agent.tool_plain(requires_approval=True)
        async def pay(prices: list[int]) -> str:
            self.calls["pay"] += 1
            return f"paid {prices}"

        @self.ff.handler
        async def buy(task: Task) -> str:
            return (await run_agent(task.with_options(retries=failures), self.agent, "buy", **options)).output


YES = {"pay": {"approved": True}}


@pytest.mark.slow
async def test_a_crash_repeats_only_the_call_that_it_interrupts():
    shop, repeated = Shop(), []
    async for crash in crash_at_each_step(shop.ff, "buy", answers=YES):
        assert crash.result == "paid [4, 6]", crash.place
        repeated += (shop.calls - Counter(shop.calls.keys())).elements()
        shop.calls.clear()
    assert repeated == ["model 0", "lamp", "carpet", "model 1", "pay", "model 2"]


async def test_a_refused_tool_is_not_called_and_the_model_learns_why():
    shop = Shop(approval={"of": ["ada"]})
    async with simulate(shop.ff) as sim:
        run = await shop.ff.submit("buy")
        await sim.settle()
        assert await run.state() == "suspended"
        assert [one.question async for one in shop.ff.approvals(of="ada")] == [
            'Call pay with {"prices":[4,6]}?'
        ]
        await run.refuse("pay", by="ada", comment="too dear")
        assert await run.result() == "too dear"
    assert "pay" not in shop.calls


async def test_the_names_of_steps_stay_as_stored_journals_have_them():
    shop = Shop()
    async with simulate(shop.ff) as sim:
        run = await shop.ff.submit("buy")
        await sim.settle()
        journal = await shop.ff.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
    assert {entry.name for entry in journal.entries if "buyer" in entry.name} == {
        "buyer__model.request",
        "buyer__function_toolset__<agent>.call_tool:price",
    }


async def test_a_limit_stops_the_agent_before_the_request_that_might_pass_it():
    shop = Shop(reserve_tokens=50)
    async with simulate(shop.ff) as sim:
        sim.answers.update(YES)
        run = await shop.ff.submit("buy", limits={"tokens": 69})
        with pytest.raises(RunFailed, match="BudgetExceeded"):
            await run.result()
    assert [name for name in shop.calls if "model" in name] == ["model 0", "model 1"]


async def test_the_options_of_the_task_retry_a_tool():
    shop = Shop(failures=2)
    async with simulate(shop.ff) as sim:
        sim.answers.update(YES)
        assert await (await shop.ff.submit("buy")).result() == "paid [4, 6]"
    assert (shop.calls["lamp"], shop.calls["model 0"]) == (3, 1)


async def test_agents_in_branches_wait_together_and_keep_their_own_steps():
    shop = Shop()

    @shop.ff.handler
    async def both(task: Task):
        return [one.output for one in await task.gather(*(run_agent(task, shop.agent, "buy") for _ in "ab"))]

    async with simulate(shop.ff) as sim:
        run = await shop.ff.submit(both)
        await sim.settle()
        assert await run.state() == "suspended"
        sim.answers.update(YES)
        assert await run.result() == ["paid [4, 6]"] * 2
    assert set(shop.calls.values()) == {2}


async def test_a_tool_may_delegate_to_another_agent():
    ff = FlowFabric()
    outer, inner = (Agent("test", name=name, capabilities=[FlowFabricDurability()]) for name in "ab")

    @outer.tool_plain
    async def delegate() -> bool:
        return bool((await inner.run("hello")).output)

    @ff.handler
    async def ask(task: Task):
        return (await run_agent(task, outer, "hello")).output

    async with simulate(ff):
        assert await (await ff.submit(ask)).result() == '{"delegate":true}'


async def test_outside_of_a_handler_the_agent_works_as_ever():
    result = await Shop().agent.run("buy", output_type=[str, DeferredToolRequests])
    assert [call.tool_name for call in result.output.approvals] == ["pay"]


async def test_an_agent_without_the_capability_is_refused():
    with pytest.raises(TypeError, match="FlowFabricDurability"):
        await run_agent(None, Agent("test"), "hello")
