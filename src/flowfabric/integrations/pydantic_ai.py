"""Pydantic AI: model requests and tool calls as steps, and tool approvals as waits.

The agent runs in an asyncio task of its own and hands each durable call to the handler. So the tasks
inside the library, which change with its version, appear in no journal and keep no worker from leaving.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable, Mapping
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

from pydantic_ai import (
    Agent,
    AgentRunResult,
    DeferredToolRequests,
    DeferredToolResults,
    RunContext,
    ToolDenied,
)
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    DurableOperationId,
    JournalCallableOperationBackend,
    ModelRequestId,
    RoleBasedOperationConfig,
)
from pydantic_ai.messages import AgentStreamEvent, PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta

from flowfabric.branching.branches import leave_branch
from flowfabric.codec import encode_value
from flowfabric.interrupts import Interrupt
from flowfabric.outcomes import Fatal
from flowfabric.task import Task

__all__ = ["FlowFabricDurability", "emit_tokens", "run_agent"]

T = TypeVar("T")


_Calls = asyncio.Queue[tuple[Callable[[], Awaitable[Any]], asyncio.Future[Any]] | None]


@dataclass
class _Caller:
    """The handler that an agent runs for."""

    task: Task
    reserve_tokens: int | None
    approval: Mapping[str, Any]
    calls: _Calls | None
    """None inside of a step, where an agent that a tool delegates to makes its calls itself."""
    has_left: bool = False

    async def perform(self, call: Callable[[], Awaitable[T]]) -> T:
        if self.has_left:
            raise asyncio.CancelledError
        if self.calls is None:
            return await call()
        outcome: asyncio.Future[T] = asyncio.Future()
        self.calls.put_nowait((call, outcome))
        return await asyncio.shield(outcome)


_caller: ContextVar[_Caller | None] = ContextVar("flowfabric_agent_caller", default=None)


async def run_agent(
    task: Task,
    agent: Agent[Any, T],
    prompt: Any = None,
    *,
    reserve_tokens: int | None = None,
    approval: Mapping[str, Any] | None = None,
    **options: Any,
) -> AgentRunResult[T]:
    """Run an agent in a handler. When the handler runs again, finished calls come from its journal.

    Each call of a tool that requires approval becomes an approval named after the tool. A refusal
    goes back to the model.

    Args:
        task: the handler's; ``task.with_options(retries=3)`` retries each model request and tool call.
        agent: one with the capability ``FlowFabricDurability``.
        prompt: the user prompt.
        reserve_tokens: reserve so many ``tokens`` of the execution's budgets and limits before each
            model request, and settle with what the response has used.
        approval: options of ``Task.wait_for_approval``, such as ``of`` and ``timeout``.
        options: for ``Agent.run``.

    Raises:
        TypeError: the agent lacks the capability.
    """
    if FlowFabricDurability.from_agent(agent) is None:
        raise TypeError("this agent would not be durable; give it capabilities=[FlowFabricDurability()]")
    calls = _Calls()
    caller = _Caller(task, reserve_tokens, approval or {}, calls)

    async def run() -> AgentRunResult[T]:
        leave_branch()
        _caller.set(caller)
        result: AgentRunResult[T] = await agent.run(prompt, **options)
        return result

    running = asyncio.create_task(run())
    running.add_done_callback(lambda _: calls.put_nowait(None))
    try:
        while request := await calls.get():
            call, outcome = request
            try:
                outcome.set_result(await call())
            except Exception as error:  # noqa: BLE001 - it is raised where the agent made the call
                outcome.set_exception(error)
        return running.result()
    finally:
        caller.has_left = True
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def emit_tokens(context: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
    """An ``event_stream_handler`` that emits the model's text as frames of the type ``token``."""
    caller = _caller.get()
    async for event in events:
        match event:
            case (
                PartStartEvent(part=TextPart(content=text))
                | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
            ):
                if caller is not None and text:
                    await caller.task.emit("token", text)


class FlowFabricDurability(BaseDurabilityCapability[Any]):
    """The capability that lets ``run_agent`` record an agent's calls. Elsewhere it changes nothing.

    Steps are named after the agent and its tools, so rename those as carefully as steps.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="FlowFabric",
        durable_unit_noun="step",
        durable_container_noun="handler",
        codec=JSON_CODEC,
        serialization_failure=lambda error: Fatal(f"the agent's step cannot be recorded: {error}"),
        control_flow_error_types=(Interrupt,),
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
        # Calls of one tool share a name, and are told apart by their order.
        sequential_tools_in_durable_context=True,
        steps_identified_by_start_order=True,
    )

    @property
    def in_durable_context(self) -> bool:
        """Whether this code runs below ``run_agent``."""
        return _caller.get() is not None

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Wait for the approval of each tool call that needs one."""
        caller = _caller.get()
        if caller is None or not requests.approvals:
            return None
        results = DeferredToolResults()
        for call in requests.approvals:
            arguments, _ = encode_value(requests.validated_args[call.tool_call_id])
            question = f"Call {call.tool_name} with {arguments.decode()}?"
            options: dict[str, Any] = {"question": question, **caller.approval}
            decision = await caller.perform(partial(caller.task.wait_for_approval, call.tool_name, **options))
            comment = getattr(decision.answers[-1].payload, "comment", "")
            results.approvals[call.tool_call_id] = decision.approved or ToolDenied(comment or "Refused.")
        return results

    def get_durable_operation_backend(self) -> JournalCallableOperationBackend[None]:
        """What Pydantic AI hands its calls to."""
        config = RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None)
        return _Steps(agent_name=self.name, default_model_id=self.default_model_id, config=config)


class _Steps(JournalCallableOperationBackend[None]):
    async def execute(
        self, *, operation_id: DurableOperationId, name: str, body: Callable[[], Any], **_: object
    ) -> object:
        caller = _caller.get()
        assert caller is not None
        context = copy_context()  # the agent's: its overrides, its trace
        context.run(_caller.set, replace(caller, calls=None))

        async def step() -> Any:
            if caller.reserve_tokens is None or not isinstance(operation_id, ModelRequestId):
                return await asyncio.create_task(body(), context=context.copy())
            async with caller.task.reserve(tokens=caller.reserve_tokens) as spent:
                result = await asyncio.create_task(body(), context=context.copy())
                usage = result.get("response", result)["usage"]  # a response, bare or with details
                spent.settle(tokens=usage["input_tokens"] + usage["output_tokens"])
            return result

        return await caller.perform(lambda: caller.task.step(name, step))
