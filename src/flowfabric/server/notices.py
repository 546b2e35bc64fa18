"""The long polls that wake a remote engine's workers and waiters only for the commits that concern them."""

from __future__ import annotations

import asyncio
import itertools
import re
import secrets
from collections import deque
from contextlib import suppress
from functools import reduce
from typing import TYPE_CHECKING, Final

from flowfabric.stores.notifications import NO_CHANGE, Notice, digests_of
from flowfabric.stores.topics import topics_of_commit

if TYPE_CHECKING:
    from collections.abc import Set as AbstractSet

    from flowfabric.engine.engine import Engine
    from flowfabric.engine.notifications.notifier import Subscription
    from flowfabric.stores.base import Commit

HISTORY_MAX: Final = 64
"""The number of notices that are kept for clients that are between two polls."""
WORKERS_MAX: Final = 4_096
KEPT_S: Final = 10.0
"""How long a remote worker's subscription outlives its last poll."""


class TopicHistory:
    """The topics of the latest commits, numbered so that a client can ask for those after its mark."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._origin = secrets.token_hex(4)
        self._count = 0
        self._history: deque[Notice] = deque(maxlen=HISTORY_MAX)
        self._changed = asyncio.Event()

    async def next(self, after: str | None, wait_ms: int) -> tuple[str, AbstractSet[int] | None]:
        """Wait up to ``wait_ms`` for a commit after a mark, and return the new mark and the topics' digests.

        The digests are None if the mark is too old or from another server, or if there are too many.
        """
        if self._note not in self._engine.notice_listeners:
            self._engine.notice_listeners.append(self._note)
            self._engine.commit_listeners.append(self._note_commit)
        parts = re.fullmatch(rf"{self._origin}-([0-9]{{1,18}})", after or "")
        seen = None if parts is None else int(parts[1])
        if seen == self._count:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1_000):
                    await self._changed.wait()
        mark = f"{self._origin}-{self._count}"
        if seen is None or not 0 <= self._count - seen <= len(self._history):
            return mark, None
        unseen = itertools.islice(reversed(self._history), self._count - seen)
        return mark, reduce(Notice.merge, unseen, NO_CHANGE).topics

    def close(self) -> None:
        """Stop recording commits."""
        if self._note in self._engine.notice_listeners:
            self._engine.notice_listeners.remove(self._note)
            self._engine.commit_listeners.remove(self._note_commit)

    def _note_commit(self, commit: Commit) -> None:
        self._note(Notice(topics=digests_of(topics_of_commit(commit))))

    def _note(self, notice: Notice) -> None:
        if notice.topics is None or notice.topics:
            self._history.append(notice)
            self._count += 1
            self._changed.set()
            self._changed = asyncio.Event()


class RemoteWorkers:
    """The subscriptions of remote workers, which are kept between polls so that no turn is missed."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._kept: dict[tuple[str, str], tuple[Subscription, asyncio.TimerHandle]] = {}

    async def wait(self, namespace: str, instance_id: str, wait_ms: int) -> bool:
        """Wait up to ``wait_ms`` for a worker's turn, and return whether the worker should claim.

        The first poll returns True at once, because work may have arrived before it.
        """
        key, is_new = (namespace, instance_id), (namespace, instance_id) not in self._kept
        if is_new:
            if len(self._kept) >= WORKERS_MAX:
                self._drop(next(iter(self._kept)))
            subscription = self._engine.turns.subscribe(namespace, instance_id)
        else:
            subscription, expiry = self._kept.pop(key)
            expiry.cancel()
        expiry = asyncio.get_running_loop().call_later(wait_ms / 1_000 + KEPT_S, self._drop, key)
        self._kept[key] = subscription, expiry
        return is_new or await subscription.wait(wait_ms)

    def close(self) -> None:
        """End all subscriptions."""
        for key in list(self._kept):
            self._drop(key)

    def _drop(self, key: tuple[str, str]) -> None:
        subscription, expiry = self._kept.pop(key)
        expiry.cancel()
        self._engine.notifier.unsubscribe(subscription)
