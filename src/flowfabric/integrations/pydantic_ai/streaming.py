"""Streaming a model's text as frames of the execution's stream."""

from __future__ import annotations

from collections.abc import AsyncIterable
from typing import Any, Final

from pydantic_ai import RunContext
from pydantic_ai.messages import AgentStreamEvent, PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta

from flowfabric.contracts.limits import FRAME_BYTES_MAX
from flowfabric.integrations.pydantic_ai.context import find_context
from flowfabric.reruns.branches import is_inside_step
from flowfabric.task import Task

FRAME_CHARS_MAX: Final = FRAME_BYTES_MAX // 4
"""The maximum number of characters in a frame. A character takes up to four bytes in UTF-8."""


async def emit_tokens(context: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
    """Emit the model's text as ``token`` frames. Pass this function as the ``event_stream_handler``.

    Each response is enclosed in two empty frames, ``answer_start`` and ``answer_end``. An interrupted
    response has no ``answer_end``. The frames of a model request and its retries share one
    ``correlation_id``.
    """
    agent = find_context()
    if agent is None:
        return
    task, has_started = agent.task, False
    request = task.step_key if is_inside_step() else None
    async for event in events:
        if isinstance(event, PartStartEvent) and not has_started:
            has_started = True
            await task.emit("answer_start", "", correlation_id=request)
        match event:
            case (
                PartStartEvent(part=TextPart(content=text))
                | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
            ):
                await emit_text(task, "token", text, request)
    if has_started:
        await task.emit("answer_end", "", correlation_id=request)


async def emit_text(task: Task, frame_type: str, text: str, correlation_id: str | None) -> None:
    """Emit text, split into as many frames as necessary."""
    for start in range(0, len(text), FRAME_CHARS_MAX):
        await task.emit(frame_type, text[start : start + FRAME_CHARS_MAX], correlation_id=correlation_id)
