"""An agent's usage includes that of the agents that it runs, and is the same in every run of the handler."""

from contextlib import suppress

import pytest
from pydantic import BaseModel
from pydantic_ai import Agent, ModelRetry, RunContext, TextOutput, UsageLimits
from pydantic_ai.exceptions import UsageLimitExceeded
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.usage import RequestUsage, RunUsage

from flowfabric import Task
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from tests.integrations.agents.scripted import scripted


class Answer(BaseModel):
    text: str


def model(tokens, *first_parts, **options):
    def respond(messages, info):
        last = [ToolCallPart(tool.name, {"text": "ok"}) for tool in info.output_tools] or [TextPart("ok")]
        parts = list(first_parts) if first_parts and len(messages) == 1 else last
        return ModelResponse(parts, usage=RequestUsage(input_tokens=tokens - 1, output_tokens=1))

    return FunctionModel(respond, **options)


def durable(name, model, *capabilities, **options):
    return Agent(model, name=name, capabilities=[*capabilities, FlowFabricDurability()], **options)


async def usage_in_two_runs(ff, agent, prompt="hi", *, agents=1, retries=0, **options):
    """Return the usage that both runs see, and the tokens that the budget has counted."""
    seen, budget = [], await ff.create_budget("models", hard={"tokens": 10_000})

    @ff.handler(version=1)
    async def ask(task: Task) -> None:
        usage, patient = RunUsage(), task.with_options(retries=retries)
        with suppress(UsageLimitExceeded, LookupError):
            await task.gather(
                *(run_agent(patient, agent, prompt, usage=usage, **options) for _ in range(agents))
            )
        seen.append(usage)
        await task.sleep(60)

    await (await ff.submit(ask, budgets=["models"])).result()
    assert len(seen) > 1
    assert all(usage == seen[0] for usage in seen)
    return seen[0], (await budget.status()).usage.get("tokens", 0)


@pytest.mark.parametrize("make", [durable, lambda _, model: Agent(model)], ids=["durable", "plain"])
async def test_concurrent_tools_each_add_the_usage_of_their_delegate_once(ff, sim, make):
    inner, outer = make("inner", model(100)), scripted([], ["ask a", "ask b", "price c"])

    @outer.tool
    async def ask(ctx: RunContext, item: str) -> str:
        return (await inner.run(item, usage=ctx.usage)).output

    usage, _ = await usage_in_two_runs(ff, outer)
    assert (usage.total_tokens, usage.requests, usage.tool_calls) == (220, 4, 3)


async def test_an_agent_that_its_delegate_has_brought_to_a_limit_stays_stopped(ff, sim):
    calls = []
    inner, outer = durable("inner", model(85)), scripted(calls, ["ask a"], ["price b"])

    @outer.tool
    async def ask(ctx: RunContext, item: str) -> str:
        return (await inner.run(item, usage=ctx.usage)).output

    usage, counted = await usage_in_two_runs(ff, outer, usage_limits=UsageLimits(total_tokens_limit=100))
    assert (usage.total_tokens, counted, calls) == (105, 105, ["agent 0", "agent 1"])


@pytest.mark.parametrize("retries", [0, 1])
async def test_a_tool_that_fails_keeps_the_usage_of_its_delegates(ff, sim, retries):
    inner, middle, outer = durable("inner", model(100)), scripted([], ["ask a"]), scripted([], ["ask a"])

    @middle.tool(name="ask")
    async def ask_and_fail(ctx: RunContext, item: str) -> str:
        await inner.run(item, usage=ctx.usage)
        raise LookupError

    @outer.tool
    async def ask(ctx: RunContext, item: str) -> str:
        return (await middle.run(item, usage=ctx.usage)).output

    usage, counted = await usage_in_two_runs(ff, outer, retries=retries)
    assert (usage.total_tokens, counted) == (120, 120)


@pytest.mark.parametrize("agents", [1, 2])
@pytest.mark.parametrize("kind", ["tool", "text", "validator", "validator of a tool"])
async def test_output_functions_and_validators_add_the_usage_of_their_delegate(ff, sim, kind, agents):
    inner = durable("inner", model(100))

    async def hand_over(ctx: RunContext, text: str) -> Answer:
        return Answer(text=(await inner.run(text, usage=ctx.usage)).output)

    async def check(ctx: RunContext, output):
        await inner.run("check", usage=ctx.usage)
        if not ctx.retry:
            raise ModelRetry("once more")
        return output

    types = {"tool": hand_over, "text": TextOutput(hand_over), "validator": str}
    outer = durable("outer", model(10), output_type=types.get(kind, Answer))
    if is_checked := kind.startswith("validator"):
        outer.output_validator(check)

    usage, counted = await usage_in_two_runs(ff, outer, agents=agents)
    assert usage.total_tokens == counted == agents * (220 if is_checked else 110)
