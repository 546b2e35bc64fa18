"""Running an agent in a handler, and the capability that connects Pydantic AI to the journal."""

# ruff: noqa: SLF001 - the integration uses the task's internals

import asyncio
from collections.abc import AsyncIterable, Mapping
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Self

from pydantic_ai import (
    Agent,
    AgentRunResult,
    CallToolsNode,
    DeferredToolRequests,
    DeferredToolResults,
    ModelRequestNode,
    RunCancelled,
    RunContext,
)
from pydantic_ai.agent import AbstractAgent, EventStreamHandler
from pydantic_ai.capabilities import (
    AgentNode,
    WrapOutputProcessHandler,
    WrapRunHandler,
    WrapToolExecuteHandler,
)
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    ExternalEventWaiter,
    JournalCallableOperationBackend,
    RoleBasedOperationConfig,
)
from pydantic_ai.messages import AgentStreamEvent
from pydantic_ai.output import OutputContext
from pydantic_ai.toolsets import AbstractToolset, WrapperToolset

from flowfabric.handlers.exceptions import Fatal
from flowfabric.integrations.pydantic_ai.approvals import wait_for_approvals
from flowfabric.integrations.pydantic_ai.context import (
    AgentContext,
    agent_branch,
    current_context,
    find_context,
    stoppable,
    tool_call_branch,
)
from flowfabric.integrations.pydantic_ai.control import Control
from flowfabric.integrations.pydantic_ai.entry_points import record_direct_runs, recording_agent
from flowfabric.integrations.pydantic_ai.events import emit_events, emit_last_results
from flowfabric.integrations.pydantic_ai.external_events import SignalWaiter
from flowfabric.integrations.pydantic_ai.output import needs_step, process_in_step
from flowfabric.integrations.pydantic_ai.steps import StepBackend, is_interrupted
from flowfabric.integrations.pydantic_ai.turns import record_end
from flowfabric.reruns.activity import GRACE_S
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.calls import engine_code
from flowfabric.reruns.interrupts import Interrupt
from flowfabric.task import SyncTask, Task
from flowfabric.task.integration import Integration, beside_paid_calls

type Node = AgentNode[Any]  # `AgentNode` is a string, so `inspect.signature` must not evaluate this.

_running_calls: Final[ContextVar[list[Join]]] = ContextVar("flowfabric_tool_calls")
"""The tool calls in progress in the current agent run."""


async def run_agent[T](
    task: Task | SyncTask,
    agent: Agent[Any, T],
    prompt: Any = None,
    *,
    reserve_tokens: int | None = None,
    approval: Mapping[str, Any] | None = None,
    stop: str | None = None,
    steer: str | None = None,
    **options: Any,
) -> AgentRunResult[T]:
    """Run an agent durably in a handler. In a re-run, finished calls are answered from the journal.

    The tool calls of one response run concurrently. Each call of a tool that requires approval waits for an
    approval named after the tool. A refusal is returned to the model.

    Args:
        task: the handler's task. ``task.with_options(retries=3)`` retries each model request and tool call,
            unless the error is permanent. A 429 that holds a budget uses no retry for an hour. A sync handler
            calls ``asyncio.run(run_agent(...))``.
        agent: an agent with the ``FlowFabricDurability`` capability.
        prompt: the user prompt.
        reserve_tokens: how many ``tokens`` to reserve in the run's budgets and limits before each model
            request. The response's usage counts with or without it. The reserved amount counts instead if the
            request is interrupted. If the response reports no usage, an estimate counts if it is more.
        approval: options for ``Task.approve_call``, such as ``of``, ``timeout`` and ``editable``.
        stop: the name of a signal that ends the turn. An open approval is withdrawn, and a running tool gets
            five seconds to finish. A stop that is older than the handler's last signal is discarded.
        steer: the name of the signals whose text the model gets before its next request. One that comes
            after the last request has begun stays unread.
        options: keyword arguments for ``Agent.run``.

    Raises:
        RunCancelled: the turn was stopped. Its ``all_messages()`` can be the next ``message_history``.
        InvalidInput: ``stop`` or ``steer`` is no signal's name, or both are the same.
        TypeError: the agent lacks the capability, or an async handler runs it in another event loop.
    """
    if (durability := FlowFabricDurability.from_agent(agent)) is None:
        raise TypeError("The agent cannot run durably. Create it with capabilities=[FlowFabricDurability()].")
    run = Integration(task)
    if isinstance(task, SyncTask):
        options |= {"reserve_tokens": reserve_tokens, "approval": approval, "stop": stop, "steer": steer}
        running = run_agent(task._task, agent, prompt, **options)
        return await running if run.is_in_loop else run.block_on(running)
    if not run.is_in_loop:
        raise TypeError("The agent cannot run durably here. Await run_agent in the handler's own event loop.")
    context = AgentContext(
        task=task,
        reserve_tokens=reserve_tokens,
        approval=approval or {},
        options=options,
        control=None if stop is None and steer is None else Control(task, durability.name, stop, steer),
    )
    with recording_agent(context):
        work = partial(agent.run, prompt, **options)
        try:
            return await (work() if context.control is None else context.control.run(work))
        except RunCancelled as stopped:
            await emit_last_results(stopped.run_id, stopped.all_messages())
            raise


class FlowFabricDurability(BaseDurabilityCapability[Any]):
    """The capability that records an agent's calls in a handler with ``task``. It has no effect elsewhere.

    Steps are named after the agent and its tools, so renaming an agent or a tool renames steps.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="FlowFabric",
        durable_unit_noun="step",
        durable_container_noun="handler",
        codec=JSON_CODEC,
        serialization_failure=lambda error: Fatal(f"the agent's step cannot be recorded: {error}"),
        control_flow_error_types=(Interrupt,),
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
    )

    @property
    def in_durable_context(self) -> bool:
        """Whether the current code belongs to an agent run that is recorded."""
        return find_context() is not None

    def _bind_to_agent(self, agent: AbstractAgent[Any, Any]) -> None:
        super()._bind_to_agent(agent)
        record_direct_runs(agent, lambda: self.from_agent(agent) is not None)

    def get_durable_operation_backend(self) -> JournalCallableOperationBackend[None]:
        """Return the backend that runs Pydantic AI's durable operations as steps."""
        config = RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None)
        return StepBackend(agent_name=self.name, default_model_id=self.default_model_id, config=config)

    async def wrap_run(self, ctx: RunContext[Any], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        """Prepare an agent run, including the run of an agent that is called from a tool."""
        with ExitStack() as stack:
            if (context := find_context()) is not None:
                _running_calls.set([])
                if context.control is not None:
                    context.control.attach(ctx)
                if context.has_old_names:
                    stack.enter_context(Agent.parallel_tool_call_execution_mode("sequential"))
                    stack.enter_context(agent_branch("run" if context.is_in_step else ""))
            try:
                result = await super().wrap_run(ctx, handler=handler)
            except Exception:
                await emit_last_results(ctx.run_id)
                raise
            # An output tool's call has a step of its own, but the last response's other calls may have none.
            if context is not None and len(result.response.tool_calls) > bool(result._output_tool_name):
                await stoppable(partial(record_end, self.name), may_skip=True)
            if context is not None and context.control is not None:
                context.control.after_run(ctx)
            return result

    async def before_node_run(self, ctx: RunContext[Any], *, node: Node) -> Node:
        """Read the signals that stop and steer the agent before a request, and note when it calls tools."""
        if (context := find_context()) is not None:
            of_run = None if context.is_in_step else context.options.get("event_stream_handler")
            if isinstance(node, CallToolsNode) and emit_events in (self._event_stream_handler, of_run):
                context.calling_tools[ctx.run_id] = ctx
            else:
                context.calling_tools.pop(ctx.run_id, None)
            if context.control is not None and isinstance(node, ModelRequestNode):
                await context.control.before_request(ctx)
        return await super().before_node_run(ctx, node=node)

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, args: dict[str, Any], handler: WrapToolExecuteHandler, **call: Any
    ) -> Any:
        """Run a tool call in its branch. If it fails, let the other running calls finish first."""
        work = partial(super().wrap_tool_execute, ctx, args=args, handler=handler, **call)
        if (context := find_context()) is None:
            return await work()
        with tool_call_branch(ctx) as is_concurrent:
            running = _running_calls.get() if is_concurrent else []
            running.append(finished := Join())
            try:
                try:
                    control = context.control
                    return await (work() if control is None else control.call_tool(call["call"], work))
                finally:
                    running.remove(finished)
                    finished.wake()
            except Exception:
                # Wait for the other tool calls before raising. Otherwise Pydantic AI would cancel them in the
                # middle of their steps, and a retry would repeat those steps.
                with suppress(TimeoutError):
                    async with asyncio.timeout(GRACE_S if running else None):
                        while running:
                            await asyncio.wait(running)
                raise

    async def wrap_output_process(
        self,
        ctx: RunContext[Any],
        *,
        output_context: OutputContext,
        output: Any,
        handler: WrapOutputProcessHandler,
    ) -> Any:
        """Run the output function and the output validators as one step."""
        process = partial(
            super().wrap_output_process, ctx, output_context=output_context, output=output, handler=handler
        )
        if not (self.in_durable_context and needs_step(ctx, output_context)):
            return await process()
        return await process_in_step(f"{self.name}__output", ctx, output_context, process)

    def _model_stream_event_handler(self) -> EventStreamHandler[Any] | None:
        """Return the event handler, whose paid requests are not a part of the model's request."""
        handler = super()._model_stream_event_handler()
        if handler is None:
            return None

        async def handle(ctx: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
            with beside_paid_calls():
                await handler(ctx, events)

        return handle

    def _returns_cancelled_stream_output(self) -> bool:
        """Return whether a cancelled request returns its partial response, as after the stop of a turn."""
        return self.in_durable_context and is_interrupted()

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any] | None:
        """Return a wrapper of the toolset that runs its calls as steps."""
        durable = super().get_wrapper_toolset(toolset)
        return _Connections(durable or toolset) if self.in_durable_context else durable

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Wait for the approval of each tool call that needs one."""
        if (context := find_context()) is None or not requests.approvals:
            return None
        waiting, control = partial(wait_for_approvals, requests, ctx), context.control
        if control is None:
            return await waiting()
        return await control.wait(waiting, partial(control.note_unrun, requests.approvals))

    async def durable_sleep(self, seconds: float) -> None:
        """Wait between two model requests, such as polls of a batch job, without holding a worker."""
        context = current_context()
        if context.has_old_names:
            # Journals in store formats 1 and 2 have no entries for these sleeps, so do not record the sleep.
            await asyncio.sleep(seconds)
        else:
            await stoppable(partial(context.task.sleep, max(seconds, 0), f"{self.name}__sleep"))

    def external_event_waiter(self) -> ExternalEventWaiter:
        """Return the waiter for ``wait_for_external_event``; see ``resolve_external_event``."""
        return SignalWaiter()


class _Connections(WrapperToolset[Any]):
    """A toolset wrapper that keeps connection tasks, such as an MCP client's, separate from the handler.

    These asyncio tasks never become idle. If they counted as part of the handler, a waiting handler could
    never be suspended and would keep occupying its worker.
    """

    async def __aenter__(self) -> Self:
        with engine_code():
            return await super().__aenter__()

    async def __aexit__(self, *error: object) -> bool | None:
        with engine_code():
            return await super().__aexit__(*error)
