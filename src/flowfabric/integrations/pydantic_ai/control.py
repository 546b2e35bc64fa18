"""Stopping and steering an agent's run by signals.

A stop interrupts the agent's operations one by one. An interrupted tool call gets a result, so that the calls
beside it may finish. Any other interruption, at the latest that of the next request, cancels the agent's run.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NoReturn, cast

from pydantic_ai import AgentRunResult, RunCancelled, RunContext
from pydantic_ai._utils import abandon_threads_on_cancel  # A sync tool would otherwise be awaited whole.
from pydantic_ai.exceptions import ToolFailedError
from pydantic_ai.messages import (
    ModelMessage,
    ModelMessagesTypeAdapter,
    ModelRequest,
    ModelResponse,
    ToolCallPart,
    ToolReturnPart,
)

from flowfabric.contracts.ids import Name
from flowfabric.contracts.steps import INTERRUPTED_STEP_SUFFIX, SIGNALS_STEP_SUFFIX
from flowfabric.handlers.exceptions import mark_final
from flowfabric.task import Task
from flowfabric.task.integration import Integration, Operation
from flowfabric.util import arguments

NOT_RUN: Final = "The turn was stopped before this tool call began. It has not run."
UNKNOWN: Final = "The turn was stopped, and this tool call was interrupted. Its outcome is unknown."


class _FailedAfterStop(Exception):
    """A tool's step has failed after the stop, which still decides how the turn ends."""


class Control:
    """The signals of one call of ``run_agent``. See that function for the arguments.

    Attributes:
        partial: the JSON form of the response that an interrupted request has streamed, until it is recorded.

    Raises:
        InvalidInput: a name is invalid, or both are the same.
    """

    partial: dict[str, Any] | None = None
    _partial_answer: ModelResponse | None = None
    _ctx: RunContext[Any] | None = None
    _is_cancelled = False

    def __init__(self, task: Task, agent_name: str, stop: str | None, steer: str | None) -> None:
        for option, name in (("stop", stop), ("steer", steer)):
            arguments.require(name, Name | None, option, "a signal's name of 1 to 256 characters, or None")
        if stop == steer:
            raise arguments.refusal("steer", steer, "the name of another signal than that of stop")
        self._agent_name, self._steer, self._can_stop = agent_name, steer, stop is not None
        self._stop = Integration(task).signal_stop(stop)
        self._steering: set[str | None] = set()
        """The ids under which the messages were enqueued."""
        self._unrun: set[str] = set()
        """The ids of the tool calls whose approvals were withdrawn."""

    async def run(self, work: Callable[[], Awaitable[AgentRunResult[Any]]]) -> AgentRunResult[Any]:
        """Run the agent. If it is stopped, raise ``RunCancelled`` with the whole conversation."""
        try:
            return await self._stop.beside(work)
        except RunCancelled as stopped:
            if self._is_cancelled:
                mark_final(stopped)  # A retry would be stopped in the same place.
                self._complete(stopped.all_messages())
                if stopped.conversation is not None:
                    stopped.conversation.messages = list(stopped.all_messages())
            raise
        finally:
            if self._ctx is not None:  # `capture_run_messages` has this list.
                self._ctx.messages.extend(self._undelivered())

    # Hooks

    def attach(self, ctx: RunContext[Any]) -> None:
        """Take note of an agent run that begins. The later ones are nested in the first."""
        self._ctx = self._ctx or ctx

    async def before_request(self, ctx: RunContext[Any]) -> None:
        """Receive a stop that is waiting, or else give the model the messages that are."""
        if not self._is_own(ctx):
            return
        self._ctx = ctx  # The run's first context has another list of messages.
        while await self._checkpoint(self._steer):
            assert self._steer is not None
            if text := await self._stop.take_text(self._steer):
                self._steering.add(ctx.enqueue(text))

    def after_run(self, ctx: RunContext[Any]) -> None:
        """Cancel a run that has reached its output although it was stopped."""
        if self._stop.is_stopped and self._is_own(ctx):
            self._is_cancelled = True
            ctx.cancel()

    # Operations

    async def call_tool(self, call: ToolCallPart, work: Callable[[], Awaitable[Any]]) -> Any:
        """Return a tool's result, or raise the result of an interrupted call."""
        if not self._needs_operation:
            return await work()
        was_caught_up, operation = self._stop.is_caught_up, Operation(self._stop)
        with suppress(_FailedAfterStop), operation, abandon_threads_on_cancel():
            return await work()

        async def is_unrun() -> bool:
            return was_caught_up and operation.is_refused and not operation.has_begun

        raise ToolFailedError(_interrupted(call, is_unrun=await self._record(is_unrun, bool)))

    async def step[T](self, work: Callable[[], Awaitable[T]], *, may_skip: bool = False) -> T | None:
        """Return a step's result. If it is interrupted, cancel the run, or with ``may_skip`` return None."""
        if not self._needs_operation:
            return await (work() if self.operation is None else self._unless_stopped(work))
        with suppress(_FailedAfterStop), Operation(self._stop):
            return await self._unless_stopped(work)
        if may_skip:
            return None

        async def partial() -> dict[str, Any] | None:
            return self.partial

        if (recorded := await self._record(partial, dict[str, Any] | None)) is not None:
            [answer] = ModelMessagesTypeAdapter.validate_python([recorded])
            self._partial_answer = cast("ModelResponse", answer)
        return await self._cancel()

    async def _unless_stopped[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run a step inside an operation. If it fails after the stop, the operation counts as interrupted."""
        try:
            return await work()
        except Exception as error:
            if self._stop.is_stopped:
                raise _FailedAfterStop from error
            raise

    async def wait[T](self, work: Callable[[], Awaitable[T]], withdraw: Callable[[], Awaitable[None]]) -> T:
        """Return the answer to a question, or after a stop call ``withdraw`` and cancel the run."""
        if not self._needs_operation:
            return await work()
        await self._checkpoint()  # Nobody is asked after a stop.
        answers = []
        if not self._stop.is_stopped:
            with Operation(self._stop):
                answers.append(await work())
        if not answers:
            await withdraw()
            await self._cancel()
        await self._checkpoint()  # A stop that is waiting too keeps an approved tool from running.
        return answers[0]

    async def note_unrun(self, calls: list[ToolCallPart]) -> None:
        """Take note of the tool calls whose approvals were withdrawn."""
        self._unrun.update(call.tool_call_id for call in calls)

    @property
    def operation(self) -> Operation | None:
        """The operation that the current code belongs to."""
        return self._stop.operation

    @property
    def _needs_operation(self) -> bool:
        return self._can_stop and not self._is_cancelled and self.operation is None

    def _is_own(self, ctx: RunContext[Any]) -> bool:
        return self._ctx is not None and ctx.run_id == self._ctx.run_id

    async def _checkpoint(self, steer: str | None = None) -> bool:
        return await self._stop.checkpoint(self._agent_name + SIGNALS_STEP_SUFFIX, steer)

    async def _record[T](self, function: Callable[[], Awaitable[T]], returns: Any) -> T:
        return await self._stop.record(self._agent_name + INTERRUPTED_STEP_SUFFIX, function, returns)

    async def _cancel(self) -> NoReturn:
        self._is_cancelled = True
        if self._ctx is None:
            raise RunCancelled("The agent run was stopped before it began.")
        self._ctx.cancel()
        await asyncio.sleep(0)  # The cancellation arrives here if this is the task that drives the run.
        raise asyncio.CancelledError

    def _complete(self, messages: list[ModelMessage]) -> None:
        """Add the missing tool results, the partial answer, and the steering that the model has not got."""
        start = max((at for at, one in enumerate(messages) if isinstance(one, ModelResponse)), default=None)
        if start is not None and isinstance(response := messages[start], ModelResponse):
            answered = {
                getattr(part, "tool_call_id", None) for one in messages[start + 1 :] for part in one.parts
            }
            results = [
                _interrupted(call, is_unrun=call.tool_call_id in self._unrun)
                for call in response.tool_calls
                if call.tool_call_id not in answered
            ]
            if results and isinstance(last := messages[-1], ModelRequest):
                messages[-1] = replace(last, parts=[*last.parts, *results])
            elif results:
                messages.append(ModelRequest(results, state="interrupted"))
        # A tool call that was being streamed has not run, and its arguments may be cut off.
        answer = self._partial_answer
        if answer and (parts := [part for part in answer.parts if not isinstance(part, ToolCallPart)]):
            messages.append(replace(answer, parts=parts))
        messages += self._undelivered()

    def _undelivered(self) -> list[ModelMessage]:
        """Return the steering that was read for a request that the run has not reached."""
        queue = (self._ctx and self._ctx.pending_messages) or ()
        return [message for one in queue if one.enqueue_id in self._steering for message in one.messages]


def _interrupted(call: ToolCallPart, *, is_unrun: bool) -> ToolReturnPart:
    return ToolReturnPart(
        tool_name=call.tool_name,
        content=NOT_RUN if is_unrun else UNKNOWN,
        tool_call_id=call.tool_call_id,
        tool_kind=call.tool_kind,
        outcome="interrupted",
    )
