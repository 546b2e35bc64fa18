"""Storing the order in which call outcomes and timers reached the handler, with failures and deadlines."""

import asyncio
import copy
import hashlib
import logging
import time
from collections.abc import Callable, Sequence
from typing import Final, NoReturn

from flowfabric.contracts.journal import FORMAT_5
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.order import Event, Splice, decode_splice, encode_splice, key_digest
from flowfabric.core.journal.roles import ORDER_PREFIX, JournalKey, Role, attachment_role, split
from flowfabric.reruns.calls import Timer
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.reruns.ordering.order import Change, Order
from flowfabric.reruns.ordering.restorations import deleted_places
from flowfabric.task.journal.entries import Entries, attachment_key
from flowfabric.task.journal.failures import Cleanup, Failure, retried_failures, retried_timers
from flowfabric.task.stored_errors.exceptions import StepFailure
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

EVENTS_PER_ENTRY: Final = 500
"""The maximum number of events in one journal entry that stores the event order.

This many events fit within the size limit of a step result, however long their keys are.
"""


class GateLog:
    """The stored order of the events that one ``Gate`` has delivered to a handler or to one try of a step.

    Args:
        entries: the journal's entries.
        gate: the ``Gate`` that delivers the events. The constructor opens it.
        path: the step's label, or an empty string for the handler.
        writer: an id for the combination of code release and attempt.
        series: an id for the combination of attempt and step try. Timeouts restart whenever this id changes.
        may_diverge: a function that returns whether the handler has read a value that differs between runs.

    Attributes:
        given_up: the ids of the waitpoints and groups of waits to close when the event order is next written.
        cleanups: the cleanup functions of cancelled calls, which run before the event order is next written.
        failures: the failures that the gate has delivered, in order.
        timed_out: the calls that were cancelled after an asyncio timeout had fired, from format 5 on.
        is_frozen: whether the stored order is read-only.
        returned: the number of journalled calls that have returned a result in this run.
    """

    returned = 0

    def __init__(
        self,
        entries: Entries,
        gate: Gate,
        *,
        path: str,
        writer: str,
        series: str,
        may_diverge: Callable[[], bool],
    ) -> None:
        self.gate = gate
        self.given_up: list[str] = []
        self.cleanups: list[Cleanup] = []
        self.is_frozen = not path and entries.leased.lease.claim.rollback is not None
        self._entries = entries
        self._name = ORDER_PREFIX + (_digest(path) if path else "of the handler")
        self._writer = writer
        self._series = f"{series}/{path}"
        self._may_diverge = may_diverge
        self.failures: list[Failure] = []
        self.timed_out: list[Failure] = []
        self.failed_keys: dict[int, list[JournalKey]] = {}
        """The keys of the failed calls, by the ``id()`` of their exception."""
        self._unstored: list[Failure] = []
        self._unhandled: list[Failure] = []
        """The failures whose cleanup function must run once the handler has caught them and continued."""
        self._saving: asyncio.Task[None] | None = None

        splices: list[Splice] = []
        while entry := entries.recorded.get((self._name, len(splices))):
            splices.append(decode_splice(entry.value or b""))
        self._count = len(splices)
        self._is_same_code = not (path or self.is_frozen) and all(
            splice.writer == writer for splice in splices
        )
        while self.is_frozen and splices and not (splices[-1].writer or entries.claim.has_fixed_result):
            # Ignore the edits that prepared the event order for a retry, since a rollback must follow the
            # same code path as the failed attempt.
            splices.pop()
        events: list[Event] = []
        for splice in splices:
            events[splice.start : splice.start + splice.removed] = splice.events
        overtaken: set[int] | None = None
        if not path and entries.claim.journal_format >= FORMAT_5:
            overtaken = _overtaken_places(splices, events) if splices else set()
        has_deletions = splices and not path and any(splice.removed for splice in splices)
        self._order = Order(events, overtaken, deleted_places(splices) if has_deletions else None)
        gate.open(
            self, self._order, clock=self.monotonic, has_history=bool(entries.recorded), is_nested=bool(path)
        )

    # The methods of the `OrderLog` protocol, which `Gate` calls

    @property
    def is_strict(self) -> bool:
        """Whether the stored event order was written by the same code in the same attempt.

        If so, a re-run must make all the stored calls, in the stored order.
        """
        return self._is_same_code and not self._may_diverge()

    @property
    def is_ending(self) -> bool:
        """Whether the handler is being stopped."""
        return self._entries.leased.lease.is_interrupted or self.gate.code.run.is_over

    @property
    def now_ms(self) -> int:
        """The latest reading of the store's clock."""
        return self._entries.now_ms

    def monotonic(self) -> float:
        """Return the seconds of a clock that stands still at the breakpoints of a dry run."""
        observer = self._entries.leased.lease.observer
        return time.monotonic() if observer is None else observer.elapsed_s

    def deadline(self, key: str) -> int | None:
        """Return a timer's recorded deadline, or None if it has none."""
        entry = self._entries.recorded.get(self._timer_key(key)) if self._entries.recorded else None
        return None if entry is None else entry.wake_at

    def hold_back(self, reason: str) -> NoReturn:
        """Stop the handler, and make the execution wait for a worker that has different code."""
        self._entries.leased.hold_back(reason)

    # Writing to the journal

    def add_failure(self, failure: Failure) -> None:
        """Register a call's failure after its exception has been delivered to the handler or step."""
        delivered = self._order.delivered
        failure.position = len(delivered) - bool(delivered and delivered[-1].key == failure.key)
        failure.note_witnesses()
        self.failures.append(failure)
        self.failed_keys.setdefault(id(failure.error), []).append(failure.journal_key)
        if failure.stored is not None:
            self._unstored.append(failure)
        if failure.on_handled is not None:
            self._unhandled.append(failure)

    def take_cleanups(self) -> list[Cleanup]:
        """Remove and return all pending cleanup functions.

        This method is called when the step that this log belongs to has ended and will not be tried again.
        """
        cleanups = [
            *self.cleanups,
            *(failure.on_handled for failure in self._unhandled if failure.on_handled),
        ]
        self.cleanups, self._unhandled = [], []
        return cleanups

    @property
    def has_cleanups(self) -> bool:
        """Whether any cleanups are pending."""
        return bool(self.cleanups or self._unhandled)

    @property
    def is_saved(self) -> bool:
        """Whether every event that this run has seen is stored."""
        is_writing = self._saving is not None and not self._saving.done()
        return not (is_writing or self._has_changes())

    def _has_changes(self) -> bool:
        return bool(
            self._unstored
            or self.cleanups
            or (not self.is_frozen and (self.given_up or not self._order.is_saved))
            or (self._unhandled and any(failure.is_handled for failure in self._unhandled))
        )

    async def save(self) -> None:
        """Store all delivered events in the journal.

        Concurrent callers share one write, and cancelling a caller does not cancel the write.
        """
        earlier = self._saving
        if earlier is not None and not earlier.done():
            await asyncio.shield(earlier)
        if self._saving is earlier and self._has_changes():
            self._saving = asyncio.create_task(self._write(earlier), name="flowfabric order")
            self._saving.add_done_callback(lambda task: task.cancelled() or task.exception())
        if self._saving is not None:
            await asyncio.shield(self._saving)

    async def _write(self, earlier: asyncio.Task[None] | None) -> None:
        if earlier is not None:
            # Re-raise the previous write's error, because no entry may follow an entry that was not written.
            earlier.result()
        cleanups, failures, self.cleanups, self._unstored = self.cleanups, self._unstored, [], []
        handled = [failure for failure in self._unhandled if failure.is_handled]
        self._unhandled = [failure for failure in self._unhandled if failure not in handled]
        change = None
        if not self.is_frozen and (self.given_up or not self._order.is_saved):
            change = self._order.take_change()
        given_up, self.given_up = self.given_up, []
        # Run the cleanups before storing anything. Once a call is stored as cancelled or failed, a re-run
        # does not run the call's cleanups.
        for cleanup in cleanups:
            await cleanup()
        if failures:
            await asyncio.gather(*map(self._store, failures))
        if change is not None:
            await self._store_change(change, self._writer, given_up)
        for failure in handled:
            assert failure.on_handled is not None
            await failure.on_handled()
            failure.recorded_at = failure.recorded_at or self.now_ms

    async def store_failures(self, failures: Sequence[Failure]) -> None:
        """Store the failures that end the attempt, and the event order, so that a rehearsal sees them.

        Unlike ``save``, this runs no cleanups, because a retry still needs the calls' waits and children.
        """
        if self._saving is not None:
            await asyncio.shield(self._saving)
        wanted, unstored = set(failures), self._unstored
        self._unstored = [failure for failure in unstored if failure not in wanted]
        await asyncio.gather(*(self._store(failure) for failure in unstored if failure in wanted))
        if not self._order.is_saved:
            await self._store_change(self._order.take_change(), self._writer)

    def unsaved(self) -> tuple[tuple[tuple[JournalKey, StepFailure], ...], Splice]:
        """Return the failures, with their keys, and the edit of the event order that ``save`` would store."""
        failures = tuple(
            (one.stored_at, one.stored) for one in self._unstored if one.stored_at and one.stored
        )
        change = copy.copy(self._order).take_change()
        return failures, Splice(self._writer, *change, tuple(self._order.newly_overtaken))

    @property
    def next_key(self) -> JournalKey:
        """The key of the next edit of the event order."""
        return self._name, self._count

    async def _store(self, failure: Failure) -> None:
        assert failure.stored is not None
        assert failure.stored_at is not None
        if failure.stored.lost:
            name, lost = failure.journal_key[0], ", ".join(failure.stored.lost)
            warn(
                log,
                Code.ERROR_DATA_LOST,
                f"the {type(failure.error).__qualname__} of step {name!r} is stored without {lost}; if a "
                "re-run uses any of the missing data, the run is held back",
                Rule.DETERMINISM.advice("Read such data inside the step"),
                place=f"{split(name)[1]} {lost}",
            )
        entry = await self._entries.record_result(
            failure.stored_at, Role.FAILURE, failure.stored, StepFailure, **failure.timing()
        )
        failure.recorded_at = self._entries.keep(entry).recorded_at

    async def _store_change(self, change: Change, writer: str, given_up: Sequence[str] = ()) -> None:
        """Write an edit of the event order as one or more journal entries.

        Each entry leaves the stored order valid for a re-run, even if the later entries are never written.
        """
        start, removed, events = change
        overtaken, self._order.newly_overtaken = tuple(self._order.newly_overtaken), []
        for offset in range(0, max(len(events), len(given_up), len(overtaken), 1), EVENTS_PER_ENTRY):
            part = slice(offset, offset + EVENTS_PER_ENTRY)
            count = len(events[part])
            replaced = removed if offset + EVENTS_PER_ENTRY >= len(events) else min(removed, count)
            value = encode_splice(Splice(writer, start, replaced, events[part], overtaken[part]))
            journal_key, self._count = (self._name, self._count), self._count + 1
            await self._entries.record_bytes(journal_key, Role.ORDER, value, given_up=tuple(given_up[part]))
            start, removed = start + count, removed - replaced

    async def record_deadline(self, timer: Timer, now_ms: int) -> None:
        """Record a timer's deadline, so that the timer fires even if the handler is suspended meanwhile."""
        left_ms = round((timer.when() - self.gate.code.run.loop.time()) * 1_000)
        due_at = max(now_ms + left_ms, timer.not_before)
        timer.due_at = (
            await self._entries.record_sleep(self._timer_key(timer.key), Role.TIMER, due_at)
        ).wake_at

    def _timer_key(self, key: str) -> JournalKey:
        return f"{ORDER_PREFIX}timer {_digest(f'{self._series}/{key}')}", 0

    @property
    def failed_at(self) -> int | None:
        """The value of ``next_tick`` at the first call that has failed or timed out."""
        return min((one.tick for one in self.failures[:1] + self.timed_out[:1]), default=None)

    def retried_failures(self, reasons: Sequence[BaseException]) -> list[Failure]:
        """Return the failures whose calls a retry makes again, if these exceptions have ended the attempt."""
        return retried_failures(self.failures, reasons)

    async def end_attempt(self, reasons: Sequence[BaseException]) -> None:
        """Record which calls and timers must be started again by the next attempt, or the step's next try.

        Args:
            reasons: the exception that ended this attempt or try, and the exceptions that led to it.
        """
        was_frozen, self.is_frozen, self._unstored = self.is_frozen, True, []
        if self._saving is not None:
            await asyncio.shield(self._saving)
        failures = self.retried_failures(reasons)
        timers = retried_timers(self.gate.timers.fired, failures, reasons, self.gate.called_at)
        if (
            timers
            and self._entries.leased.lease.has_compensations
            and not (was_frozen or self._order.is_saved)
        ):
            # Store the timers' events now, so that the timers also fire when a rollback re-runs the handler.
            await self._store_change(self._order.take_change(), self._writer)
        positions = [*(failure.position for failure in failures), *(timer.fired_at[1] for timer in timers)]
        keys = {failure.key for failure in failures} | {timer.key for timer in timers}
        stored_timers = [timer for timer in timers if timer.fired_at[1] < self._order.saved]
        change = self._order.cut(min(positions, default=self._order.saved), keys)
        if change is not None and not was_frozen:
            await self._store_change(change, "")
        # Each retry marker stores the time at which the handler began to react to the failure.
        # `versions._detours` reads that time.
        markers = {
            attachment_key((timer.key, 0), Role.RETRY, self._count): (Role.RETRY, 0)
            for timer in stored_timers
        }
        for failure in failures:
            if failure.recorded_at is not None:
                for inner in failure.inner_markers:
                    markers[inner] = attachment_role(inner[0]) or Role.RETRY, failure.recorded_at
                markers[failure.marker] = failure.marker_role, failure.recorded_at
        await asyncio.gather(*(self._entries.record_marker(key, *marker) for key, marker in markers.items()))


def _overtaken_places(splices: list[Splice], events: list[Event]) -> set[int]:
    """Return the places of the overtaken calls, except those whose events have been removed again."""
    removed = {event.key for splice in splices for event in splice.events} - {event.key for event in events}
    digests = set(map(key_digest, removed))
    return {place for splice in splices for key, place in splice.overtaken if key not in digests}


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=8).hexdigest()
