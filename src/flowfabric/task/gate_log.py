"""Storing what has passed one gate: the order of its events, their failures, and timers' deadlines."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from typing import TYPE_CHECKING, Final, NoReturn

from flowfabric.core.order import ORDER, Event, Splice, decode_splice, encode_splice
from flowfabric.handlers.order import Change, Order
from flowfabric.task.entries import BEGUN_ANEW, Entries, Place, beside
from flowfabric.task.exceptions import StepFailure
from flowfabric.task.failures import Cleanup, Failure, retried_failures, retried_timers

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from flowfabric.handlers.calls import Timer
    from flowfabric.handlers.gate import Gate

log = logging.getLogger("flowfabric.worker")

EVENTS_PER_ENTRY: Final = 500
"""With keys of the greatest length, an entry of so many events stays below the limit for a step's result."""


class GateLog:
    """The journal's side of the handler's gate, or of that of one try of a step.

    Args:
        entries: the journal's entries.
        gate: the gate, which this opens.
        path: that of the step; empty for the handler.
        writer: names the release and the attempt.
        series: names the attempt and the try, in each of which a timeout starts again.
        may_diverge: says whether the handler has read something that differs from run to run.

    Attributes:
        given_up: the waitpoints and groups of waits that the next order entry closes.
        cleanups: what to do for cancelled calls before that entry is written.
        is_frozen: whether the stored order stays as it is.
    """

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
        self._name = ORDER + (_digest(path) if path else "of the handler")
        self._writer = writer
        self._series = f"{series}/{path}"
        self._may_diverge = may_diverge
        self._failures: list[Failure] = []
        self._unstored: list[Failure] = []
        self._unhandled: list[Failure] = []
        """Failures with something to do once code has gone on after them."""
        self._saving: asyncio.Task[None] | None = None

        splices: list[Splice] = []
        while entry := entries.recorded.get((self._name, len(splices))):
            splices.append(decode_splice(entry.value or b""))
        self._count = len(splices)
        self._is_same_code = not (path or self.is_frozen) and all(one.writer == writer for one in splices)
        while self.is_frozen and splices and not splices[-1].writer:
            splices.pop()  # a rollback takes the way of the attempt that has failed
        events: list[Event] = []
        for splice in splices:
            events[splice.start : splice.start + splice.removed] = splice.events
        self._order = Order(events)
        gate.open(self, self._order, has_history=bool(entries.recorded), is_nested=bool(path))

    # What the gate asks for

    @property
    def is_strict(self) -> bool:
        """See ``Store``."""
        return self._is_same_code and not self._may_diverge()

    @property
    def is_ending(self) -> bool:
        """See ``Store``."""
        leased = self._entries.leased
        lease = leased.lease
        return (
            leased.gone or lease.is_stopped or lease.must_stop or lease.is_abandoned or self.gate.run.is_over
        )

    @property
    def now_ms(self) -> int:
        """See ``Store``."""
        return self._entries.now_ms

    def deadline(self, key: str) -> int | None:
        """See ``Store``."""
        entry = self._entries.recorded.get(self._timer_place(key)) if self._entries.recorded else None
        return None if entry is None else entry.wake_at

    def hold_back(self, reason: str) -> NoReturn:
        """See ``Store``."""
        self._entries.leased.hold_back(reason)

    # Storing

    def add_failure(self, failure: Failure) -> None:
        """A failure has reached the code behind the gate."""
        delivered = self._order.delivered
        failure.position = len(delivered) - bool(delivered and delivered[-1].key == failure.key)
        self._failures.append(failure)
        if failure.stored is not None:
            self._unstored.append(failure)
        if failure.on_handled is not None:
            self._unhandled.append(failure)

    def take_cleanups(self) -> list[Cleanup]:
        """What is left to do when the code behind the gate has ended, and nothing is retried."""
        cleanups = [*self.cleanups, *(one.on_handled for one in self._unhandled if one.on_handled)]
        self.cleanups, self._unhandled = [], []
        return cleanups

    @property
    def has_cleanups(self) -> bool:
        """Whether ``take_cleanups`` would return any."""
        return bool(self.cleanups or self._unhandled)

    @property
    def is_saved(self) -> bool:
        """Whether a later run would see all that this one has."""
        is_writing = self._saving is not None and not self._saving.done()
        return not (is_writing or self._has_news())

    def _has_news(self) -> bool:
        return bool(
            self._unstored
            or self.cleanups
            or (not self.is_frozen and (self.given_up or not self._order.is_saved))
            or (self._unhandled and any(one.is_handled for one in self._unhandled))
        )

    async def save(self) -> None:
        """Store all that has passed the gate. Callers share the commit, and none of them can cancel it."""
        earlier = self._saving
        if earlier is not None and not earlier.done():
            await asyncio.shield(earlier)
        if self._saving is earlier and self._has_news():
            self._saving = asyncio.create_task(self._write(earlier), name="flowfabric order")
            self._saving.add_done_callback(lambda task: task.cancelled() or task.exception())
        if self._saving is not None:
            await asyncio.shield(self._saving)

    async def _write(self, earlier: asyncio.Task[None] | None) -> None:
        if earlier is not None:
            earlier.result()  # nothing may follow an entry that was not written
        cleanups, failures, self.cleanups, self._unstored = self.cleanups, self._unstored, [], []
        handled = [one for one in self._unhandled if one.is_handled]
        self._unhandled = [one for one in self._unhandled if one not in handled]
        change = None
        if not self.is_frozen and (self.given_up or not self._order.is_saved):
            change = self._order.take_change()
        given_up, self.given_up = self.given_up, []
        # A later run does not repeat the cleanups of a call that is on record as cancelled or failed.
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

    async def _store(self, failure: Failure) -> None:
        assert failure.stored is not None
        assert failure.stored_at is not None
        if failure.stored.lost:
            log.warning(
                "the %s of step %r is stored without %s; a later run that uses any of this is held back",
                type(failure.error).__qualname__,
                failure.place[0],
                ", ".join(failure.stored.lost),
            )
        entry = await self._entries.record_value(failure.stored_at, failure.stored, StepFailure)
        failure.recorded_at = self._entries.keep(entry).recorded_at

    async def _store_change(self, change: Change, writer: str, given_up: Sequence[str] = ()) -> None:
        """Write order entries one after the other. Each leaves an order that a later run can follow."""
        start, removed, events = change
        for offset in range(0, max(len(events), len(given_up), 1), EVENTS_PER_ENTRY):
            part = slice(offset, offset + EVENTS_PER_ENTRY)
            count = len(events[part])
            replaced = removed if offset + EVENTS_PER_ENTRY >= len(events) else min(removed, count)
            value = encode_splice(Splice(writer, start, replaced, events[part]))
            place, self._count = (self._name, self._count), self._count + 1
            await self._entries.record_bytes(place, value, given_up=tuple(given_up[part]))
            start, removed = start + count, removed - replaced

    async def record_deadline(self, timer: Timer, now_ms: int) -> None:
        """Record when a timer is due, so that it fires although the handler leaves its worker."""
        left_ms = round((timer.when() - self.gate.run.loop.time()) * 1_000)
        due_at = max(now_ms + left_ms, timer.not_before)
        timer.due_at = (await self._entries.record_sleep(self._timer_place(timer.key), due_at)).wake_at

    def _timer_place(self, key: str) -> Place:
        return f"{ORDER}timer {_digest(f'{self._series}/{key}')}", 0

    async def end_attempt(self, reasons: Sequence[BaseException]) -> None:
        """Record which calls and timers the next attempt, or the next try, begins anew.

        Args:
            reasons: the exception that has ended this one, with those that have led to it.
        """
        was_frozen, self.is_frozen, self._unstored = self.is_frozen, True, []
        if self._saving is not None:
            await asyncio.shield(self._saving)
        failures = retried_failures(self._failures, reasons)
        timers = retried_timers(self.gate.fired, failures, reasons, self.gate.called_at)
        if (
            timers
            and self._entries.leased.lease.has_compensations
            and not (was_frozen or self._order.is_saved)
        ):
            await self._store_change(self._order.take_change(), self._writer)  # a rollback has to meet them
        positions = [*(one.position for one in failures), *(one.fired_at[1] for one in timers)]
        keys = {one.key for one in failures} | {one.key for one in timers}
        stored_timers = [one for one in timers if one.fired_at[1] < self._order.saved]
        change = self._order.cut(min(positions, default=self._order.saved), keys)
        if change is not None and not was_frozen:
            await self._store_change(change, "")
        # A note's value says since when the handler has reacted to the failure; see ``versions``.
        notes = [(beside((one.key, 0), BEGUN_ANEW, self._count), 0) for one in stored_timers]
        for one in failures:
            if one.recorded_at is not None:
                notes += [(note, one.recorded_at) for note in (*one.inner_notes, one.note)]
        await asyncio.gather(*(self._entries.record_note(*note) for note in dict(notes).items()))


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=8).hexdigest()
