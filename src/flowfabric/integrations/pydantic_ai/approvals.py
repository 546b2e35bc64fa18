"""Asking people to approve an agent's tool calls."""

from __future__ import annotations

import json
import uuid
from collections.abc import Mapping
from typing import Any, Final

from pydantic_ai import DeferredToolRequests, DeferredToolResults, ToolApproved, ToolDefinition, ToolDenied
from pydantic_ai.messages import ToolCallPart

from flowfabric.codec import encode_value
from flowfabric.contracts.limits import ARGUMENTS_CHARS_MAX, TEXT_CHARS_MAX
from flowfabric.integrations.pydantic_ai.context import current_context
from flowfabric.integrations.pydantic_ai.streaming import emit_text
from flowfabric.task.base import runtime_of, step_options_of
from flowfabric.task.calls.approvals import ApprovalWait
from flowfabric.task.calls.call_questions import CallQuestion, question_text

_ARGUMENTS: Final = uuid.UUID("5d0f6c1b-8f0b-4a55-9a7e-3c1f0e6b2d94")


async def wait_for_approvals(
    requests: DeferredToolRequests, tools: Mapping[str, ToolDefinition]
) -> DeferredToolResults:
    """Request approval for all the tool calls of a model response together, and wait for every decision."""
    context, calls = current_context(), requests.approvals

    async def decide(call: ToolCallPart) -> bool | ToolApproved | ToolDenied:
        options, name = dict(context.approval), call.tool_name
        editable, whole = options.pop("editable", False), _json(requests.validated_args[call.tool_call_id])
        if "question" not in options:
            options["question"] = await _question(name, whole)
        schema = tools[name].parameters_json_schema if name in tools else {}
        asked = CallQuestion(whole.encode(), schema, lambda data, _: json.loads(data), editable=editable)
        fits = len(whole) <= ARGUMENTS_CHARS_MAX
        wait = ApprovalWait(runtime_of(context.task), name, call=asked if fits else None, **options)
        decision = await wait.decision(step_options_of(context.task))
        if not decision.approved:
            return ToolDenied(getattr(decision.answers[-1].payload, "comment", "") or "Refused.")
        return asked.data == whole.encode() or ToolApproved(override_args=json.loads(asked.shown))

    if len(calls) == 1 or context.has_old_names:
        decisions = [await decide(call) for call in calls]
    else:
        decisions = await context.task.gather(*map(decide, calls))
    return DeferredToolResults(
        approvals={call.tool_call_id: decision for call, decision in zip(calls, decisions, strict=True)}
    )


async def _question(tool: str, whole: str) -> str:
    """Return the text of the approval request for a tool call.

    If the arguments are too long, the text shows a shortened version, and the full arguments are emitted as
    stream frames.
    """
    if len(question := f"Call {tool} with {whole}?") <= TEXT_CHARS_MAX:
        return question

    # Include a digest of the full arguments, so that calls that differ only in the omitted part get different
    # questions.
    digest, task = uuid.uuid5(_ARGUMENTS, whole).hex, current_context().task
    await task.step(f"{tool} arguments", emit_text, task, "tool_arguments", whole, digest)
    notice = (
        f"\nThis is shortened. All {len(whole):,} characters are in the run's output, "
        f"as tool_arguments frames with the correlation id {digest}."
    )
    return question_text(tool, whole, notice)


def _json(value: Any) -> str:
    return encode_value(value)[0].decode()
