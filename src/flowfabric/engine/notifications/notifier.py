"""In-process publish and subscribe. A notification carries no data; it only prompts a fresh read."""

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Final, Protocol, Self

from flowfabric.core.indexes import DUE_EXECUTION, ELIGIBLE, LANES, NAMES, OUTBOX, SEPARATOR, IndexRow
from flowfabric.core.topics import DUTY_RANKS, EVENTS, STOPS
from flowfabric.engine.event_loop import running_loop
from flowfabric.engine.notifications.topics import CLAIMABLE, DUE, FOREIGN, claimable_topic, due_topic
from flowfabric.stores.topics import stops_of_commit, topic_digest, topics_of_commit
lazy from flowfabric.stores.base import Commit

SCOPES_MAX: Final = 4_096
NEAR_MS: Final = 5_000
"""The notification window: a background duty is notified of a new entry that is due within this time.

Entries that are due later are found by the duty's regular sweeps.
"""
OWN_DUE_MAX: Final = 1_024
POLL_MS_MAX: Final = 8_000
"""The longest interval between the fallback polls of a waiter whose topics stay quiet."""
_DUE: Final = frozenset(name for name in NAMES if name.startswith("due_"))


def _kind_of(topic: str) -> str:
    return topic.partition("/")[0]


_DUTIES, _CLAIMS, _STOPS = map(_kind_of, (DUE, CLAIMABLE, STOPS))


class Notifier:
    """The topics of one engine and their subscriptions."""

    def __init__(self) -> None:
        self._waiters: dict[str, set[Subscription]] = {}
        self._kinds: Counter[str] = Counter()
        """The number of subscribed topics of each kind. A topic's kind is the first part of its name."""
        self._by_digest: dict[int, set[str]] = {}
        """The subscribed topics, by the digest that stands for them in notices."""
        self.detects_losses = False
        """Whether the engine finds out about lost notices, so that waiters rarely need to poll."""
        self.own_due: deque[tuple[str, int]] = deque(maxlen=OWN_DUE_MAX)
        """The index and time of the latest entries that this engine has added, and that are due soon."""
        self.subscriptions_changed: asyncio.Event | None = None
        """An optional event that is set when a subscription starts or ends."""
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
                waiter.wakes += 1
                waiter.waker.set()

    def publish_commit(self, commit: Commit) -> None:
        """Wake the subscribers of all topics that a commit affects."""
        if self.has_waiters:
            self.publish(topics_of_commit(commit))
        elif stops := stops_of_commit(commit):
            self.publish(stops)
        for index, _, sort, _ in commit.rows_added:
            # Skip outbox entries that are already due. The outbox dispatcher handles them right after the
            # commit, and wakes the duty itself if any are left over.
            if index in _DUE and sort < commit.now + NEAR_MS and (index not in OUTBOX or sort > commit.now):
                self.own_due.append((index, sort))
                if index != DUE_EXECUTION:  # That duty follows the commits itself; see ``duties.timers``.
                    self.publish([due_topic(index)])
        self.publish_work(commit.rows_added)

    def publish_digests(self, digests: AbstractSet[int]) -> None:
        """Wake the subscribers of the topics that another process has named in a notice."""
        self.publish([EVENTS, FOREIGN])
        for digest in self._by_digest.keys() & digests:
            self.publish(self._by_digest[digest])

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
                waiter.wakes += 1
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

    @property
    def has_waiters(self) -> bool:
        """Whether there is a subscriber other than a worker or a duty."""
        kinds = self._kinds
        return len(self._waiters) > kinds[_DUTIES] + kinds[_CLAIMS] + kinds[_STOPS]

    def subscribers(self, topic: str) -> Collection[Subscription]:
        """Return a live view of the subscriptions to a topic."""
        return self._waiters.get(topic, ())

    def waited_for(self, prefix: str) -> list[str]:
        """Return the subscribed topics of one kind that start with a prefix."""
        if not self._kinds[_kind_of(prefix)]:
            return []
        return [topic for topic in self._waiters if topic.startswith(prefix)]

    def publish_foreign_change(self, *, sparing: Collection[str] = ()) -> None:
        """Wake all subscribers except the background duties, after an unknown change by another process.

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
        self,
        *topics: str,
        worker: str = "",
        remote_worker: str = "",
        namespace: str | None = None,
        serves: Callable[[str], bool] | None = None,
    ) -> Subscription:
        """Subscribe to topics. Every later notification sets the subscription's event."""
        subscription = Subscription(self, topics)
        subscription.worker, subscription.serves = worker, serves
        subscription.remote_worker, subscription.namespace = remote_worker, namespace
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
            self.publish([DUTY_RANKS])
        for topic in subscription.topics:
            if topic.startswith(CLAIMABLE):
                self._serving.clear()
            if topic not in self._waiters:
                self._waiters[topic] = set()
                self._kinds[_kind_of(topic)] += 1
                self._by_digest.setdefault(topic_digest(topic), set()).add(topic)
            self._waiters[topic].add(subscription)
        if self._closed:
            subscription.waker.set()
        if self.subscriptions_changed is not None:
            self.subscriptions_changed.set()

    def extend(self, subscription: Subscription, topics: Iterable[str]) -> None:
        """Add topics to a subscription."""
        if added := set(topics).difference(subscription.topics):
            subscription.topics += tuple(added)
            if subscription.waker is subscription.event:
                self._add(subscription)
            else:
                _call_in(self._loop, self._add, subscription)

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
                    self._by_digest[digest := topic_digest(topic)].discard(topic)
                    if not self._by_digest[digest]:
                        del self._by_digest[digest]
        if self.subscriptions_changed is not None:
            self.subscriptions_changed.set()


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
        self.wakes = 0
        """The number of notifications so far. The subscriber may also set ``event`` itself."""
        self.serves: Callable[[str], bool] | None = None
        """An optional function that returns whether the subscriber serves a given queue.

        New work wakes the subscriber only if the function returns true for the work's queue.
        """
        self.worker = ""
        """The instance id of the worker that claims work when this subscription wakes, if any."""
        self.remote_worker = ""
        """The instance id of the worker in another process on whose behalf the server waits, if any."""
        self.namespace: str | None = None
        """The namespace of the local or remote worker."""
        self.is_informed = False
        """Whether the worker's next claim can rely on the in-memory backlog instead of reading its queues.

        It is true as long as every wake-up since the last claim came from ``publish_work``, which identifies
        the new work. Any other wake-up, including a timeout, sets it to false. The duty of the executions'
        timers uses it in the same way.
        """
        self._notifier = notifier
        self._poll_ms = 0.0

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

    async def wait_or_poll(self, interval_ms: float, timeout_ms: float = math.inf) -> None:
        """Wait for a notification, for the next fallback poll, or for the timeout.

        If the engine detects lost notices, the interval doubles after each poll, up to ``POLL_MS_MAX``.
        """
        pause_ms = max(interval_ms, self._poll_ms)
        is_quiet = not await self.wait(min(pause_ms, timeout_ms))
        self._poll_ms = min(2 * pause_ms, POLL_MS_MAX) if is_quiet and self._notifier.detects_losses else 0
