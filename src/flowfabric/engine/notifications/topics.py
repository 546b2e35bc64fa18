"""The names of the topics that the notifier publishes, for those who wait for something."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from flowfabric.core.events import Family

CLAIMABLE: Final = "claimable/"
DUE: Final = "due/"
ENDED: Final = "ended/"
EVENTS: Final = "events"
"""The topic that every commit with events wakes."""


def claimable_topic(namespace: str, lane_id: str) -> str:
    """Woken when work in this lane becomes claimable, or the lane itself is changed."""
    return f"{CLAIMABLE}{len(namespace)}/{namespace}/{lane_id}"


def execution_topic(execution_id: str) -> str:
    """Woken when anything happens to this execution, its stream included."""
    return f"execution/{execution_id}"


def journal_topic(execution_id: str) -> str:
    """Woken when this execution records a step, which changes nothing else about it."""
    return f"journal/{execution_id}"


def flow_topic(flow_id: str) -> str:
    """Woken when this flow changes, or one of its members has ended."""
    return f"flow/{flow_id}"


def ended_topic(execution_id: str) -> str:
    """Woken when this execution ends."""
    return ENDED + execution_id


def feed_topic(family: Family, namespace: str) -> str:
    """Woken when a namespace has a new event of this family."""
    return f"{EVENTS}/{family}/{namespace}"


def due_topic(index: str) -> str:
    """Woken when an index of instants gets an entry that is due soon, maybe before all others."""
    return DUE + index
