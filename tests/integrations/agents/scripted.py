"""Agents whose models follow a script."""

import json

from pydantic_ai import Agent
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.usage import RequestUsage

from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, emit_tokens


def scripted(calls, *turns, name="agent", capabilities=(), streams=False):
    """An agent that makes each turn's tool calls, given as ``"tool item"``, and answers with their results.

    Every model request is appended to ``calls``.
    """

    async def respond(messages, _info):
        turn, parts = len(messages) // 2, [part for message in messages for part in message.parts]
        calls.append(f"{name} {turn}")
        if turn < len(turns):
            made = [ToolCallPart(tool, {"item": item}) for tool, item in map(str.split, turns[turn])]
        else:
            results = {part.tool_call_id: part.content for part in parts if isinstance(part, ToolReturnPart)}
            asked = [part.tool_call_id for part in parts if isinstance(part, ToolCallPart)]
            made = [TextPart(" ".join(str(results[one]) for one in asked) or "nothing")]
        return ModelResponse(made, usage=RequestUsage(input_tokens=7, output_tokens=3))

    async def stream(messages, info):
        for index, part in enumerate((await respond(messages, info)).parts):
            is_text = isinstance(part, TextPart)
            yield part.content if is_text else {index: DeltaToolCall(part.tool_name, json.dumps(part.args))}

    durability = FlowFabricDurability(event_stream_handler=emit_tokens if streams else None)
    agent = Agent(
        FunctionModel(respond, stream_function=stream), name=name, capabilities=[*capabilities, durability]
    )

    @agent.tool_plain
    async def price(item: str) -> str:
        calls.append(f"price {item}")
        return item.upper()

    @agent.tool_plain(requires_approval=True)
    async def pay(item: str) -> str:
        calls.append(f"pay {item}")
        return f"paid-{item}"

    return agent


async def places(sim, run):
    """The journal's places, without the part of tools' names that is always the same."""
    journal = await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
    return {
        f"{entry.name.replace('function_toolset__<agent>.call_tool:', '')} #{entry.ordinal}"
        for entry in journal.entries
    }
