"""The topics that a commit affects. Waiters subscribe to topics, and notices carry their digests."""

from collections.abc import Collection
from typing import Final
from zlib import crc32

from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.events import Event, Family
from flowfabric.core.indexes import WORKER_LANES
from flowfabric.core.records import (
    ChildGroup,
    Execution,
    Flow,
    FlowProgress,
    JournalRecord,
    Notes,
    Reply,
    StoredPeriods,
    WorkerRegistration,
    key_for,
)
from flowfabric.core.topics import (
    DUTY_RANKS,
    EVENTS,
    REGISTRY,
    RETENTION_PERIODS,
    children_topic,
    ended_topic,
    execution_topic,
    feed_topic,
    flow_feed_topic,
    flow_topic,
    journal_topic,
    stops_topic,
    value_topic,
)
lazy from flowfabric.stores.base import Change, Commit

_EXECUTION: Final = key_for(Execution, "")
_WORKER: Final = key_for(WorkerRegistration, "")
_STOPPED: Final = (TerminalOutcome.CANCELLED, TerminalOutcome.EXPIRED)


def topics_of_commit(commit: Commit) -> set[str]:
    """Return the topics that a commit affects, except those of queues and duties."""
    topics = topics_of_events(commit.events) | stops_of_commit(commit)
    reported = {event.execution_id for event in commit.events}
    for change in commit.changes:
        record = change.record
        if type(record) is Execution:
            if record.execution_id not in reported:
                topics.add(execution_topic(record.execution_id))
        elif type(record) is JournalRecord:
            topics.add(journal_topic(record.execution_id))
        elif type(record) is ChildGroup:
            topics.add(children_topic(record.execution_id))
        elif type(record) is Notes or (type(record) is Reply and record.answered_at is not None):
            topics.add(value_topic(record.execution_id, getattr(record, "signal_id", None)))
        elif type(record) is Flow or type(record) is FlowProgress:
            topics.add(flow_topic(record.flow_id))
        elif record is None and change.key.startswith(_EXECUTION):
            execution_id = change.key.removeprefix(_EXECUTION)
            topics |= {execution_topic(execution_id), ended_topic(execution_id)}
        elif (record is None or type(record) is WorkerRegistration) and _changes_registry(change, commit):
            topics |= {REGISTRY, DUTY_RANKS}
        elif type(record) is StoredPeriods:
            topics.add(RETENTION_PERIODS)
    for frame in commit.appends:
        topics.add(execution_topic(frame.stream.partition("/")[0]))
    return topics


def stops_of_commit(commit: Commit) -> set[str]:
    """Return the topics of the workers whose running handlers a commit cancels or lets expire."""
    topics = set()
    for change in commit.changes:
        before, after = change.before, change.record
        if type(before) is not Execution or type(after) is not Execution or before.lease is None:
            continue
        # The end of a rollback is its own worker's report.
        if (rollback := after.rollback) is not None and before.rollback is None:
            is_stopped = rollback.outcome in _STOPPED
        else:
            is_stopped = after.outcome in _STOPPED and not (rollback and rollback.is_finished)
        if is_stopped:
            topics.add(stops_topic(before.lease.worker_instance_id))
    return topics


def _changes_registry(change: Change, commit: Commit) -> bool:
    # A heartbeat rewrites the registration too, but leaves its lane rows as they are.
    return change.key.startswith(_WORKER) and any(
        row[0] == WORKER_LANES for row in (*commit.rows_added, *commit.rows_removed)
    )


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


def topic_digests(topics: Collection[str]) -> set[int]:
    """Return the ``topic_digest`` of each of a commit's topics, whose names are valid text."""
    return set(map(crc32, map(str.encode, topics)))
