"""The long polls that wake a remote engine's workers and waiters only for the commits that concern them."""

import asyncio
import itertools
import re
import secrets
from collections import deque
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from functools import reduce
from typing import Final, NamedTuple

from flowfabric.core.records import Execution, key_for
from flowfabric.core.topics import stops_topic
from flowfabric.stores.base import Commit
from flowfabric.stores.notifications import NO_CHANGE, Notice, digests_of
from flowfabric.stores.topics import topic_digest, topics_of_commit
lazy from flowfabric.engine.engine import Engine
lazy from flowfabric.engine.notifications.notifier import Subscription

HISTORY_MAX: Final = 64
"""The number of notices that are kept for clients that are between two polls."""
WORKERS_MAX: Final = 4_096
KEPT_S: Final = 10.0
"""How long a remote worker's subscription outlives its last poll."""


class Change(NamedTuple):
    """The digests of the topics that one or more commits affected."""

    topics: AbstractSet[int] | None
    """The digests, or None if any topic may be affected."""
    by_namespace: Mapping[str, AbstractSet[int]] | None = None
    """The same digests by the namespace of their executions, or None if that is not known for all of them."""

    def visible_in(self, namespace: str | None) -> Notice:
        """Return the notice for a token of one namespace, or for a token of all namespaces.

        The digests of other namespaces would let a tenant test whether another tenant's run is active.
        """
        if namespace is None:
            return Notice(topics=self.topics)
        if self.by_namespace is None:
            return Notice(topics=None)
        return Notice(topics=self.by_namespace.get(namespace, frozenset()))


class TopicHistory:
    """The topics of the latest commits, numbered so that a client can ask for those after its mark."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._origin = secrets.token_hex(4)
        self._count = 0
        self._history: deque[Change] = deque(maxlen=HISTORY_MAX)
        self._changed = asyncio.Event()

    async def next(
        self, after: str | None, wait_ms: int, namespace: str | None = None
    ) -> tuple[str, AbstractSet[int] | None]:
        """Wait up to ``wait_ms`` for a commit after a mark, and return the new mark and the topics' digests.

        The digests are None if the mark is too old or from another server, if there are too many, or if some
        of them may belong to another namespace than the given one.
        """
        if self._note not in self._engine.notice_listeners:
            self._engine.notice_listeners.append(self._note)
            self._engine.commit_listeners.append(self._note_commit)
        parts = re.fullmatch(rf"{self._origin}-([0-9]{{1,18}})", after or "")
        digests = None if parts is None else self._digests_after(int(parts[1]), namespace)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_ms / 1_000):
                while digests is not None and not digests:
                    seen = self._count
                    try:
                        await self._changed.wait()
                    finally:
                        # A commit may coincide with the timeout, and the mark must not skip it.
                        digests = self._digests_after(seen, namespace)
        return f"{self._origin}-{self._count}", digests

    def _digests_after(self, seen: int, namespace: str | None) -> AbstractSet[int] | None:
        if not 0 <= self._count - seen <= len(self._history):
            return None
        unseen = itertools.islice(reversed(self._history), self._count - seen)
        return reduce(Notice.merge, (change.visible_in(namespace) for change in unseen), NO_CHANGE).topics

    def close(self) -> None:
        """Stop recording commits."""
        if self._note in self._engine.notice_listeners:
            self._engine.notice_listeners.remove(self._note)
            self._engine.commit_listeners.remove(self._note_commit)

    def _note_commit(self, commit: Commit) -> None:
        topics = topics_of_commit(commit)
        self._add(Change(digests_of(topics), None if commit.events else self._by_namespace(commit, topics)))

    def _by_namespace(self, commit: Commit, topics: set[str]) -> dict[str, set[int]] | None:
        """Group the topics' digests by namespace, or return None unless each is about a known execution."""
        changed = {change.key: change.record for change in commit.changes}
        digests: dict[str, set[int]] = {}
        for topic in topics:
            key = key_for(Execution, topic.partition("/")[2])
            execution = changed.get(key) or (self._engine.cache.recall(key) or (0, None))[1]
            if not isinstance(execution, Execution):
                return None
            digests.setdefault(execution.namespace, set()).add(topic_digest(topic))
        return digests

    def _note(self, notice: Notice) -> None:
        self._add(Change(notice.topics))

    def _add(self, change: Change) -> None:
        if change.topics is None or change.topics:
            self._history.append(change)
            self._count += 1
            self._changed.set()
            self._changed = asyncio.Event()


class _RemoteWorker(NamedTuple):
    turns: Subscription
    stops: Subscription
    expiry: asyncio.TimerHandle


class RemoteWorkers:
    """The subscriptions of remote workers, which are kept between polls so that no turn or stop is missed."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._kept: dict[tuple[str, str], _RemoteWorker] = {}

    async def wait(self, namespace: str, instance_id: str, wait_ms: int) -> str:
        """Wait up to ``wait_ms``, and return ``turn`` if the worker should claim, or else an empty text.

        ``stop`` says that it should also check its leases. The first poll returns ``turn`` at once, because
        work may have arrived before it.
        """
        key, is_new = (namespace, instance_id), (namespace, instance_id) not in self._kept
        if is_new:
            if len(self._kept) >= WORKERS_MAX:
                self._drop(next(iter(self._kept)))
            turns = self._engine.turns.subscribe(namespace, instance_id)
            stops = self._engine.notifier.subscribe(stops_topic(instance_id))
            stops.waker = turns.waker
        else:
            turns, stops, expiry = self._kept.pop(key)
            expiry.cancel()
        expiry = asyncio.get_running_loop().call_later(wait_ms / 1_000 + KEPT_S, self._drop, key)
        self._kept[key] = _RemoteWorker(turns, stops, expiry)
        if not (is_new or await turns.wait(wait_ms)):
            return ""
        has_stops, stops.wakes = stops.wakes, 0
        return "stop" if has_stops else "turn"

    def close(self) -> None:
        """End all subscriptions."""
        for key in list(self._kept):
            self._drop(key)

    def _drop(self, key: tuple[str, str]) -> None:
        turns, stops, expiry = self._kept.pop(key)
        expiry.cancel()
        self._engine.notifier.unsubscribe(turns)
        self._engine.notifier.unsubscribe(stops)
