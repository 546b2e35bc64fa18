"""The topics that a commit affects. Waiters subscribe to topics, and notices carry their digests."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from zlib import crc32

from flowfabric.core.events import Family
from flowfabric.core.indexes import WORKER_LANES
from flowfabric.core.records import (
    ChildGroup,
    Execution,
    Flow,
    FlowProgress,
    JournalRecord,
    WorkerRegistration,
    key_for,
)

if TYPE_CHECKING:
    from collections.abc import Collection

    from flowfabric.core.events import Event
    from flowfabric.stores.base import Commit

ENDED: Final = "ended/"
EVENTS: Final = "events"
"""The topic published by every commit that has events, and by every commit of another process."""
REGISTRY: Final = "registry"
"""The topic published when a worker registers, starts to drain or leaves."""

_EXECUTION: Final = key_for(Execution, "")
_WORKER: Final = key_for(WorkerRegistration, "")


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


def feed_topic(family: Family, namespace: str) -> str:
    """Return the topic published when a namespace has a new event of this family."""
    return f"{EVENTS}/{family}/{namespace}"


def topics_of_commit(commit: Commit) -> set[str]:
    """Return the topics that a commit affects, except those of queues and duties."""
    topics = topics_of_events(commit.events)
    for change in commit.changes:
        record = change.record
        if type(record) is Execution:
            topics.add(execution_topic(record.execution_id))
        elif type(record) is JournalRecord:
            topics.add(journal_topic(record.execution_id))
        elif type(record) is ChildGroup:
            topics.add(children_topic(record.execution_id))
        elif type(record) is Flow or type(record) is FlowProgress:
            topics.add(flow_topic(record.flow_id))
        elif record is None and change.key.startswith(_EXECUTION):
            execution_id = change.key.removeprefix(_EXECUTION)
            topics |= {execution_topic(execution_id), ended_topic(execution_id)}
        # A heartbeat rewrites the registration too, but leaves its lane rows as they are.
        elif change.key.startswith(_WORKER) and any(
            row[0] == WORKER_LANES for row in (*commit.rows_added, *commit.rows_removed)
        ):
            topics.add(REGISTRY)
    for frame in commit.appends:
        topics.add(execution_topic(frame.stream.partition("/")[0]))
    return topics


def topics_of_events(events: Collection[Event]) -> set[str]:
    """Return the topics of the executions and feeds that these events belong to."""
    if not events:
        return set()
    topics = {EVENTS, *map(execution_topic, {event.execution_id for event in events})}
    topics.update(map(flow_feed_topic, {event.flow_id for event in events if event.flow_id}))
    for family, namespace in {(event.family, event.namespace) for event in events}:
        topics.add(feed_topic(family, namespace))
        if family is Family.COMPLETION:
            topics.update([ended_topic(event.execution_id) for event in events if event.family is family])
    return topics


def topic_digest(topic: str) -> int:
    """Return the number that stands for a topic in a notice. A collision only causes a needless read."""
    return crc32(topic.encode(errors="replace"))
