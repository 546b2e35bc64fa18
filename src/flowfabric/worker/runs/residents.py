"""Resident handlers, whose coroutines or threads stay in memory between the leases of one attempt.

Every claim has an asyncio task that holds its lease and slot and reports its outcome. A resident handler runs
in a separate task, which each claim's task follows until the handler ends or is suspended again.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from flowfabric.contracts.journal import CachedEntry, JournalEntry
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.limits import CONFIRMED_ENTRIES_MAX
from flowfabric.engine.outages import current_guard
from flowfabric.frameworks.held_connections import HeldConnections
from flowfabric.frameworks.sentry import current_scopes, use_scopes
from flowfabric.handlers import Handler
from flowfabric.reruns.branches import is_inside_step
from flowfabric.reruns.lifetimes.thread_generators import ThreadGenerators
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.leases.lease import Lease
from flowfabric.task.residence import PausedRun, ThreadHoldings, release_journal, rerun_cause
from flowfabric.worker.runs.dependencies import Providers
from flowfabric.worker.runs.invocation import Invocation
from flowfabric.worker.runs.journals import JournalCopy, size_of
from flowfabric.worker.runs.outcomes import Outcome, Released
from flowfabric.worker.slots import Slot

RESIDENT_BYTES: Final = 48 * 1_024
"""The approximate memory that a paused handler needs for its frames and the state of its run."""
WRITTEN_SHARE: Final = 8
"""The ratio of the cache's size to the entries that one handler may hold on to under one lease."""


class CacheLimits(NamedTuple):
    """The limits of a worker's cache; see ``WorkerOptions``. The defaults turn the cache off.

    ``first_lease`` is the number of the first lease under which a handler may stay in memory.
    """

    journal_bytes: int = 0
    min_entries: int = 0
    residents: int = 0
    idle_s: float = 0.0
    first_lease: int = 0


def may_reside(handler: Handler[..., Any], lease: Lease, providers: Providers) -> bool:
    """Return whether this run of a handler may be kept in memory when it waits."""
    claim = lease.claim
    for one in (
        (*providers.common.values(), *handler.dependencies.values()) if handler.resident is None else ()
    ):
        if one.scope == "run" and (handler.is_async or not one.holds_only_connections):
            lease.rerun_cause = f"its dependency {one.name} has the scope 'run'"
            return False
    is_ordinary = claim.rollback is None and not (claim.lost_leases or claim.closed_budget_ids)
    return handler.resident is not False and is_ordinary and handler.takes_task


class Resident:
    """One run of a handler that may outlive its lease.

    Args:
        invocation: the call of the handler, which the constructor starts. It has an engine wrapper of its
            own, which is moved from lease to lease.
        journal: the worker's copy of the execution's journal.
        providers: the worker's dependencies.
        limits: the limits of the worker's cache.
        admit: a function that adds this resident to the cache, and returns whether there was room.

    Attributes:
        lease: the handler's current or latest lease.
        task: the asyncio task that runs the handler.
    """

    def __init__(
        self,
        invocation: Invocation,
        journal: JournalCopy,
        *,
        providers: Providers,
        limits: CacheLimits,
        admit: Callable[[Resident], bool],
    ) -> None:
        self._invocation, self.journal = invocation, journal
        self.handler, self.leased, self.lease = invocation.handler, invocation.leased, invocation.leased.lease
        self._limits, self._admit = limits, admit
        self._written: list[JournalEntry] | None = []
        """The entries written under the current lease, or None if they were too large to keep."""
        self._written_size = 0
        self._providers, self._providers_closed = providers, providers.closed
        self._paused: PausedRun | None = None
        self._holdings: ThreadHoldings | None = None
        self._has_waited = False
        self._is_confirmed = False
        """Whether a claim that names this worker in ``cached_by`` proves that ``_written`` is stored."""
        self._changed = asyncio.Event()
        """An event that is set when the handler is paused or has ended."""
        self._outcome: Outcome | None = None
        self._scopes = current_scopes()
        self.leased.resident = self
        self.task = asyncio.create_task(self._run(), name=f"flowfabric {self.lease.claim.execution_id}")
        self.task.add_done_callback(lambda _: self._changed.set())

    async def _run(self) -> None:
        current_guard.set(self.leased)
        self.lease.task = asyncio.current_task()
        if not self.handler.is_async:
            self._holdings = ThreadHoldings(HeldConnections(is_inside_step), ThreadGenerators())
        try:
            self._outcome = await self._invocation.run()
        finally:
            self.lease.task = None  # The claim's task ends the lease, after a strict simulation's re-run.
            # Break the references between this object and the handler.
            runtime, self._invocation.runtime = self._invocation.runtime, None
            self.leased.resident = self._written = None
            if runtime is not None and self._has_waited:
                release_journal(runtime)
            self._changed.set()

    async def follow(self) -> Outcome:
        """Wait until the handler ends or is paused, and return the outcome of its run under this lease."""
        changed = self._changed
        while not changed.is_set():
            try:
                await changed.wait()
            except asyncio.CancelledError:
                self.task.cancel()
        if not self.task.done():
            return Released()
        self.task.result()  # It raises if the task was cancelled from outside, or before it started.
        # Keep no failure: its traceback would keep the handler's variables in memory.
        outcome, self._outcome = self._outcome, None
        assert outcome is not None
        return outcome

    def note_entry(self, entry: JournalEntry) -> None:
        """Keep an entry that the handler has written, or that has ended one of its waits."""
        limits = self._limits
        self._written_size += size_of(entry)
        if self._written is None or self._written_size * WRITTEN_SHARE > limits.journal_bytes:
            self._written = None
            return
        self._written.append(entry)
        is_long = len(self.journal.entries) + len(self._written) >= limits.min_entries
        self.lease.is_cached = is_long and self.size < limits.journal_bytes

    @property
    def size(self) -> int:
        """The approximate memory that the handler and its journal need, without the handler's variables."""
        return RESIDENT_BYTES + self.journal.size + self._written_size

    @property
    def threads(self) -> int:
        """The number of the paused handler's parked threads."""
        return 0 if self._paused is None else self._paused.threads

    def entries_to_confirm(self) -> tuple[CachedEntry, ...]:
        """Return the entries that were kept under the lease, or none if they are too many for a command."""
        if self._written is None or len(self._written) > CONFIRMED_ENTRIES_MAX:
            return ()
        return tuple(
            CachedEntry(name=entry.name, ordinal=entry.ordinal, recorded_at=entry.recorded_at)
            for entry in self._written
        )

    def keep(self, confirmed: int) -> bool:
        """Pause the handler, which has just released its lease; see ``Residence``."""
        runtime = self._invocation.runtime
        if runtime is None or self._written is None or not self.lease.is_cached:
            return False
        holds = bool(self.handler.resident)
        self.lease.rerun_cause = rerun_cause(runtime, self._holdings, may_hold_resources=holds)
        if self.lease.rerun_cause:
            return False
        paused = PausedRun(runtime, self._holdings)
        self._paused, self._is_confirmed = paused, confirmed == len(self._written)
        if not self._admit(self):
            self._paused = None
            paused.interrupt()
            return True
        self._has_waited = True
        # A renewal that is still in flight will be refused, which must not cancel the handler.
        self.lease.task = None
        self._changed.set()
        return True

    def evict(self) -> None:
        """End the handler if it is paused. Its lease is gone, so it cannot write anything."""
        paused, self._paused = self._paused, None
        if paused is not None:
            paused.interrupt()

    def is_continued_by(self, claim: ClaimedWork, instance_id: str) -> bool:
        """Return whether a claim directly follows the handler's lease, and is otherwise unchanged."""
        last, runtime = self.lease.claim, self._invocation.runtime
        # The epoch alone is not enough: after a failover has lost this worker's lease, another worker gets a
        # lease with the same epoch.
        is_next = claim.lease_epoch == last.lease_epoch + 1 and claim.cached_by == instance_id
        has_dependencies = self.handler.dependencies or self._providers.common
        if not is_next or (has_dependencies and self._providers.closed != self._providers_closed):
            return False
        return last == replace(
            claim,
            lease_id=last.lease_id,
            lease_epoch=last.lease_epoch,
            lease_expires_at=last.lease_expires_at,
            attempt_timeout_at=last.attempt_timeout_at,
            cached_by=last.cached_by,
            resumed=last.resumed,
            journal=last.journal,
            wait_entry=last.wait_entry,
            notes=last.notes,
            tags=last.tags if runtime and runtime.tags == claim.tags else claim.tags,
            has_compensations=last.has_compensations,
        )

    async def resume(
        self, lease: Lease, leased: LeasedEngine, slot: Slot, enter_span: Callable[[], object] | None
    ) -> bool:
        """Continue the paused handler under a new lease, and return whether that was possible.

        Args:
            lease: the new lease.
            leased: the engine wrapper of the claim's task.
            slot: the claim's slot.
            enter_span: a function that makes the claim's tracing span current, if tracing is on.
        """
        new_entries = await self._read_new_entries(leased)
        paused = self._paused
        if new_entries is None or paused is None or not paused.is_unchanged:
            return False
        self._paused, self._changed = None, asyncio.Event()
        self._written, self._written_size = [], 0
        self.lease, lease.task, lease.is_cached = lease, self.task, True
        if enter_span is not None:
            paused.run_in_contexts(enter_span)
        use_scopes(self._scopes)  # The claim's task reports the handler's failure.
        paused.resume(lease, slot, lease.threads, new_entries)
        return True

    async def _read_new_entries(self, leased: LeasedEngine) -> tuple[JournalEntry, ...] | None:
        """Return the journal's latest entries, or None if the store has lost one of the handler's."""
        written, wait_entry = self._written or (), leased.lease.claim.wait_entry
        # An entry that is missed here does no harm: the handler then asks the store about that wait.
        if self._is_confirmed and self._paused is not None and self._paused.is_informed_by(wait_entry):
            new_entries = () if wait_entry is None else (wait_entry,)
            self.journal.add((*written, *new_entries))
            return new_entries
        since = self.journal.latest_at
        entries = await self.journal.update(leased, is_exact=False)
        stored = {(entry.name, entry.ordinal): entry for entry in entries or ()}
        is_complete = all(
            stored.get((entry.name, entry.ordinal)) == entry
            for entry in written
            if entry.recorded_at >= since
        )
        return entries if is_complete else None
