"""Pausing a suspended handler in memory, and continuing it under the execution's next lease.

The suspension is stored exactly as for a handler that is re-run, so the paused code is only a cache.

- A handler is paused only if all of its code is blocked in waits, and its events are stored.
- While it is paused, its run counts as ended: it can write nothing, and its timers stand still.
- A sync handler's threads are *parked*: they stay blocked in their calls, and hold no slot, lock, quota or
  database connection.
- It continues only if none of its code has run meanwhile. It then receives the events that it has missed in
  the order of their timestamps, as a re-run would.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from flowfabric.contracts.journal import JournalEntry
from flowfabric.frameworks.django import close_connections
from flowfabric.reruns.activity import WorkerSlot
from flowfabric.reruns.awaits import State, context_of
from flowfabric.reruns.lifetimes.cleanups import cleanup_place
from flowfabric.task.journal.reserved_blocks import enclosing_reservations
from flowfabric.task.leases.lease import Lease
from flowfabric.task.runtime import Runtime
lazy from flowfabric.frameworks.held_connections import HeldConnections
lazy from flowfabric.reruns.lifetimes.thread_generators import ThreadGenerators


class ThreadHoldings(NamedTuple):
    """The resources of a sync handler that its frames do not show."""

    connections: HeldConnections
    generators: ThreadGenerators


def rerun_cause(runtime: Runtime, holdings: ThreadHoldings | None, *, may_hold_resources: bool) -> str:
    """Return why a handler that has just released its lease cannot be paused, or ``""`` if it can.

    Args:
        runtime: the handler run.
        holdings: those of a sync handler.
        may_hold_resources: whether the handler may be paused inside blocks that have cleanup code, with open
            connections, and while its branches wait for locks or queues.
    """
    journal, run, waits = runtime.journal, runtime.run, runtime.waits.pending()
    if not may_hold_resources:
        if place := cleanup_place(run) or (holdings and holdings.generators.cleanup_place()):
            return f"it waits inside `with` or `try` in {place}"
        if holdings and (held := holdings.connections.obstacle()):
            return held
    if runtime.has_read_lease:
        return "it reads task.resumed, task.fence, task.notes or task.resume_signals() outside steps"
    if len(journal.logs) > 1:  # A re-run restarts a step that waits, which has a log of its own.
        return "it waits inside a step"
    tasks = run.tasks_in((State.IDLE, State.LOCK) if may_hold_resources else (State.IDLE,))
    contexts, log = [context_of(task) for task in tasks or ()], journal.root_log
    is_at_rest = log.is_saved and log.gate.can_pause({wait.call for wait in waits})
    # A re-run decides again from the new claim whether a budget blocks the handler. A suspension must settle
    # or store an open reservation, which happens when its block is left.
    blocks = (block for context in contexts if context for block in context.get(enclosing_reservations, ()))
    if runtime.spending.is_paused or any(one.headroom for one in waits) or any(one.is_open for one in blocks):
        return "it waits for a budget, or inside task.reserve"
    if any(wait.command for wait in waits):
        return "it suspends itself"
    if tasks is None or None in contexts or not is_at_rest:
        return "a thread, a timer or a task of it is not waiting in a call of `task`"
    return ""


class PausedRun:
    """A handler run whose execution is suspended, and whose code is still blocked in its waits.

    Creating it pauses the run, for which ``rerun_cause`` must have found nothing.

    Attributes:
        threads: the number of its parked threads.
    """

    def __init__(self, runtime: Runtime, holdings: ThreadHoldings | None) -> None:
        self._journal, self._run, self._waits = runtime.journal, runtime.run, runtime.waits
        self._contexts = [task.get_context() for task in self._run.tasks()]
        self._gate = self._journal.root_log.gate
        self._gate.pause()
        self._run.is_over = True
        self.threads = self._run.park()
        if holdings and not holdings.connections.needs_django_session:
            self._run.run_in_waiting_threads(close_connections)
        self._moves, self._blocked = self._gate.code.moves, self._waits.pending()

    def run_in_contexts(self, function: Callable[[], object]) -> None:
        """Call a function in the ``contextvars`` context of each of the handler's tasks and threads."""
        for context in self._contexts:
            context.run(function)
        self._run.run_in_waiting_threads(function)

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
        lease.run, lease.is_awaited, lease.needs_rerun, lease.has_begun_calls = self._run, True, False, True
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
