"""The names of the topics that the notifier publishes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from flowfabric.core.events import Family

CLAIMABLE: Final = "claimable/"
DUE: Final = "due/"
ENDED: Final = "ended/"
EVENTS: Final = "events"
"""The topic published by every commit that has events."""


def claimable_topic(namespace: str, lane_id: str) -> str:
    """Return the topic published when work in a lane becomes claimable, or the lane itself changes."""
    return f"{CLAIMABLE}{len(namespace)}/{namespace}/{lane_id}"


def execution_topic(execution_id: str) -> str:
    """Return the topic published on any change to an execution, including its stream."""
    return f"execution/{execution_id}"


def journal_topic(execution_id: str) -> str:
    """Return the topic published when an execution writes a journal entry.

    It is a separate topic because such a write does not change the execution itself.
    """
    return f"journal/{execution_id}"


def flow_topic(flow_id: str) -> str:
    """Return the topic published when a flow changes or one of its members ends."""
    return f"flow/{flow_id}"


def ended_topic(execution_id: str) -> str:
    """Return the topic published when an execution ends."""
    return ENDED + execution_id


def feed_topic(family: Family, namespace: str) -> str:
    """Return the topic published when a namespace has a new event of this family."""
    return f"{EVENTS}/{family}/{namespace}"


def due_topic(index: str) -> str:
    """Return the topic published when an index of due times gets an entry that is due soon."""
    return DUE + index
