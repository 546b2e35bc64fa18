import asyncio
import time

import pydantic_ai
from pydantic_ai.models.function import FunctionModel

from bench.systems.marks import mark
from flowfabric import FlowFabric, Task
from flowfabric.integrations import pydantic_ai as integration
from flowfabric.stores.urls import store_for

pydantic_ai.BANNER_ENABLED = False  # and with it the check for updates
FIRST = "first "


async def answer(task: Task, handler: str, tokens: int, rate: float) -> str:
    async def speak(_messages, _info):
        mark("said")
        began = time.monotonic()
        yield FIRST
        for number in range(1, tokens):
            await asyncio.sleep(began + number / rate - time.monotonic())
            yield f"{number} "

    durability = integration.FlowFabricDurability(event_stream_handler=getattr(integration, handler))
    agent = pydantic_ai.Agent(FunctionModel(stream_function=speak), name="writer", capabilities=[durability])
    return (await integration.run_agent(task, agent, "Write.")).output


class System:
    """Defaults."""

    def __init__(self, url: str) -> None:
        store = store_for(url)
        commit = store.commit

        async def counted(*arguments):
            mark("commit")
            return await commit(*arguments)

        store.commit = counted
        self.ff = FlowFabric(url, store=store)
        self.answer = self.ff.handler(answer)

    async def prepare(self) -> list[str]:
        """Start the app, and return the event handlers that this checkout has."""
        await self.ff.start()
        return [name for name in ("emit_tokens", "emit_events") if hasattr(integration, name)]

    async def work(self) -> None:
        await self.ff.worker().run()

    async def ask(self, handler: str, tokens: int, rate: float) -> bool:
        """Read an answer as it is written, and return whether it equals the run's result."""
        run, text = await self.ff.submit(self.answer.bind(handler, tokens, rate)), ""
        async for piece in _tokens(run) if handler == "emit_tokens" else _texts(run):
            if piece and not text:
                mark("read")
            text += piece
        return text == await run.result()


async def _tokens(run):
    async for update in run.follow():
        if update.name == "frame":
            yield update.content["payload"]


async def _texts(run):
    async for event in integration.agent_events(run):
        if event.event_kind == "part_start":
            yield event.part.content
        elif event.event_kind == "part_delta":
            yield event.delta.content_delta
