"""The event log. The store numbers events in commit order.

Each event belongs to a family, which is a feed that clients can subscribe to. Event names and data already
use the public vocabulary, so a feed is simply a filter over this log.
"""

from typing import Final

import msgspec

from flowfabric.contracts.events import Family, HistoryEvent

__all__ = ["UNTRIMMED_FAMILIES", "Event", "Family", "StoredEvent", "is_part_of_bulk"]

UNTRIMMED_FAMILIES: Final = frozenset({Family.OPERATOR})
"""The event families that ordinary log trimming skips, because they have their own longer retention.

When such events are eventually deleted, a ``log_trimmed`` event records which events were removed.
"""


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """An event, published in the same commit as the change that it describes."""

    family: Family
    name: str
    namespace: str
    execution_id: str
    """The execution's id. Empty for a budget event that no execution caused."""
    at_ms: int
    flow_id: str | None = None
    data: dict[str, str | int | None] = {}
    tags: dict[str, str] = {}
    """The execution's tags when the event occurred, so that feeds can filter without loading records."""


class StoredEvent(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """An event with its sequence number in the log."""

    sequence: int
    event: Event


def is_part_of_bulk(event: Event | HistoryEvent) -> bool:
    """Return whether an event records what a bulk action has done to one execution."""
    return event.family is Family.OPERATOR and bool(event.execution_id) and "bulk_id" in event.data
