"""Asking people to approve an agent's tool calls."""

from __future__ import annotations

import uuid
from itertools import islice
from typing import Any, Final

from pydantic_ai import DeferredToolRequests, DeferredToolResults, ToolDenied
from pydantic_ai.messages import ToolCallPart

from flowfabric.codec import encode_value
from flowfabric.contracts.limits import TEXT_CHARS_MAX
from flowfabric.integrations.pydantic_ai.context import current_context
from flowfabric.integrations.pydantic_ai.streaming import emit_text

ITEM_CHARS: Final = 8
"""The ratio between the length limits for strings and for collections in shortened tool arguments.

If strings are cut to ``n`` characters, lists and dicts are cut to ``n // ITEM_CHARS`` items.
"""

_ARGUMENTS: Final = uuid.UUID("5d0f6c1b-8f0b-4a55-9a7e-3c1f0e6b2d94")


async def wait_for_approvals(requests: DeferredToolRequests) -> DeferredToolResults:
    """Request approval for all the tool calls of a model response together, and wait for every decision."""
    context, calls = current_context(), requests.approvals

    async def decide(call: ToolCallPart) -> bool | ToolDenied:
        options = dict(context.approval)
        if "question" not in options:
            options["question"] = await _question(call.tool_name, requests.validated_args[call.tool_call_id])
        decision = await context.task.wait_for_approval(call.tool_name, **options)
        comment = getattr(decision.answers[-1].payload, "comment", "")
        return decision.approved or ToolDenied(comment or "Refused.")

    if len(calls) == 1 or context.has_old_names:
        decisions = [await decide(call) for call in calls]
    else:
        decisions = await context.task.gather(*map(decide, calls))
    return DeferredToolResults(
        approvals={call.tool_call_id: decision for call, decision in zip(calls, decisions, strict=True)}
    )


async def _question(tool: str, arguments: dict[str, Any]) -> str:
    """Return the text of the approval request for a tool call.

    If the arguments are too long, the text shows a shortened version, and the full arguments are emitted as
    stream frames.
    """
    whole = _json(arguments)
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
    room = limit = TEXT_CHARS_MAX - len(f"Call {tool} with ?{notice}")
    while len(shown := _json(_shortened(arguments, limit))) > room and limit > ITEM_CHARS:
        limit = limit * 9 // 10
    return f"Call {tool} with {shown[:room]}?{notice}"


def _shortened(value: Any, limit: int) -> Any:
    """Truncate the long strings, lists and dicts in a value, so that the short ones stay visible.

    >>> _shortened({"body": "x" * 99, "to": ["ada", "bob", "eve"]}, 16)
    {'body': 'xxxxxxxxxxxxxxxx[83 more characters]', 'to': ['ada', 'bob', '[1 more items]']}
    """
    if isinstance(value, str) and len(value) > limit:
        return f"{value[:limit]}[{len(value) - limit} more characters]"
    if not isinstance(value, (list, dict)):
        return value
    count = max(limit // ITEM_CHARS, 1)
    more = [f"[{len(value) - count} more items]"] if len(value) > count else []
    if isinstance(value, list):
        return [*(_shortened(item, limit) for item in value[:count]), *more]
    return {key: _shortened(item, limit) for key, item in islice(value.items(), count)} | dict.fromkeys(more)


def _json(value: Any) -> str:
    return encode_value(value)[0].decode()
