"""In-process publish and subscribe. A notification carries no data; it only prompts a fresh read."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol, Self

from flowfabric.core.events import Family
from flowfabric.core.indexes import ELIGIBLE, LANES, OUTBOX, SEPARATOR
from flowfabric.core.records import Execution, Flow, FlowProgress, JournalRecord, key_for
from flowfabric.engine.event_loop import running_loop
from flowfabric.engine.notifications.topics import (
    CLAIMABLE,
    DUE,
    EVENTS,
    claimable_topic,
    due_topic,
    ended_topic,
    execution_topic,
    feed_topic,
    flow_topic,
    journal_topic,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from flowfabric.core.indexes import IndexRow
    from flowfabric.stores.base import Commit

_EXECUTION: Final = key_for(Execution, "")

SCOPES_MAX: Final = 4_096
NEAR_MS: Final = 5_000
"""The notification window: a background duty is notified of a new entry that is due within this time.

Entries that are due later are found by the duty's regular sweeps.
"""


def _executions_of(commit: Commit) -> Iterator[str]:
    """Yield the topics of the executions that a commit changed."""
    for execution_id in {event.execution_id for event in commit.events}:
        yield execution_topic(execution_id)
    for change in commit.changes:
        if (identity := change.key.removeprefix(_EXECUTION)) != change.key:
            yield execution_topic(identity)
    for frame in commit.appends:
        yield execution_topic(frame.stream.partition("/")[0])


def _journals_of(commit: Commit) -> Iterator[str]:
    """Yield the topics of the journals that a commit wrote to."""
    for change in commit.changes:
        if isinstance(change.record, JournalRecord):
            yield journal_topic(change.record.execution_id)


def _ended_of(commit: Commit) -> Iterator[str]:
    """Yield the topics of the executions that a commit ended."""
    for event in commit.events:
        if event.family is Family.COMPLETION:
            yield ended_topic(event.execution_id)


def _flows_of(commit: Commit) -> Iterator[str]:
    """Yield the topics of the flows that a commit changed."""
    for change in commit.changes:
        if isinstance(change.record, (Flow, FlowProgress)):
            yield flow_topic(change.record.flow_id)


def _due_of(commit: Commit) -> Iterator[str]:
    """Yield the topics of the background duties for which a commit added an entry that is due soon.

    Outbox entries that are already due are skipped. The outbox dispatcher handles them right after the
    commit, and wakes the duty itself if any are left over.
    """
    for index, _, sort, _ in commit.rows_added:
        if (
            index.startswith("due_")
            and sort < commit.now + NEAR_MS
            and (index not in OUTBOX or sort > commit.now)
        ):
            yield due_topic(index)


def _feeds_of(commit: Commit) -> Iterator[str]:
    """Yield the topics of the feeds that have new events."""
    if commit.events:
        yield EVENTS
    for family, namespace in {(event.family, event.namespace) for event in commit.events}:
        yield feed_topic(family, namespace)


_TOPICS_OF: Final = {
    "journal": _journals_of,
    "execution": _executions_of,
    "ended": _ended_of,
    "flow": _flows_of,
    "due": _due_of,
    EVENTS: _feeds_of,
}
"""A map from each kind of topic to the function that derives topics of that kind from a commit.

A topic's kind is the first part of its name.
"""


def _kind_of(topic: str) -> str:
    return topic.partition("/")[0]


class Notifier:
    """The topics of one engine and their subscriptions."""

    def __init__(self) -> None:
        self._waiters: dict[str, set[Subscription]] = {}
        self._kinds: Counter[str] = Counter()
        """The number of subscribed topics of each kind. A topic's kind is the first part of its name."""
        self.workers: dict[str, Subscription] = {}
        """The subscriptions of workers, by worker instance id."""
        self._planned: set[str] = set()
        self._serving: dict[str, list[Subscription]] = {}
        """A cache that maps each queue's scope to the subscriptions waiting for work in that queue."""
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop in which topics are published, once it is known."""

    def publish(self, topics: Iterable[str]) -> None:
        """Wake every subscriber of these topics."""
        for topic in topics:
            for waiter in self._waiters.get(topic, ()):
                waiter.is_informed = False
                waiter.waker.set()

    def publish_commit(self, commit: Commit) -> None:
        """Wake the subscribers of all topics that a commit affects."""
        for kind, topics_of in _TOPICS_OF.items():
            if self._kinds[kind]:
                self.publish(topics_of(commit))
        self.publish_work(commit.rows_added)

    def publish_work(self, rows: Iterable[IndexRow]) -> None:
        """Wake the workers that can serve the queues or lanes to which these index rows were added.

        The rows must already have been passed to the claim planner.
        """
        for index, scope in {row[:2] for row in rows if row[0] in (ELIGIBLE, LANES)}:
            if scope not in self._serving:
                if len(self._serving) >= SCOPES_MAX:
                    self._serving.clear()
                waiters = self._waiters.get(claimable_topic(*scope.split(SEPARATOR)[:2]), ())
                self._serving[scope] = [
                    subscription
                    for subscription in waiters
                    if index == LANES or subscription.serves is None or subscription.serves(scope)
                ]
            for waiter in self._serving[scope]:
                waiter.waker.set()

    def publish_later(self, topic: str, delay_ms: int) -> None:
        """Publish a topic after a delay, unless it is already scheduled."""

        def publish() -> None:
            self._planned.discard(topic)
            self.publish([topic])

        if topic not in self._planned:
            self._planned.add(topic)
            asyncio.get_running_loop().call_later(delay_ms / 1_000, publish)

    def publish_all(self) -> None:
        """Wake every subscriber."""
        self.publish(list(self._waiters))

    def waited_for(self, prefix: str) -> list[str]:
        """Return the subscribed topics of one kind that start with a prefix."""
        if not self._kinds[_kind_of(prefix)]:
            return []
        return [topic for topic in self._waiters if topic.startswith(prefix)]

    def publish_foreign_change(self, *, sparing: Collection[str] = ()) -> None:
        """Wake all subscribers except the background duties, after a change by another process.

        The duties poll on their own, and the process that made the change runs duties too. Otherwise each
        commit of a busy process would trigger a sweep of every duty in every other process.

        Args:
            sparing: topics to skip, because the caller handles them separately.
        """
        spared = frozenset(sparing)
        self.publish([topic for topic in self._waiters if not topic.startswith(DUE) and topic not in spared])

    @property
    def closed(self) -> bool:
        """Whether the engine has stopped, so that no more notifications will come."""
        return self._closed

    def open(self) -> None:
        """Open the notifier in the running event loop, or reopen it after the engine was stopped."""
        self._closed = False
        self._planned.clear()
        self._loop = running_loop()

    def close(self) -> None:
        """Close the notifier, waking every subscriber one last time."""
        self._closed = True
        self.publish_all()

    def subscribe(
        self, *topics: str, worker: str = "", serves: Callable[[str], bool] | None = None
    ) -> Subscription:
        """Subscribe to topics. Every later notification sets the subscription's event."""
        subscription = Subscription(self, topics)
        subscription.worker, subscription.serves = worker, serves
        if subscription.loop is self._loop or self._loop is None:
            self._add(subscription)
        else:
            # Add the subscription in the notifier's own event loop, which may be iterating over the existing
            # subscriptions right now.
            subscription.waker = CrossLoopEvent(subscription.event, subscription.loop)
            _call_in(self._loop, self._add, subscription)
        return subscription

    def _add(self, subscription: Subscription) -> None:
        if subscription.worker:
            self.workers[subscription.worker] = subscription
        for topic in subscription.topics:
            if topic.startswith(CLAIMABLE):
                self._serving.clear()
            if topic not in self._waiters:
                self._waiters[topic] = set()
                self._kinds[_kind_of(topic)] += 1
            self._waiters[topic].add(subscription)
        if self._closed:
            subscription.waker.set()

    def unsubscribe(self, subscription: Subscription) -> None:
        if subscription.waker is subscription.event:
            self._remove(subscription)
        else:
            _call_in(self._loop, self._remove, subscription)

    def _remove(self, subscription: Subscription) -> None:
        self.workers.pop(subscription.worker, None)
        for topic in subscription.topics:
            if topic.startswith(CLAIMABLE):
                self._serving.clear()
            waiters = self._waiters.get(topic)
            if waiters is not None:
                waiters.discard(subscription)
                if not waiters:
                    del self._waiters[topic]
                    self._kinds[_kind_of(topic)] -= 1


class Waker(Protocol):
    """The event-like object that is set when a topic is published."""

    def set(self) -> None:
        """Wake the subscriber."""


class CrossLoopEvent:
    """A proxy for the event of a subscriber in another event loop."""

    def __init__(self, event: asyncio.Event, loop: asyncio.AbstractEventLoop | None) -> None:
        self._event = event
        self._loop = loop

    def set(self) -> None:
        """Set the event in its own loop."""
        _call_in(self._loop, self._event.set)


def _call_in(loop: asyncio.AbstractEventLoop | None, call: Callable[..., object], *args: object) -> None:
    """Schedule a call in an event loop. A closed loop is ignored, since it has no subscribers left."""
    with suppress(RuntimeError):
        if loop is not None:
            loop.call_soon_threadsafe(call, *args)


class Subscription:
    """A subscription to some topics. Use it as a context manager."""

    def __init__(self, notifier: Notifier, topics: tuple[str, ...]) -> None:
        self.topics = topics
        self.event = asyncio.Event()
        self.loop = running_loop()
        self.waker: Waker = self.event
        self.serves: Callable[[str], bool] | None = None
        """An optional function that returns whether the subscriber serves a given queue.

        New work wakes the subscriber only if the function returns true for the work's queue.
        """
        self.worker = ""
        """The instance id of the worker that claims work when this subscription wakes, if any."""
        self.is_informed = False
        """Whether the worker's next claim can rely on the in-memory backlog instead of reading its queues.

        It is true as long as every wake-up since the last claim came from ``publish_work``, which identifies
        the new work. Any other wake-up, including a timeout, sets it to false.
        """
        self._notifier = notifier

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._notifier.unsubscribe(self)

    async def wait(self, timeout_ms: float | None) -> bool:
        """Wait for a notification and return True, or return False on timeout.

        If a notification has arrived since the previous call, return immediately.
        """
        try:
            if not self.event.is_set():
                async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1_000):
                    await self.event.wait()
        except TimeoutError:
            self.is_informed = False
            return False
        self.event.clear()
        return True
