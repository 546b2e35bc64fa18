"""An agent's usage includes that of the agents that it runs, and is the same in every run of the handler."""

from contextlib import suppress

import pytest
from pydantic import BaseModel
from pydantic_ai import Agent, BinaryContent, BinaryImage, ModelRetry, RunContext, TextOutput, UsageLimits
from pydantic_ai.capabilities import FileUnderstanding, ImageGeneration, XSearch
from pydantic_ai.exceptions import UsageLimitExceeded
from pydantic_ai.messages import FilePart, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.usage import RequestUsage, RunUsage

from flowfabric import Task
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from tests.integrations.agents.scripted import scripted

pytestmark = pytest.mark.library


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


@pytest.mark.exhaustive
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


@pytest.mark.parametrize("options", [{}, {"id": "eyes"}], ids=["default", "renamed"])
async def test_the_descriptions_of_files_count(ff, sim, options):
    capability = FileUnderstanding(fallback_subagent_model=model(500), **options)
    agent = durable("agent", model(10, profile={"supports_image_input": False}), capability)
    files = [BinaryContent(data, media_type="image/png") for data in (b"a", b"b")]
    usage, counted = await usage_in_two_runs(ff, agent, ["hi", *files], reserve_tokens=2_000)
    assert (usage.total_tokens, counted) == (1_010, 1_010)


@pytest.mark.parametrize(("limit", "expected"), [(None, 520), (100, 510)])
@pytest.mark.parametrize("tool", ["generate_image", "x_search"])
async def test_the_subagent_of_a_built_in_tool_counts_even_if_it_fails(ff, sim, tool, limit, expected):
    if tool == "x_search":
        capability, arguments = XSearch(fallback_subagent_model=model(500)), {"query": "a"}
    else:
        image = FilePart(BinaryImage(b"a", media_type="image/png"))
        painter = model(500, image, profile={"supports_image_output": True})
        capability, arguments = ImageGeneration(fallback_subagent_model=painter), {"prompt": "a"}
    asking = model(10, ToolCallPart(tool, arguments), profile={"supported_native_tools": frozenset()})
    limits = UsageLimits(total_tokens_limit=limit)
    usage, counted = await usage_in_two_runs(ff, durable("agent", asking, capability), usage_limits=limits)
    assert (usage.total_tokens, counted) == (expected, expected)
