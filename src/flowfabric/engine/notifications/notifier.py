"""Wakes whoever waits inside this process. A wake-up says «look again», never what was changed."""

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
"""What becomes due later than this is found in time without waking anybody."""


def _executions_of(commit: Commit) -> Iterator[str]:
    """Executions to which something has happened."""
    for execution_id in {event.execution_id for event in commit.events}:
        yield execution_topic(execution_id)
    for change in commit.changes:
        if (identity := change.key.removeprefix(_EXECUTION)) != change.key:
            yield execution_topic(identity)
    for frame in commit.appends:
        yield execution_topic(frame.stream.partition("/")[0])


def _journals_of(commit: Commit) -> Iterator[str]:
    """Executions that have recorded something."""
    for change in commit.changes:
        if isinstance(change.record, JournalRecord):
            yield journal_topic(change.record.execution_id)


def _ended_of(commit: Commit) -> Iterator[str]:
    """Executions that have ended."""
    for event in commit.events:
        if event.family is Family.COMPLETION:
            yield ended_topic(event.execution_id)


def _flows_of(commit: Commit) -> Iterator[str]:
    """Flows that have changed."""
    for change in commit.changes:
        if isinstance(change.record, (Flow, FlowProgress)):
            yield flow_topic(change.record.flow_id)


def _due_of(commit: Commit) -> Iterator[str]:
    """Duties with something due soon. Not for what is owed: whoever delivers that wakes them for the rest."""
    for index, _, sort, _ in commit.rows_added:
        if (
            index.startswith("due_")
            and sort < commit.now + NEAR_MS
            and (index not in OUTBOX or sort > commit.now)
        ):
            yield due_topic(index)


def _feeds_of(commit: Commit) -> Iterator[str]:
    """Feeds that have news."""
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
"""How the topics of each kind, the first part of their names, follow from a commit."""


def _kind_of(topic: str) -> str:
    return topic.partition("/")[0]


class Notifier:
    """Topics and those who wait for them."""

    def __init__(self) -> None:
        self._waiters: dict[str, set[Subscription]] = {}
        self._kinds: Counter[str] = Counter()
        """How many topics of each kind somebody waits for."""
        self.workers: dict[str, Subscription] = {}
        """The workers that listen here, by instance id."""
        self._planned: set[str] = set()
        self._serving: dict[str, list[Subscription]] = {}
        """Who waits for work in a queue, by its scope."""
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        """Where topics are published, once it is known."""

    def publish(self, topics: Iterable[str]) -> None:
        """Wake everyone who waits for one of the topics."""
        for topic in topics:
            for waiter in self._waiters.get(topic, ()):
                waiter.is_informed = False
                waiter.waker.set()

    def publish_commit(self, commit: Commit) -> None:
        """Wake everyone who waits for something that a commit has done."""
        for kind, topics_of in _TOPICS_OF.items():
            if self._kinds[kind]:
                self.publish(topics_of(commit))
        self.publish_work(commit.rows_added)

    def publish_work(self, rows: Iterable[IndexRow]) -> None:
        """Wake those who serve the queues or lanes with these new rows, which the claim planner knows of."""
        for index, scope in {row[:2] for row in rows if row[0] in (ELIGIBLE, LANES)}:
            if scope not in self._serving:
                if len(self._serving) >= SCOPES_MAX:
                    self._serving.clear()
                waiters = self._waiters.get(claimable_topic(*scope.split(SEPARATOR)[:2]), ())
                self._serving[scope] = [
                    one for one in waiters if index == LANES or one.serves is None or one.serves(scope)
                ]
            for waiter in self._serving[scope]:
                waiter.waker.set()

    def publish_later(self, topic: str, delay_ms: int) -> None:
        """Publish a topic after a delay, unless that is planned already."""

        def publish() -> None:
            self._planned.discard(topic)
            self.publish([topic])

        if topic not in self._planned:
            self._planned.add(topic)
            asyncio.get_running_loop().call_later(delay_ms / 1_000, publish)

    def publish_all(self) -> None:
        """Wake everyone: another process may have changed anything."""
        self.publish(list(self._waiters))

    def waited_for(self, beginning: str) -> list[str]:
        """The topics of one kind that somebody waits for, by the beginning of their names."""
        if not self._kinds[_kind_of(beginning)]:
            return []
        return [topic for topic in self._waiters if topic.startswith(beginning)]

    def publish_foreign_change(self, *, sparing: Collection[str] = ()) -> None:
        """Wake everyone but the background duties: another process may have changed anything.

        The duties look by themselves, and so does the process that made the change; a busy one
        would otherwise make all duties of all others sweep after each of its commits.

        Args:
            sparing: topics that somebody else looks after.
        """
        spared = frozenset(sparing)
        self.publish([topic for topic in self._waiters if not topic.startswith(DUE) and topic not in spared])

    @property
    def closed(self) -> bool:
        """True once the engine stops; there is nothing to wait for any more."""
        return self._closed

    def open(self) -> None:
        """Begin, or begin again after the engine was stopped."""
        self._closed = False
        self._planned.clear()
        self._loop = running_loop()

    def close(self) -> None:
        """Wake everyone for the last time."""
        self._closed = True
        self.publish_all()

    def subscribe(
        self, *topics: str, worker: str = "", serves: Callable[[str], bool] | None = None
    ) -> Subscription:
        """Begin to listen. What happens from now on sets the subscription's event."""
        subscription = Subscription(self, topics)
        subscription.worker, subscription.serves = worker, serves
        if subscription.loop is self._loop or self._loop is None:
            self._add(subscription)
        else:  # not here, where another thread would change what is just being walked over
            subscription.waker = DistantEvent(subscription.event, subscription.loop)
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
        """Stop listening."""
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
    """What is set when a topic is published."""

    def set(self) -> None:
        """Wake who waits."""


class DistantEvent:
    """The event of somebody who waits in another event loop."""

    def __init__(self, event: asyncio.Event, loop: asyncio.AbstractEventLoop | None) -> None:
        self._event = event
        self._loop = loop

    def set(self) -> None:
        """Set it there."""
        _call_in(self._loop, self._event.set)


def _call_in(loop: asyncio.AbstractEventLoop | None, call: Callable[..., object], *args: object) -> None:
    """Have something done in a loop. If that has ended, nobody waits there any more."""
    with suppress(RuntimeError):
        if loop is not None:
            loop.call_soon_threadsafe(call, *args)


class Subscription:
    """An interest in some topics. Use it as a context manager."""

    def __init__(self, notifier: Notifier, topics: tuple[str, ...]) -> None:
        self.topics = topics
        self.event = asyncio.Event()
        self.loop = running_loop()
        self.waker: Waker = self.event
        self.serves: Callable[[str], bool] | None = None
        """Narrows the topic of a lane to some of its queues, by their scopes."""
        self.worker = ""
        """The instance id of the worker that claims whenever this wakes it."""
        self.is_informed = False
        """Whether nothing but ``publish_work`` has woken it since its last claim, not even a timeout."""
        self._notifier = notifier

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._notifier.unsubscribe(self)

    async def wait(self, timeout_ms: float | None) -> bool:
        """Wait for a wake-up since the last call. Returns False when the time is over."""
        try:
            if not self.event.is_set():
                async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1_000):
                    await self.event.wait()
        except TimeoutError:
            self.is_informed = False
            return False
        self.event.clear()
        return True
