"""A worker's cache of long runs: copies of their journals, and the handlers that are paused in memory.

The journals are bounded in bytes, and the least recently used is evicted first. A resident handler is evicted
with its journal, whose size stands in for the handler's own data. Residents are also bounded in number, in
idle time, and in the threads that sync handlers keep.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Sequence
from contextvars import Context
from typing import Any, Final

from flowfabric.contracts.forks import FORKED_FROM_TAG
from flowfabric.contracts.journal import JournalEntry, ReadJournalArgs
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.leases.lease import Lease, Phase
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
from flowfabric.worker.runs.journals import ENTRY_BYTES, JournalCopy
from flowfabric.worker.runs.residents import CacheLimits, Resident

log = logging.getLogger("flowfabric.worker")

PARKED_THREADS_MAX: Final = 256
"""The limit on the threads of a worker's resident sync handlers. Containers often allow 1,024 in all."""
SLOW_ENTRIES: Final = 200
SLOW_RERUNS: Final = 20
"""A worker warns once it has re-run one journal of at least ``SLOW_ENTRIES`` entries so often."""
_NO_ROOM: Final = "more long runs wait than the worker keeps in memory"


class RunCache:
    """The journals and resident handlers that one worker keeps, by execution id.

    Attributes:
        evicted: the asyncio tasks of evicted handlers that are still running their cleanup code.
    """

    def __init__(self, limits: CacheLimits) -> None:
        self.limits = limits
        self.evicted: set[asyncio.Task[Any]] = set()
        self._journals: OrderedDict[str, tuple[JournalCopy, int]] = OrderedDict()
        """Each journal, with the number of bytes that it adds to ``_size``."""
        self._size = 0
        self._residents: OrderedDict[str, tuple[Resident, asyncio.TimerHandle]] = OrderedDict()
        self._threads: dict[str, int] = {}
        """The number of parked threads of each resident that has any, oldest first."""

    async def read_journal(self, leased: LeasedEngine) -> tuple[Sequence[JournalEntry], JournalCopy | None]:
        """Return a claimed execution's journal, and the copy of it if the journal is now cached."""
        claim = leased.lease.claim
        entries, copy = claim.journal or (), None
        if claim.journal is None and (claim.resumed or claim.attempt_index or FORKED_FROM_TAG in claim.tags):
            copy = self._take_journal(claim.execution_id)
            if copy is not None and await copy.update(leased, is_exact=True) is not None:
                entries = tuple(copy.entries)
            else:
                read = ReadJournalArgs(execution_id=claim.execution_id, with_order=True)
                entries, copy = (await leased.execute(read)).entries, None
        if len(entries) < self.limits.min_entries or not self.limits.journal_bytes:
            return entries, None
        copy = copy or JournalCopy(claim.generation, entries)
        return entries, copy if self._keep_journal(claim.execution_id, copy, copy.size) else None

    def admit(self, resident: Resident) -> bool:
        """Add a paused handler, evicting others to make room. Return False if it does not fit."""
        execution_id = resident.lease.claim.execution_id
        self._evict_resident(execution_id)
        if resident.threads > PARKED_THREADS_MAX:
            resident.lease.rerun_cause = f"more than {PARKED_THREADS_MAX} of its threads wait at once"
            return False
        if not (self.limits.residents and self._keep_journal(execution_id, resident.journal, resident.size)):
            return False
        while len(self._residents) >= self.limits.residents:
            self._make_room(next(iter(self._residents)))
        if resident.threads:
            while sum(self._threads.values()) + resident.threads > PARKED_THREADS_MAX:
                self._make_room(next(iter(self._threads)))
            self._threads[execution_id] = resident.threads
        timer = asyncio.get_running_loop().call_later(
            self.limits.idle_s, self._evict_resident, execution_id, context=Context()
        )
        self._residents[execution_id] = resident, timer
        return True

    def take_resident(self, execution_id: str) -> Resident | None:
        """Remove and return an execution's paused handler, which the caller must resume or evict."""
        if execution_id not in self._residents:
            return None
        resident, timer = self._residents.pop(execution_id)
        self._threads.pop(execution_id, None)
        timer.cancel()
        return resident

    def evict(self, resident: Resident) -> None:
        """End a paused handler that was taken from the cache."""
        resident.evict()
        self.evicted.add(resident.task)
        resident.task.add_done_callback(self.evicted.discard)

    def note_end(self, lease: Lease, *, has_completed: bool) -> None:
        """Note the end of a lease whose execution's journal is cached."""
        if has_completed:
            self.discard(lease.claim.execution_id)
        elif lease.rerun_cause and lease.phase is Phase.SUSPENDED:
            self._count_rerun(lease)

    def _count_rerun(self, lease: Lease) -> None:
        """Count a re-run that a lease's end makes necessary, and warn if a long journal has had many."""
        claim = lease.claim
        copy, _ = self._journals.get(claim.execution_id, (None, 0))
        if copy is None or len(copy.entries) < SLOW_ENTRIES or not self.limits.residents:
            return
        copy.reruns += 1
        if copy.reruns == SLOW_RERUNS:
            warn(
                log,
                Code.RERUN_SLOW,
                f"{claim.execution_kind} repeats {len(copy.entries):,} recorded calls after each wait, "
                f"because {lease.rerun_cause}",
                "Change that, so that it stays in memory, or shorten its journal with task.restart",
                place=claim.execution_kind,
                handler=claim.execution_kind,
            )

    def discard(self, execution_id: str) -> None:
        """Remove an execution's journal, and evict its handler."""
        self._take_journal(execution_id)
        self._evict_resident(execution_id)

    def close(self) -> None:
        """Evict everything, and keep nothing from now on."""
        self.limits = CacheLimits()
        for execution_id in [*self._journals, *self._residents]:
            self.discard(execution_id)

    def _make_room(self, execution_id: str) -> None:
        lease = self._residents[execution_id][0].lease
        lease.rerun_cause = _NO_ROOM
        self._count_rerun(lease)
        self._evict_resident(execution_id)

    def _evict_resident(self, execution_id: str) -> None:
        if (resident := self.take_resident(execution_id)) is not None:
            self.evict(resident)

    def _take_journal(self, execution_id: str) -> JournalCopy | None:
        copy, size = self._journals.pop(execution_id, (None, 0))
        self._size -= size
        return copy

    def _keep_journal(self, execution_id: str, copy: JournalCopy, size: int) -> bool:
        self._take_journal(execution_id)
        size += ENTRY_BYTES
        if size > self.limits.journal_bytes:
            return False
        while self._size + size > self.limits.journal_bytes:
            self.discard(next(iter(self._journals)))
        self._journals[execution_id] = copy, size
        self._size += size
        return True
