"""A support agent with tools, streamed tokens, a token limit, and a refund that a person approves."""

import asyncio
import json
import logging

from pydantic_ai import Agent
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from flowfabric import FlowFabric, RunFailed, Task
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, emit_tokens, run_agent


async def scripted_model(messages, info):
    """Imitate a model: look the order up, refund it and answer. An unknown order makes it loop."""
    last = messages[-1].parts[-1]
    order = json.dumps({"order": int(messages[0].parts[-1].content.split()[-1])})
    if last.part_kind == "user-prompt" or last.content == "unknown":
        yield {0: DeltaToolCall("look_up", order)}
    elif last.tool_name == "look_up":
        yield {0: DeltaToolCall("refund", order)}
    else:
        for word in f"Sorry about that. {last.content}".split():
            yield f"{word} "


ff = FlowFabric()
agent = Agent(
    FunctionModel(stream_function=scripted_model),  # or the name of a real model
    name="support",
    capabilities=[FlowFabricDurability(event_stream_handler=emit_tokens)],
)


@agent.tool_plain(requires_approval=True)
async def refund(order: int) -> str:
    return f"Order {order} is refunded."


@ff.handler(limits={"tokens": 500})
async def support(task: Task, request: str) -> str:
    result = await run_agent(task, agent, request, reserve_tokens=200)
    return result.output


@agent.tool_plain
async def look_up(order: int) -> str:
    return "a lamp, broken in transit" if order == 7 else "unknown"


async def main() -> None:
    async with ff, ff.worker():
        run = await ff.submit(support, "Please refund order 7")
        while await run.state() in ("waiting", "active"):
            await asyncio.sleep(0.05)
        async for question in ff.approvals():
            if question.execution_id == run.execution_id:
                print(question.question, "Ada approves.")
                await run.approve(question.name, by="ada")
        async for frame in run.stream():
            print(frame.payload.decode(), end="", flush=True)
        await run.result()

        looping = await ff.submit(support, "Please refund order 404")
        try:
            await looping.result()
        except RunFailed:
            print("\nThe looping agent was stopped:", (await looping.view()).failure_category)


if __name__ == "__main__":
    logging.disable(logging.ERROR)  # the second run is meant to fail
    asyncio.run(main())
