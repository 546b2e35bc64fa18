"""The names of the topics that notices carry between processes."""

from typing import Final

lazy from flowfabric.core.events import Family

ENDED: Final = "ended/"
STOPS: Final = "stops/"
NOTES: Final = "notes"
EVENTS: Final = "events"
"""The topic published by every commit that has events, and by every commit of another process."""
REGISTRY: Final = "registry"
"""The topic published when a worker registers, starts to drain or leaves."""
DUTY_RANKS: Final = "due/ranks"
"""The topic published together with ``REGISTRY``, for the duties. Its first part marks it as theirs."""
RETENTION_PERIODS: Final = "due/retention_periods"
"""The topic published when the stored retention periods change. It is also for the duties."""


def execution_topic(execution_id: str) -> str:
    """Return the topic published on any change to an execution, including its stream."""
    return f"execution/{execution_id}"


def journal_topic(execution_id: str) -> str:
    """Return the topic published when an execution writes a journal entry.

    It is a separate topic because such a write does not change the execution itself.
    """
    return f"journal/{execution_id}"


def children_topic(execution_id: str) -> str:
    """Return the topic published when a group of an execution's children changes."""
    return f"children/{execution_id}"


def flow_topic(flow_id: str) -> str:
    """Return the topic published when a flow changes or one of its members ends."""
    return f"flow/{flow_id}"


def flow_feed_topic(flow_id: str) -> str:
    """Return the topic published when a flow or one of its members has a new event."""
    return f"flow_events/{flow_id}"


def ended_topic(execution_id: str) -> str:
    """Return the topic published when an execution ends."""
    return ENDED + execution_id


def stops_topic(worker_instance_id: str) -> str:
    """Return the topic published when a run that this worker holds is cancelled or expires."""
    return STOPS + worker_instance_id


def value_topic(execution_id: str, signal_id: str | None) -> str:
    """Return the topic published when a request is answered or, with None, when notes are written."""
    return f"value/{value_subject(execution_id, signal_id)}"


def value_subject(execution_id: str, signal_id: str | None) -> str:
    """Return the name under which the waiters for a reply, or with None for notes, are listed."""
    return f"{execution_id}/{signal_id or NOTES}"


def feed_topic(family: Family, namespace: str) -> str:
    """Return the topic published when a namespace has a new event of this family."""
    return f"{EVENTS}/{family}/{namespace}"
