"""Reading the handler declarations that workers have published."""

import json
from datetime import datetime
from typing import Any

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.declarations import DeclarationInfo, ListDeclarationsArgs
from flowfabric.contracts.overlap import OverlapPolicy
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.core.instants import moment_of
lazy from flowfabric.client.run_calls import Sender


class Declaration(msgspec.Struct, frozen=True, kw_only=True):
    """The published declaration of one version of a handler. An empty schema allows any value."""

    kind: str
    version: int
    description: str
    """The first paragraph of the handler's docstring."""
    input_schema: dict[str, Any]
    """The JSON Schema of the input. Parts marked with ``x-unchecked`` are validated only by the worker."""
    input_is_optional: bool
    """Whether the handler can run without an input."""
    result_schema: dict[str, Any]
    signal_schemas: dict[str, dict[str, Any]] | None
    """The payload schemas of the declared signals, by name; None if the handler declares no signals."""
    lane: str
    priority: int
    capabilities: list[str]
    policy: ExecutionPolicy | None
    """The handler's retries, timeouts, budgets, quota and limits."""
    lock: str | None = None
    """The handler's lock, if its name is fixed."""
    lock_template: str | None = None
    """The text of the handler's lock, if that is a ``Template``."""
    quota_key_template: str | None = None
    places: int = 1
    overlap: OverlapPolicy | None = None
    arguments_schema: dict[str, Any] = {}
    """The JSON Schema of the arguments by name, if ``input_schema`` describes only the first of them."""
    published_at: datetime
    is_served: bool
    """Whether any running worker has this version of the handler.

    If the last such worker is killed, the value stays True until another worker detects that it is gone.
    """
    is_current: bool
    """Whether submissions by name take their lane, priority and policy from this declaration."""


async def read_declarations(sender: Sender, kind: str | None) -> list[DeclarationInfo]:
    """Return all declarations in the sender's namespace, or only the declarations of ``kind``."""
    declarations: list[DeclarationInfo] = []
    cursor = None
    while True:
        page = await sender.execute(
            ListDeclarationsArgs(namespace=sender.namespace, kind=kind, cursor=cursor)
        )
        declarations += page.declarations
        if (cursor := page.next_cursor) is None:
            return declarations


def declaration_view(info: DeclarationInfo) -> Declaration:
    """Convert a stored declaration to a ``Declaration``, decoding its schemas."""
    declared = info.declaration
    policy = declared.policy or ExecutionPolicy()
    signals, rest = policy.signal_schemas, replace(policy, signal_schemas=None, routing_requirements=None)
    return Declaration(
        kind=declared.kind,
        version=declared.version,
        description=declared.description,
        input_schema=_decoded(declared.input_schema),
        arguments_schema=_decoded(declared.arguments_schema),
        input_is_optional=declared.input_is_optional,
        result_schema=_decoded(declared.result_schema),
        signal_schemas=None if signals is None else {name: _decoded(text) for name, text in signals.items()},
        lane=declared.lane_id,
        priority=declared.priority,
        capabilities=list(policy.required_capabilities),
        policy=None if rest == ExecutionPolicy() else rest,
        lock=declared.lock,
        lock_template=declared.lock_template.text if declared.lock_template else None,
        quota_key_template=declared.quota_key_template.text if declared.quota_key_template else None,
        places=declared.places,
        overlap=declared.overlap,
        published_at=moment_of(info.published_at / 1_000),
        is_served=info.is_served,
        is_current=info.is_current,
    )


def _decoded(schema: str) -> dict[str, Any]:
    """Parse a schema, or return ``{}`` if it is invalid, so that one bad schema cannot break the list."""
    try:
        parsed = json.loads(schema)
    except ValueError, RecursionError:
        return {}
    return parsed if isinstance(parsed, dict) else {}
