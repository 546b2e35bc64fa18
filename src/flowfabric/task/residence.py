"""Pausing a suspended handler in memory, and continuing it under the execution's next lease.

The suspension is stored exactly as for a handler that is re-run, so the paused coroutine is only a cache.

- A handler is paused only if all of its code is blocked in waits, and its events are stored.
- While it is paused, its run counts as ended: it can write nothing, and its timers stand still.
- It continues only if none of its code has run meanwhile. It then receives the events that it has missed in
  the order of their timestamps, as a re-run would.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.reruns.awaits import State, context_of
from flowfabric.reruns.lifetimes.cleanups import has_cleanup
from flowfabric.task.journal.reserved_blocks import enclosing_reservations

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextvars import Context

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.reruns.activity import WorkerSlot
    from flowfabric.task.leases.lease import Lease
    from flowfabric.task.runtime import Runtime


class PausedRun:
    """A handler run whose execution is suspended, and whose coroutines are still blocked in their waits.

    Attributes:
        contexts: the ``contextvars`` contexts of the handler's asyncio tasks.
    """

    def __init__(self, runtime: Runtime, contexts: list[Context]) -> None:
        self.contexts = contexts
        self._journal, self._run, self._waits = runtime.journal, runtime.run, runtime.waits
        self._gate = self._journal.root_log.gate
        self._gate.pause()
        self._run.is_over = True
        self._moves, self._blocked = self._gate.code.moves, self._waits.pending()

    @classmethod
    def of(cls, runtime: Runtime, *, may_hold_resources: bool) -> PausedRun | None:
        """Pause a handler that has just released its lease. Return None if it has to be re-run instead.

        Args:
            runtime: the handler run.
            may_hold_resources: whether the handler may be paused inside blocks that have cleanup code, and
                while its branches wait for locks or queues.
        """
        journal, run, waits = runtime.journal, runtime.run, runtime.waits.pending()
        # A re-run decides again from the new claim whether a budget blocks the handler. It also restarts a
        # step that waits, which has a log of its own.
        needs_rerun = (
            runtime.has_read_lease
            or len(journal.logs) > 1
            or any(wait.command or wait.headroom for wait in waits)
            or runtime.spending.is_paused
        )
        tasks = run.tasks_in((State.IDLE, State.LOCK) if may_hold_resources else (State.IDLE,))
        log = journal.root_log
        is_at_rest = log.is_saved and log.gate.can_pause({wait.call for wait in waits})
        if needs_rerun or tasks is None or not is_at_rest:
            return None
        if not may_hold_resources and any(map(has_cleanup, tasks)):
            return None
        contexts = [context for context in map(context_of, tasks) if context is not None]
        # A suspension must settle or store an open reservation, which happens when its block is left.
        blocks = (block for context in contexts for block in context.get(enclosing_reservations, ()))
        if len(contexts) < len(tasks) or any(block.is_open for block in blocks):
            return None
        return cls(runtime, contexts)

    @property
    def is_unchanged(self) -> bool:
        """Whether none of the handler's code has been woken or cancelled since it was paused."""
        is_still = self._gate.code.moves == self._moves and self._waits.pending() == self._blocked
        return is_still and not (self._gate.is_closed or self._run.task.cancelling())

    def is_informed_by(self, entry: JournalEntry | None) -> bool:
        """Return whether each wait is a sleep or has ended with this entry, so that none needs another."""
        key = None if entry is None else (entry.name, entry.ordinal)
        return all(
            (wait.signals.name, wait.signals.ordinal) == key if wait.signals else not wait.needs_store
            for wait in self._blocked
        )

    def resume(
        self, lease: Lease, slot: WorkerSlot, threads: set[object] | None, new_entries: Sequence[JournalEntry]
    ) -> None:
        """Continue the handler under a new lease and in a new slot."""
        self._run.move_to(slot, threads)
        self._journal.move_to(lease, new_entries)
        self._gate.resume()
        self._waits.resume()

    def interrupt(self) -> None:
        """End the handler with the interrupt that it would have received when it was suspended."""
        self._run.is_over = self._run.task.done()
        self._waits.leave()


def release_journal(runtime: Runtime) -> None:
    """Free the journal entries of a run that has ended.

    A run has reference cycles. After a long life it is in the garbage collector's oldest generation, which is
    collected by the number of new objects, however many bytes they hold.
    """
    runtime.journal.release_entries()
    runtime.matcher.release()
