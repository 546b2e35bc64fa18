"""Pydantic AI integration, which runs agents durably inside handlers.

Model requests and tool calls become steps. Approvals, delays and external events become durable waits.
"""

from flowfabric.integrations.pydantic_ai.durability import FlowFabricDurability, run_agent
from flowfabric.integrations.pydantic_ai.events import AgentEvents, agent_events, emit_events
from flowfabric.integrations.pydantic_ai.external_events import fail_external_event, resolve_external_event
from flowfabric.integrations.pydantic_ai.streaming import emit_tokens

__all__ = [
    "AgentEvents",
    "FlowFabricDurability",
    "agent_events",
    "emit_events",
    "emit_tokens",
    "fail_external_event",
    "resolve_external_event",
    "run_agent",
]
