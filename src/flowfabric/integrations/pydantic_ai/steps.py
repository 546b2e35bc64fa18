"""Running an agent's model requests, tool calls and other operations as steps."""

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from pydantic_ai import RunContext
from pydantic_ai.capabilities import FileUnderstanding
from pydantic_ai.durable_exec import (
    BoundDurableOperation,
    CapabilityOperationId,
    DurableOperation,
    DurableOperationId,
    EventStreamHandlerId,
    JournalCallableOperationBackend,
    ModelCompactMessagesId,
    ModelRequestId,
    ToolsetCallToolId,
    is_non_retryable,
    record_durable_unit,
)
from pydantic_ai.exceptions import (
    FallbackExceptionGroup,
    ModelConnectionError,
    ModelHTTPError,
    ModelQuotaExceededError,
    ModelRateLimitError,
    ModelRequestRejectedError,
    ModelUnavailableError,
)
from pydantic_ai.messages import ModelResponse

from flowfabric.handlers.exceptions import mark_final
from flowfabric.integrations.pydantic_ai.context import (
    agent_branch,
    current_context,
    stoppable,
    tool_call_branch,
    using,
)
from flowfabric.integrations.pydantic_ai.sent_requests import count_answer, count_failure, is_unsent
from flowfabric.integrations.pydantic_ai.step_usage import StepUsage
from flowfabric.integrations.pydantic_ai.streaming import ending_answers, require_end
from flowfabric.integrations.pydantic_ai.turns import check_tool, turn_step
from flowfabric.integrations.token_estimates import estimated_tokens
from flowfabric.reruns.branches import current_tries
from flowfabric.task.calls.backoff import is_permanent_error
from flowfabric.task.integration import Integration, PaidCall, set_purpose
from flowfabric.util.blocks import transparent_context

_Request = Callable[[], Awaitable[Any]]

REJECTED: Final = frozenset(range(400, 500)) - {408, 409, 425, 429}
"""The HTTP status codes of permanent errors, for which a retry would get the same response."""

_ADVISOR_TOKENS: Final = (
    "advisor_input_tokens",
    "advisor_output_tokens",
    "advisor_cache_creation_input_tokens",
    "advisor_cache_read_input_tokens",
)
_REFUSALS: Final = (
    ModelHTTPError,
    ModelRequestRejectedError,
    ModelRateLimitError,
    ModelQuotaExceededError,
    ModelUnavailableError,
)
_PAID_TOOLS: Final = (
    "pydantic_ai.capabilities.image_generation",
    "pydantic_ai.common_tools.image_generation",
    "pydantic_ai.common_tools.x_search",
)
"""The modules of Pydantic AI's own tools that ask a model."""
_REMEDY: Final = "Run the agent with run_agent, and give that a reserve_tokens=."
_ADDED_USAGE: Final = "flowfabric_usage"
"""The key that marks a recorded result as wrapped, together with the usage that its step has added."""

_params: Final[ContextVar[Any]] = ContextVar("flowfabric_operation")
"""The parameters of the current operation, which Pydantic AI does not pass to ``execute``."""


class StepBackend(JournalCallableOperationBackend[None]):
    """The backend that runs each of Pydantic AI's durable operations as a step."""

    def bind[P, W, R](self, operation: DurableOperation[P, W, R]) -> BoundDurableOperation[P, W, R]:
        """Bind an operation so that it is journalled in the branch of its tool call, if it has one."""
        return _InToolCall(super().bind(operation))

    async def execute(
        self, *, operation_id: DurableOperationId, name: str, body: Callable[[], Awaitable[Any]], **_: object
    ) -> object:
        """Return an operation's recorded result, or run the operation and record its result."""
        context, has_run = current_context(), False
        params = _params.get()
        ctx = _context_in(params)[1]
        usage = StepUsage([ctx])
        meter = _meter_for(operation_id, params, usage)
        before_running = check_tool(name, ctx if isinstance(operation_id, ToolsetCallToolId) else None)

        is_request, control = isinstance(operation_id, ModelRequestId), context.control

        async def measured() -> Any:
            with usage.measuring():
                result = await body()
            if is_request and control is not None and is_interrupted():
                control.partial = result.get("response", result)
                raise asyncio.CancelledError
            return result

        async def step() -> Any:
            nonlocal has_run
            before_running()
            inner = context.in_step()
            if inner.operation is not None and (meter or isinstance(operation_id, ToolsetCallToolId)):
                await inner.operation.admit()
            has_run = True
            if meter is not None and not isinstance(operation_id, ToolsetCallToolId):
                current_tries()[-1].is_interruptible = True
            with (
                marking_final_errors(),
                using(inner),
                agent_branch("body") if context.has_old_names else nullcontext(),
            ):
                if meter is not None:
                    reserve = None if context.reserve_tokens is None else {"tokens": context.reserve_tokens}
                    async with Integration(context.task).paid_call(name, reserve) as paid:
                        result = await meter(measured, paid)
                else:
                    result = await measured()
            return {_ADDED_USAGE: usage.added, "result": result} if usage.added else result

        if is_request and ctx is not None:
            set_purpose(step, ctx.prompt, _latest_response(ctx))
        run: _Request = partial(turn_step if is_request else context.task.step, name, step)
        try:
            recorded = await stoppable(run, may_skip=isinstance(operation_id, EventStreamHandlerId))
        except Exception as error:
            usage.add_from(error)
            raise
        finally:
            # Report whether the step ran, so that Pydantic AI leaves recorded steps out of spans and metrics.
            record_durable_unit(executed=has_run)
        if isinstance(recorded, dict) and _ADDED_USAGE in recorded:
            usage.add(recorded[_ADDED_USAGE])
            return recorded["result"]
        return recorded


@dataclass
class _InToolCall[P, W, R]:
    bound: BoundDurableOperation[P, W, R]

    @property
    def operation(self) -> DurableOperation[P, W, R]:
        return self.bound.operation

    async def __call__(self, params: P, *, config: object | None = None) -> R:
        field, ctx = _context_in(params)
        if ctx is not None:  # `StepUsage` needs a context of its own
            params = replace(params, **{field: copy(ctx)})  # type: ignore[type-var]
        token = _params.set(params)
        try:
            with tool_call_branch(ctx):
                return await self.bound(params, config=config)
        finally:
            with suppress(ValueError):  # the garbage collector may close a coroutine in another context
                _params.reset(token)


def is_interrupted() -> bool:
    """Return whether a stop of the agent has cancelled the running step."""
    operation = current_context().operation
    return operation is not None and operation.is_interrupted


def _latest_response(ctx: RunContext[Any]) -> tuple[Any, ...] | None:
    """Return what identifies the response that a request continues, or None for an agent's first request."""
    for message in reversed(ctx.messages if ctx.run_step > 1 else ()):
        if isinstance(message, ModelResponse):
            return ctx.run_step, message.timestamp.timestamp(), message.provider_response_id
    return None


def _context_in(params: Any) -> tuple[str, RunContext[Any] | None]:
    """Return the name of the field that has an operation's run context, and that context."""
    field = "ctx" if hasattr(params, "ctx") else "run_context"
    return field, getattr(params, field, None)


@transparent_context
def marking_final_errors() -> Generator[None]:
    """Mark permanent errors raised in the block, so that neither the step nor the execution is retried."""
    try:
        yield
    except Exception as error:
        if _is_final(error):
            mark_final(error)
        raise


def _is_final(error: BaseException) -> bool:
    if isinstance(error, FallbackExceptionGroup):
        return all(map(_is_final, error.exceptions))
    is_rejected = isinstance(error, ModelHTTPError) and error.status_code in REJECTED
    is_rejected |= isinstance(error, (ModelRequestRejectedError, ModelQuotaExceededError))
    return is_rejected or is_non_retryable(error) or is_permanent_error(error)


def _meter_for(
    operation_id: DurableOperationId, params: Any, usage: StepUsage
) -> Callable[[_Request, PaidCall], Awaitable[Any]] | None:
    """Return the function that runs and counts an operation in which Pydantic AI asks a model, or None."""
    if isinstance(operation_id, ModelRequestId) and operation_id.streaming:
        return _metered_stream
    if isinstance(operation_id, (ModelRequestId, ModelCompactMessagesId)):
        return _metered
    if isinstance(operation_id, CapabilityOperationId) and operation_id.operation == "describe":
        capability = params.run_context.capabilities.get(operation_id.capability_id)
        if isinstance(capability, FileUnderstanding) or operation_id.capability_id == FileUnderstanding.id:
            return _metered_description
    schema = getattr(getattr(getattr(params, "tool", None), "call_func", None), "__self__", None)
    function = getattr(schema, "function", None)
    if isinstance(operation_id, ToolsetCallToolId) and getattr(function, "__module__", "") in _PAID_TOOLS:
        return partial(_metered_tool, usage)
    return None


async def _metered_description(request: _Request, paid: PaidCall) -> Any:
    """Run the subagent of ``FileUnderstanding``, which returns its usage. It only downloads a text file."""
    result = await _sent(request, paid)
    _, usage = result["value"]
    if usage["requests"]:
        _count_subagent(usage, paid)
    else:
        paid.was_free()
        paid.has_sent(0)
    return result


async def _metered_tool(usage: StepUsage, request: _Request, paid: PaidCall) -> Any:
    """Run a built-in tool that asks a model, and adds any usage that it knows to the agent's."""
    try:
        result = await _sent(request, paid)
    finally:
        paid.cost_at_least(tokens=_tokens_of(usage.added))
    _count_subagent(usage.added, paid)
    return result


def _count_subagent(usage: dict[str, Any], paid: PaidCall) -> None:
    paid.has_sent(usage.get("requests") or 1)
    if usage.get("output_tokens"):
        paid.count(lambda: {"tokens": _tokens_of(usage)})
    else:
        paid.cost_at_least(tokens=_tokens_of(usage))
        paid.lacks_usage(_REMEDY)


async def _sent(request: _Request, paid: PaidCall) -> Any:
    """Return a request's result. If it fails, tell the meter what it has cost."""
    try:
        return await request()
    except (Exception, asyncio.CancelledError) as error:
        if _has_cost_nothing(error):
            paid.was_free()
        paid.cost_at_least(tokens=_tokens_billed_before(error))
        await count_failure(paid, error)
        raise


async def _metered_stream(request: _Request, paid: PaidCall) -> Any:
    async with ending_answers(current_context().task):
        return await _metered(request, paid, is_streamed=True)


async def _metered(request: _Request, paid: PaidCall, *, is_streamed: bool = False) -> Any:
    """Make a model request, and tell the meter what it has cost."""
    result = await _sent(request, paid)
    # The result is either the response itself, or a wrapper that holds the response and further details.
    response = result.get("response", result)
    # A `FallbackModel` makes several requests in one step, and the answers that it rejects are billed too.
    attempts = (response, *(response.get("failed_attempts") or ()))
    used = sum(_tokens_of(attempt["usage"]) for attempt in attempts if attempt.get("usage"))
    await count_answer(paid, attempts[1:])
    if is_streamed:
        try:
            require_end(response)
        except ModelConnectionError:
            paid.cost_at_least(tokens=_estimated(response, used))
            raise
    # A suspended response belongs to a background job at the provider. Such a job reports its usage only
    # in its last response, so the earlier responses are not charged the full reservation.
    if response["usage"]["output_tokens"] or response.get("state") == "suspended":
        paid.count(lambda: {"tokens": used})
    else:
        paid.cost_at_least(tokens=_estimated(response, used))
    return result


def _estimated(response: dict[str, Any], used: int) -> int:
    """Return the tokens of a request, with an estimate for whatever its response does not report."""
    if response["usage"]["output_tokens"]:
        return used
    texts = [*response["parts"]]
    if not response["usage"]["input_tokens"]:
        params = _params.get()
        messages = getattr(params, "request_context", params).messages  # A compaction has that wrapper.
        texts += [vars(part) for message in messages for part in message.parts]
        texts += [getattr(message, "instructions", None) for message in messages[-1:]]
    return used + estimated_tokens(texts)


def _tokens_billed_before(error: BaseException) -> int:
    """Return the tokens of the rejected and the broken responses that Pydantic AI attaches to an error."""
    # It has no public way to read those of other errors than a group.
    carried = getattr(error, "_pydantic_ai_failed_attempts", ())
    attempts = error.attempts if isinstance(error, FallbackExceptionGroup) else carried
    billed = (*attempts, getattr(error, "_pydantic_ai_partial_response", None))
    return sum(_tokens_of(vars(one.usage)) for one in billed if one is not None and one.usage)


def _tokens_of(usage: dict[str, Any]) -> int:
    """Return the billed tokens, given the fields of a ``RequestUsage``."""
    # Pydantic AI leaves Anthropic's advisor out of the totals, because its tokens have another price.
    details = usage.get("details") or {}
    advisor = sum(details.get(name, 0) for name in _ADVISOR_TOKENS)
    return int(usage.get("input_tokens", 0) + usage.get("output_tokens", 0) + advisor)


def _has_cost_nothing(error: BaseException) -> bool:
    """Return whether a request was never sent, or was refused before the provider generated any output."""
    if isinstance(error, FallbackExceptionGroup):
        return all(map(_has_cost_nothing, error.exceptions))
    return is_unsent(error) or (isinstance(error, _REFUSALS) and not error.in_stream)
