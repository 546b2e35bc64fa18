"""Short queues, followed in memory, so that a worker that keeps up need not read them.

After a read that has found all their work, the commits of this engine and the notices of others say what
arrives. A notice may still be on its way, so this answers only workers that it will wake.
"""

from __future__ import annotations

import time
from itertools import groupby, product
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakSet

from flowfabric import errors
from flowfabric.core.indexes import ELIGIBLE, LANES, SEPARATOR, eligible_row, index_rows
from flowfabric.core.records import Execution, Payload, key_for
from flowfabric.core.state import is_eligible
from flowfabric.engine.sizes import payload_bytes
from flowfabric.stores.base import SMALL_BYTES_MAX
from flowfabric.stores.notifications import queue_digest

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.core.indexes import IndexRow
    from flowfabric.core.work import WorkingSet
    from flowfabric.engine.cache import RecordCache
    from flowfabric.engine.claims.scopes import QueueMatcher
    from flowfabric.stores.base import Store

FOLLOWED_S: Final = 1.5
"""For how long one read is built on, since notices may be lost. An idle worker's poll renews it in time."""
WAITING_MAX: Final = 128
SCOPES_MAX: Final = 4_096
"""Of how many queues it is remembered who follows them."""


class Candidate(NamedTuple):
    """An execution that its queue shows as claimable. Sorts in claiming order."""

    order: int
    execution_id: str
    scope: str
    lane_id: str


class Backlog:
    """The work that waits in the queues of some workers, as far as it has arrived since they were read."""

    def __init__(self, reach: QueueMatcher) -> None:
        self.reach = reach
        self.waiting: dict[str, Candidate] = {}
        self.followed_until = 0.0
        self.is_whole = False
        """Whether all that the read has found was added."""

    @property
    def is_known(self) -> bool:
        """Whether there is no other work."""
        return self.is_whole and time.monotonic() < self.followed_until

    def complete(self, found: Iterable[Candidate]) -> None:
        """Add what the read has found. What has arrived meanwhile is newer."""
        self.waiting, self.is_whole = {one.execution_id: one for one in found} | self.waiting, True

    def forget(self) -> None:
        """Have the queues read again."""
        self.waiting, self.followed_until, self.is_whole = {}, 0.0, False


class Arrivals:
    """Keeps the backlogs of one engine up to date."""

    def __init__(self, store: Store, cache: RecordCache) -> None:
        self._store = store
        self._cache = cache
        self._backlogs: WeakSet[Backlog] = WeakSet()
        self._followers: dict[str, list[Backlog]] = {}
        """By the digest of a queue."""

    def follow(self, backlog: Backlog) -> None:
        """Begin anew, right before its queues are read."""
        backlog.forget()
        backlog.followed_until = time.monotonic() + FOLLOWED_S
        if backlog not in self._backlogs:
            self._backlogs.add(backlog)
            self._followers.clear()

    def forget(self) -> None:
        """Anything may have arrived."""
        for backlog in self._backlogs:
            backlog.forget()

    def note(self, removed: Iterable[IndexRow], added: Iterable[IndexRow]) -> None:
        """Take in changed rows of queues and lanes."""
        for scope, rows in groupby(removed, itemgetter(1)):
            if backlogs := [one for one in self._following(scope) if one.waiting]:
                for row, backlog in product(rows, backlogs):
                    backlog.waiting.pop(row[3], None)
        for index, scope, order, member in added:
            if index == LANES:
                self.forget()
                return
            for backlog in self._following(scope):
                if (
                    backlog.followed_until
                    and len(backlog.waiting) < WAITING_MAX
                    and backlog.reach.serves(scope)
                ):
                    backlog.waiting[member] = Candidate(order, member, scope, scope.split(SEPARATOR)[1])
                else:
                    backlog.forget()

    def wanted_of(self, batch: WorkingSet) -> list[IndexRow]:
        """The rows that a batch will add to followed queues, of work that has never run."""
        if not self._backlogs:
            return []
        new = [
            record
            for key, record in batch.current.items()
            if type(record) is Execution
            and record.attempt is None
            and is_eligible(record)
            and not (isinstance(before := batch.loaded.get(key), Execution) and is_eligible(before))
        ]
        rows = map(eligible_row, new) if len(new) <= WAITING_MAX else ()
        return [row for row in rows if any(backlog.is_known for backlog in self._following(row[1]))]

    async def load(self, work: dict[str, str]) -> list[IndexRow] | None:
        """The rows of what others have named, with its records in the cache; None if queues must be read."""
        for backlog in self._backlogs:
            if backlog.waiting:  # they may have claimed it
                backlog.forget()
        wanted = []
        for execution_id, queue in work.items():
            if followers := self._followers.get(queue, self._backlogs):
                if not any(backlog.is_known for backlog in followers):
                    return None
                wanted += [key_for(Execution, execution_id), key_for(Payload, execution_id)]
        try:
            found = (await self._store.load(wanted)).rows if wanted else []
        except errors.StoreError:
            return None  # a claim will meet it too, and report it
        self._cache.add([row for row in found if row[2] and payload_bytes(row[2]) <= SMALL_BYTES_MAX])
        return [row for _, _, record in found for row in index_rows(record) if row[0] == ELIGIBLE]

    def _following(self, scope: str) -> list[Backlog]:
        queue = queue_digest(scope)
        if queue not in self._followers:
            if len(self._followers) >= SCOPES_MAX:
                self._followers.clear()
            self._followers[queue] = [one for one in self._backlogs if one.reach.may_serve(scope)]
        return self._followers[queue]
