"""Pydantic AI: model requests and tool calls as steps; approvals, delays and external events as waits."""

from flowfabric.integrations.pydantic_ai.durability import FlowFabricDurability, run_agent
from flowfabric.integrations.pydantic_ai.external_events import fail_external_event, resolve_external_event
from flowfabric.integrations.pydantic_ai.streaming import emit_tokens

__all__ = [
    "FlowFabricDurability",
    "emit_tokens",
    "fail_external_event",
    "resolve_external_event",
    "run_agent",
]
