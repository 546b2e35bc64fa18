"""In-memory tracking of short queues, so that a worker that keeps up with its work need not read them.

Once a read has found all the work in a worker's queues, newly queued work is learned from this engine's
commits and from other processes' notifications. The tracked state can miss work whose notification is still
in transit. It is therefore used only for workers that will be woken when that notification arrives.
"""

import time
from collections.abc import Iterable
from itertools import groupby, product
from operator import itemgetter
from typing import Final, NamedTuple
from weakref import WeakSet

from flowfabric import errors
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.core.indexes import ELIGIBLE, LANES, SEPARATOR, IndexRow, eligible_row, index_rows
from flowfabric.core.records import Execution, Payload, Record, key_for
from flowfabric.core.state import is_eligible
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.engine.sizes import payload_bytes
from flowfabric.stores.base import SMALL_BYTES_MAX, Store
from flowfabric.stores.notifications import Arrival, queue_digest
lazy from flowfabric.core.work import WorkingSet
lazy from flowfabric.engine.cache import RecordCache
lazy from flowfabric.engine.claims.queue_names import QueueMatcher

FOLLOWED_S: Final = 1.5
"""How long the in-memory copy of a queue is trusted after the queue was read.

The time is limited because notifications can be lost. An idle worker polls more often than this, which renews
the copy.
"""
WAITING_MAX: Final = 128
SCOPES_MAX: Final = 4_096
"""The maximum size of the cache that maps each queue to the backlogs that track it."""


class Candidate(NamedTuple):
    """An execution that is listed as claimable in a queue. Candidates sort in claim order."""

    order: int
    execution_id: str
    scope: str
    lane_id: str
    is_turn: bool = False
    """Whether it was chosen for its tenant's turn, and so may come from anywhere in its queue."""


class Backlog:
    """An in-memory list of the claimable work in a worker's queues, updated since they were last read."""

    def __init__(self, matcher: QueueMatcher) -> None:
        self.matcher = matcher
        self.waiting: dict[str, Candidate] = {}
        self.followed_until = 0.0
        self.is_whole = False
        """Whether the backlog includes all the work that the last read of its queues found."""

    @property
    def is_known(self) -> bool:
        """Whether the backlog is complete and recent enough to be used instead of reading the queues."""
        return self.is_whole and time.monotonic() < self.followed_until

    def complete(self, candidates: Iterable[Candidate]) -> None:
        """Add the candidates found by reading the queues, and mark the backlog as complete.

        If an execution was added to the backlog during the read, that newer entry is kept.
        """
        self.waiting, self.is_whole = (
            {candidate.execution_id: candidate for candidate in candidates} | self.waiting,
            True,
        )

    def forget(self) -> None:
        """Discard the backlog, so that its queues are read again."""
        self.waiting, self.followed_until, self.is_whole = {}, 0.0, False


class Arrivals:
    """Keeps the backlogs of one engine up to date."""

    def __init__(self, store: Store, cache: RecordCache) -> None:
        self._store = store
        self._cache = cache
        self._backlogs: WeakSet[Backlog] = WeakSet()
        self._followers: dict[str, list[Backlog]] = {}
        """A map from the digest of each queue to the backlogs that track that queue."""

    def follow(self, backlog: Backlog) -> None:
        """Restart tracking a backlog. Call this just before its queues are read."""
        backlog.forget()
        backlog.followed_until = time.monotonic() + FOLLOWED_S
        if backlog not in self._backlogs:
            self._backlogs.add(backlog)
            self._followers.clear()

    def forget(self) -> None:
        """Discard all backlogs, because unknown work may have arrived."""
        for backlog in self._backlogs:
            backlog.forget()

    def note(self, removed: Iterable[IndexRow], added: Iterable[IndexRow]) -> None:
        """Update the backlogs after rows were removed from or added to the queue and lane indexes."""
        for scope, rows in groupby(removed, itemgetter(1)):
            if backlogs := [follower for follower in self._following(scope) if follower.waiting]:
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
                    and backlog.matcher.serves(scope)
                ):
                    backlog.waiting[member] = Candidate(order, member, scope, scope.split(SEPARATOR)[1])
                else:
                    backlog.forget()

    def wanted_of(self, batch: WorkingSet) -> list[IndexRow]:
        """Return the queue rows that a batch is about to add and that an idle worker could claim right away.

        These are the rows of executions that have never run or whose delay has just ended, in queues that an
        up-to-date backlog tracks.
        """
        if not self._backlogs:
            return []
        new = [
            record
            for key, record in batch.current.items()
            if type(record) is Execution
            and record.phase is LifecyclePhase.RUNNABLE
            and is_eligible(record)
            and _is_offered_at_once(record, batch.loaded.get(key))
        ]
        rows = map(eligible_row, new) if len(new) <= WAITING_MAX else ()
        return [row for row in rows if any(backlog.is_known for backlog in self._following(row[1]))]

    async def load(self, arrivals: Iterable[Arrival]) -> list[IndexRow] | None:
        """Load and cache the executions named in a notification, and return their queue rows.

        Returns None if the queues have to be read instead.
        """
        wanted = []
        for execution_id, queue, _, is_large, _ in arrivals:
            if followers := self._followers.get(queue, self._backlogs):
                if not any(backlog.is_known for backlog in followers):
                    return None
                wanted.append(key_for(Execution, execution_id))
                if not is_large:
                    wanted.append(key_for(Payload, execution_id))
        try:
            rows = (await self._store.load(wanted)).rows if wanted else []
        except errors.StoreError:
            return None  # The next claim will hit the same error and report it.
        self._cache.add([row for row in rows if row[2] and payload_bytes(row[2]) <= SMALL_BYTES_MAX])
        return [row for _, _, record in rows for row in index_rows(record) if row[0] == ELIGIBLE]

    def _following(self, scope: str) -> list[Backlog]:
        queue = queue_digest(scope)
        if queue not in self._followers:
            if len(self._followers) >= SCOPES_MAX:
                self._followers.clear()
            self._followers[queue] = [
                backlog for backlog in self._backlogs if backlog.matcher.may_serve(scope)
            ]
        return self._followers[queue]


def _is_offered_at_once(execution: Execution, before: Record | None) -> bool:
    """Return whether a claimable execution may be claimed in the commit that changes it from ``before``."""
    if not isinstance(before, Execution):
        return execution.attempt is None
    if execution.attempt is None:
        return not is_eligible(before)
    return any(blocker.kind is BlockerKind.TIME for blocker in before.blockers)
