"""The stored form of an agent's events, without the secrets among its tools' arguments.

They are masked before they are stored, because a server could not find a secret that two frames share.
"""

import json
from dataclasses import replace
from functools import cache
from typing import Any, Final

from pydantic import TypeAdapter
from pydantic_ai import RunContext
from pydantic_ai.messages import (
    AgentStreamEvent,
    PartDeltaEvent,
    PartEndEvent,
    PartStartEvent,
    ToolCallPart,
    ToolCallPartDelta,
)

from flowfabric.core.call_secrets import masked_result
from flowfabric.core.password_fields import hide_members, password_names
from flowfabric.util.redaction import MASK

_ARGUMENTS: Final = frozenset({"args", "validated_args", "override_args"})


class EventMasks:
    """The serializer of one response's events, or of a single other event."""

    def __init__(self, context: RunContext[Any]) -> None:
        self._by_tool = {
            name: password_names(json.dumps(tool.parameters_json_schema, default=str))
            for name, tool in context.tools.items()
        }
        self._all = frozenset[str]().union(*self._by_tool.values())
        self._held: set[int] = set()
        """The indexes of the calls whose arguments are sent only once they are complete."""

    def lines_of(self, event: AgentStreamEvent) -> str:
        """Return the lines of JSON that stand for an event. A part of a secret call's arguments has none."""
        match event:
            case PartStartEvent(part=ToolCallPart() as call) if self._by_tool.get(call.tool_name, self._all):
                self._held.add(event.index)
                return self._line(replace(event, part=replace(call, args=None)))
            case PartDeltaEvent(delta=ToolCallPartDelta()) if event.index in self._held:
                return ""
            case PartEndEvent(part=ToolCallPart() as call) if event.index in self._held:
                names = self._by_tool.get(call.tool_name, self._all)
                text = call.args if isinstance(call.args, str) else call.args_as_json_str()
                delta = ToolCallPartDelta(
                    args_delta=hide_members(text, names), tool_call_id=call.tool_call_id
                )
                whole = PartDeltaEvent(index=event.index, delta=delta, origin=event.origin)
                return self._line(whole) + self._line(event)
            case _:
                return self._line(event)

    def _line(self, event: AgentStreamEvent) -> str:
        event_class: type = type(event)
        data = _adapter_of(event_class).dump_python(event, mode="json", fallback=str)
        shown = self._masked(data) if self._all else data
        return json.dumps(shown, ensure_ascii=False, separators=(",", ":")) + "\n"

    def _masked(self, data: Any) -> Any:
        """Mask the arguments and the tools' results anywhere in an event, and leave its own fields alone."""
        if isinstance(data, list):
            return [self._masked(item) for item in data]
        if not isinstance(data, dict):
            return data
        names = self._by_tool.get(str(data.get("tool_name")), self._all)
        masked = {}
        for key, value in data.items():
            if key == "content" and data.get("outcome") == "retried" and isinstance(value, list):
                masked[key] = [_masked_error(error, names) for error in value]
            elif key in _ARGUMENTS or (key in ("content", "metadata") and "tool_name" in data):
                masked[key] = _masked_value(value, names)
            else:
                masked[key] = self._masked(value)
        return masked


def _masked_value(value: Any, names: frozenset[str]) -> Any:
    return json.loads(masked_result(json.dumps(value).encode(), names))


def _masked_error(error: Any, names: frozenset[str]) -> Any:
    """Mask a validation error, which quotes its input."""
    if not (isinstance(error, dict) and "input" in error):
        return _masked_value(error, names)
    is_secret = not names.isdisjoint(error.get("loc", ()))
    return error | {"input": MASK if is_secret else _masked_value(error["input"], names)}


@cache
def _adapter_of(event_class: type) -> TypeAdapter[Any]:
    """Return the adapter of one class. That of all events would delay a process's first token."""
    return TypeAdapter(event_class)
