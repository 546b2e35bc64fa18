"""Streaming a model's text as frames of the execution's stream.

A cancellation or a timeout drops text that is not yet stored.
"""

from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final

from pydantic_ai import RunContext
from pydantic_ai.exceptions import ModelConnectionError
from pydantic_ai.messages import AgentStreamEvent, PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta

from flowfabric.integrations.pydantic_ai.context import find_context
from flowfabric.reruns.branches import is_inside_step
from flowfabric.task import Task
from flowfabric.task.integration import FRAME_CHARS_MAX, Integration

_SEND_FINISH_REASONS: Final = frozenset(
    {"anthropic", "azure", "bedrock", "deepseek", "google", "groq", "mistral", "openai", "openrouter", "xai"}
)
"""The providers that end each stream with a finish reason, by the first word of their names."""

_ends: Final[ContextVar[list[str | None] | None]] = ContextVar("flowfabric_answer_ends", default=None)
"""The correlation ids of the ``answer_end`` frames that wait for the current request's success."""


async def emit_tokens(context: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
    """Emit the model's text as ``token`` frames. Pass this function as the ``event_stream_handler``.

    The first token is sent at once, and later ones are joined for 100 ms.

    Each response is enclosed in two empty frames, ``answer_start`` and ``answer_end``. An interrupted
    response has no ``answer_end``. The frames of a model request and its retries share one
    ``correlation_id``.
    """
    agent = find_context()
    if agent is None:
        return
    task, has_started = agent.task, False
    request = task.step_key if is_inside_step() else None
    async with Integration(task).text_frames("token", request) as tokens:
        async for event in events:
            if isinstance(event, PartStartEvent) and not has_started:
                has_started = True
                await task.emit("answer_start", "", correlation_id=request)
            if request is None:  # Outside its step, a response is complete and comes in whole parts.
                await emit_text(task, "token", text_of(event), request)
            else:
                await tokens.write(text_of(event))
    if has_started and (ends := _ends.get()) is not None:
        ends.append(request)
    elif has_started:
        await task.emit("answer_end", "", correlation_id=request)


def text_of(event: AgentStreamEvent) -> str:
    """Return the text that an event adds to a model's answer."""
    match event:
        case (
            PartStartEvent(part=TextPart(content=text))
            | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
        ):
            return text
        case _:
            return ""


@asynccontextmanager
async def ending_answers(task: Task) -> AsyncGenerator[None]:
    """Defer the ``answer_end`` frames of a block until it has succeeded."""
    ends: list[str | None] = []
    token = _ends.set(ends)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector may close a coroutine in another context
            _ends.reset(token)
    for request in ends:
        await task.emit("answer_end", "", correlation_id=request)


def require_end(response: dict[str, Any]) -> None:
    """Raise ``ModelConnectionError`` if a streamed response, in its JSON form, lacks its last event."""
    provider, reason = (response.get("provider_name") or "").partition("-")[0], response.get("finish_reason")
    if provider not in _SEND_FINISH_REASONS or response.get("state") in ("suspended", "interrupted"):
        return
    # Pydantic AI assumes a reason for OpenAI's chat format, because some compatible servers send none. Their
    # usage comes last, so it shows that the stream is complete.
    is_assumed = reason in ("stop", "tool_call") and not response["usage"]["output_tokens"]
    if (reason is None or is_assumed) and not (response.get("provider_details") or {}).get("finish_reason"):
        raise ModelConnectionError(
            model_name=response.get("model_name") or provider,
            message="The streamed response ended without a finish reason",
            phase="read",
        )


async def emit_text(task: Task, frame_type: str, text: str, correlation_id: str | None) -> None:
    """Emit text, split into as many frames as necessary."""
    for start in range(0, len(text), FRAME_CHARS_MAX):
        await task.emit(frame_type, text[start : start + FRAME_CHARS_MAX], correlation_id=correlation_id)
