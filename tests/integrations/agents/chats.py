"""A chat whose agent does what each message says, and a handler that can be stopped and steered."""

import asyncio
import json
import threading

from pydantic_ai import Agent, RunCancelled
from pydantic_ai.exceptions import ModelRateLimitError
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from flowfabric import Task
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, emit_tokens, run_agent
from flowfabric.integrations.pydantic_ai.control import NOT_RUN, UNKNOWN
from tests.support.polling import until


def lines(messages):
    """Return a history as short texts. Every tool call must have exactly one result."""
    parts = [part for message in messages for part in message.parts]
    asked = sorted(part.tool_call_id for part in parts if isinstance(part, ToolCallPart))
    assert asked == sorted(part.tool_call_id for part in parts if isinstance(part, ToolReturnPart))
    short = {NOT_RUN: "not run", UNKNOWN: "unknown"}
    return [
        f"{part.tool_name}: {short.get(part.content, part.content)}"
        if isinstance(part, ToolReturnPart)
        else part.content
        for part in parts
        if not isinstance(part, ToolCallPart)
    ]


class Chat:
    """A message such as ``"do look refund, slow"`` gets two responses with tool calls, and then ``"done"``.

    In place of tools, ``hang`` blocks in the middle of the answer, and ``fail`` makes the request fail.

    Attributes:
        calls: what the model and the tools have done.
        requests: the history that each request has carried.
        histories: for each run of the handler, the history after each of its turns.
        release: the event that ends ``slow`` and ``hang``.
    """

    def __init__(self, ff, *, streams=False, capabilities=(), **options):
        self.ff, self.calls, self.requests, self.histories = ff, [], [], []
        self.release, self.thread_release = asyncio.Event(), threading.Event()
        durability = FlowFabricDurability(event_stream_handler=emit_tokens if streams else None)
        self.agent = agent = Agent(
            FunctionModel(self._respond, stream_function=self._stream),
            name="chat",
            capabilities=[*capabilities, durability],
            **options,
        )

        def tool(name, *, waits=False, fails=False, **options):
            async def function() -> str:
                self.calls.append(name)
                if waits:
                    await self.release.wait()
                if fails:
                    raise ConnectionError(name)
                return "ok"

            agent.tool_plain(name=name, **options)(function)

        tool("look")
        tool("slow", waits=True)
        tool("broken", fails=True)
        tool("breaking", waits=True, fails=True)
        tool("refund", requires_approval=True)
        tool("slow_refund", waits=True, requires_approval=True)
        tool("slow_alone", waits=True, sequential=True)

        @agent.tool_plain
        async def stuck() -> None:
            self.calls.append("stuck")
            await asyncio.sleep(3_600)

        @agent.tool_plain
        def blocking() -> None:
            self.calls.append("blocking")
            self.thread_release.wait(20)

    def _next(self, messages):
        self.requests.append(lines(messages))
        script = []
        for message in messages:
            script = script[isinstance(message, ModelResponse) :]
            for part in message.parts:
                if isinstance(part, UserPromptPart) and part.content.startswith("do "):
                    script = part.content.removeprefix("do ").split(", ")
                elif isinstance(part, UserPromptPart) and part.content == "go on":
                    script = []
        if script[:1] == ["fail"]:
            self.calls.append("fail")
            raise ModelRateLimitError("chat", "slow down", retry_after=10)
        return script[0].split() if script else []

    async def _hang(self):
        self.calls.append("hang")
        await self.release.wait()

    async def _respond(self, messages, _info):
        if (tools := self._next(messages)) == ["hang"]:
            await self._hang()
            tools = []
        return ModelResponse([ToolCallPart(name, {}) for name in tools] or [TextPart("done")])

    async def _stream(self, messages, _info):
        if (tools := self._next(messages)) == ["hang"]:
            yield "half "
            yield "an answer"
            yield {1: DeltaToolCall("refund", '{"cen')}
            await self._hang()
        elif not tools:
            yield "done"
        else:
            for index, name in enumerate(tools):
                yield {index: DeltaToolCall(name, json.dumps({}))}

    async def turn(self, task, text, history, **options):
        """Return the history after one turn."""
        try:
            result = await run_agent(
                task, self.agent, text, message_history=history, stop="stop", steer="message", **options
            )
        except RunCancelled as stopped:
            result = stopped
        assert result.conversation.messages == result.all_messages()
        return result.all_messages()

    async def start(self, *messages, steps=frozendict(), handler=frozendict(), **options):
        """Submit a chat in one run, which ends with the message ``bye``."""

        @self.ff.handler(**handler)
        async def chat(task: Task) -> list[str]:
            history, seen = [], []
            self.histories.append(seen)
            while (text := (await task.wait_for_signal("message", payload_type=str)).payload) != "bye":
                history = await self.turn(task.with_options(**steps), text, history, **options)
                seen.append(lines(history))
                await task.step("save", self._save, text)
            return lines(history)

        self.run = await self.ff.submit(chat)
        await self.send(*messages)

    async def _save(self, text: str) -> None:
        if text.endswith("and retry") and "retry" not in self.calls:
            self.calls.append("retry")
            raise ConnectionError("the handler has failed")

    async def send(self, *messages):
        for text in messages:
            await (self.run.signal("stop") if text == "stop" else self.run.signal("message", text))

    async def reach(self, *calls):
        await until(lambda: set(calls) <= set(self.calls))

    async def finish(self, sim):
        """End the chat on another worker, and return its history, which every re-run must have repeated."""
        await sim.settle()
        await sim.crash()
        await self.send("bye")
        result = await self.run.result()
        *earlier, last = self.histories
        assert earlier
        assert all(seen == last[: len(seen)] for seen in earlier)
        return result
