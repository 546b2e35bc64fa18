"""Asking people to approve an agent's tool calls."""

import json
import uuid
from dataclasses import replace
from functools import partial
from typing import Any, Final

from pydantic import TypeAdapter, ValidationError
from pydantic_ai import (
    DeferredToolRequests,
    DeferredToolResults,
    ModelRetry,
    RunContext,
    ToolApproved,
    ToolDenied,
)
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.messages import ToolCallPart
from pydantic_core import to_jsonable_python

from flowfabric.codec import encode_value
from flowfabric.contracts.journal import FORMAT_7
from flowfabric.contracts.limits import ARGUMENTS_CHARS_MAX, TEXT_CHARS_MAX
from flowfabric.core.password_fields import hide_members, password_names
from flowfabric.core.question_texts import question_text
from flowfabric.integrations.pydantic_ai.context import current_context
from flowfabric.task import Task
from flowfabric.task.base import runtime_of, step_options_of
from flowfabric.task.calls.approvals import ApprovalWait
from flowfabric.task.calls.call_questions import CallQuestion
from flowfabric.task.integration import Integration

_ARGUMENTS: Final = uuid.UUID("5d0f6c1b-8f0b-4a55-9a7e-3c1f0e6b2d94")


async def wait_for_approvals(requests: DeferredToolRequests, ctx: RunContext[Any]) -> DeferredToolResults:
    """Request approval for all the tool calls of a model response together, and wait for every decision."""
    context, calls = current_context(), requests.approvals
    has_old_journal = Integration(context.task).has_old_journal
    is_before_7 = runtime_of(context.task).claim.journal_format < FORMAT_7

    async def decide(call: ToolCallPart) -> bool | ToolApproved | ToolDenied:
        name, validated = call.tool_name, requests.validated_args[call.tool_call_id]
        schema = ctx.tools[name].parameters_json_schema if name in ctx.tools else {}
        parameter, override = _model_parameter(ctx, name), None
        while True:
            options, whole = dict(context.approval), _json(validated)
            editable = options.pop("editable", False)
            if "question" not in options:
                question = await _question(name, whole, schema, is_before_7=is_before_7)
                options |= {"question": question, "describes_call": True}
            # An old journal's question must stay the same, or it would be asked again.
            shown = _json(_unwrapped(validated, parameter)) if editable and not has_old_journal else whole
            asked = CallQuestion(shown.encode(), schema, lambda data, _: json.loads(data), editable=editable)
            fits = len(whole) <= ARGUMENTS_CHARS_MAX
            wait = ApprovalWait(runtime_of(context.task), name, call=asked if fits else None, **options)
            decision = await wait.decision(step_options_of(context.task))
            if not decision.approved:
                return ToolDenied(getattr(decision.answers[-1].payload, "comment", "") or "Refused.")
            if asked.data == shown.encode():
                return override is None or ToolApproved(override_args=override)

            # Pydantic AI validates the edit, so it must get unchanged values as the model has sent them.
            edit = json.loads(asked.shown)
            approved = _unwrapped(edit, parameter) if has_old_journal else edit
            sent = call.args_as_dict() if override is None else override
            if parameter not in schema.get("properties", {}):
                sent = _unwrapped(sent, parameter)
            current = _unwrapped(json.loads(whole), parameter)
            override = _with_edit(sent, current, approved, keeps_unshown=False)
            if has_old_journal:
                return ToolApproved(override_args=override)
            # A key that was sent but not shown may be an alias or a hidden field, which must stay, or the
            # original spelling of a key that the edit has removed. Only validation can tell.
            changed = None
            for candidate in (_with_edit(sent, current, approved, keeps_unshown=True), override):
                effective, values = await _validated(ctx, replace(call, args=candidate))
                # An older run has asked again about an edited secret, and that answer must count.
                values = _unwrapped({} if is_before_7 else values, parameter)
                if effective is not None and _is_same(
                    _with_secrets(_unwrapped(effective, parameter), values, approved), approved
                ):
                    return ToolApproved(override_args=candidate)
                changed = changed if effective is None else (candidate, effective)
            if changed is None:
                return ToolApproved(override_args=override)  # Pydantic AI reports the error to the model.
            override, validated = changed  # The tool would get other values than were approved, so ask again.

    if len(calls) == 1 or context.has_old_names:
        decisions = [await decide(call) for call in calls]
    else:
        decisions = await context.task.gather(*map(decide, calls))
    return DeferredToolResults(
        approvals={call.tool_call_id: decision for call, decision in zip(calls, decisions, strict=True)}
    )


def _model_parameter(ctx: RunContext[Any], name: str) -> str | None:
    """Return the name of a tool's only parameter, if the tool's schema has that parameter's fields."""
    tool: Any = (ctx.tool_manager.tools or {}).get(name) if ctx.tool_manager else None
    while hasattr(tool, "source_tool"):
        tool = tool.source_tool
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return getattr(schema, "single_arg_name", None)


def _unwrapped(arguments: Any, parameter: str | None) -> Any:
    """Return arguments in the shape of the tool's schema."""
    is_wrapped = list(arguments) == [parameter] and isinstance(arguments[parameter], dict)
    return arguments[parameter] if is_wrapped else arguments


def _with_edit(sent: Any, shown: Any, edit: Any, *, keeps_unshown: bool) -> Any:
    """Apply the differences between ``shown`` and ``edit`` to ``sent``, whose validated form is ``shown``.

    Where a changed object was sent with keys that are not shown, ``keeps_unshown`` says whether they stay or
    the edit's members replace them.
    """
    if _is_same(shown, edit):
        return sent
    merge = partial(_with_edit, keeps_unshown=keeps_unshown)
    if all(isinstance(one, dict) for one in (sent, shown, edit)):
        unshown = {key: value for key, value in sent.items() if key not in shown}
        merged, is_replaced = (unshown, False) if keeps_unshown else ({}, bool(unshown))
        for key, value in edit.items():
            if key in sent and key in shown:
                merged[key] = merge(sent[key], shown[key], value)
            elif is_replaced or key not in shown or not _is_same(shown[key], value):
                merged[key] = value
        return merged
    if all(isinstance(one, list) for one in (sent, shown, edit)) and len(sent) == len(shown) == len(edit):
        return list(map(merge, sent, shown, edit, strict=True))
    return edit


def _with_secrets(shown: Any, values: Any, edit: Any) -> Any:
    """Return ``shown``, the JSON form of ``values``, with the secrets that ``edit`` has changed in clear."""
    if hasattr(values, "get_secret_value") and not _is_same(shown, edit):
        secret = values.get_secret_value()
        return secret.decode(errors="replace") if isinstance(secret, bytes) else _jsonable(secret)
    if all(isinstance(one, dict) for one in (shown, values, edit)):
        return {key: _with_secrets(one, values.get(key), edit.get(key)) for key, one in shown.items()}
    parts = (shown, values, edit)
    if all(isinstance(one, (list, tuple)) and len(one) == len(shown) for one in parts):
        return list(map(_with_secrets, *parts, strict=True))
    return shown


def _is_same(one: Any, other: Any) -> bool:
    """Return whether two JSON values are equal. Unlike in Python, a boolean never equals a number."""
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_is_same(one[key], other[key]) for key in one)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(_is_same, one, other, strict=True))
    return bool(one == other) and isinstance(one, bool) == isinstance(other, bool)


async def _validated(ctx: RunContext[Any], call: ToolCallPart) -> tuple[Any, Any]:
    """Return the arguments that the tool would get: as JSON, or None if invalid, and with their secrets."""
    assert ctx.tool_manager is not None
    try:
        checked = await ctx.tool_manager.validate_tool_call(call, approved=True, wrap_validation_errors=False)
    except ValidationError, ModelRetry, ToolFailed:
        return None, {}
    arguments = checked.validated_args
    return _jsonable(arguments), TypeAdapter(Any).dump_python(arguments, by_alias=True, warnings=False)


def _jsonable(value: Any) -> Any:
    """Return a value as Pydantic AI shows validated arguments, which is with asterisks for secret types."""
    return json.loads(_json(to_jsonable_python(value, serialize_unknown=True, bytes_mode="base64")))


async def _question(tool: str, whole: str, schema: dict[str, Any], *, is_before_7: bool) -> str:
    """Return the text of the approval request for a tool call.

    If the arguments are too long, the text shows a shortened version, and the full arguments are emitted as
    stream frames. Both have asterisks for password fields, since even a digest would confirm a guess.
    """
    if len(question := f"Call {tool} with {whole}?") <= TEXT_CHARS_MAX:
        return question

    secrets = password_names(json.dumps(schema, default=str))
    if not is_before_7:  # An older run's question must stay the same, or it would be asked again.
        whole = hide_members(whole, secrets)

    # The step's name and arguments identify it in the journals of older runs, whose text is not yet masked.
    async def emit_text(task: Task, frame_type: str, text: str, correlation_id: str) -> None:
        async with Integration(task).text_frames(frame_type, correlation_id, is_value=True) as frames:
            await frames.write(hide_members(text, secrets))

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
    return encode_value(value, labels_values=False)[0].decode()
