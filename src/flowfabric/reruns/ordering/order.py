"""The event order of one handler run or one try of a step, and its differences from the stored order."""

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple, NoReturn, Protocol

from flowfabric.core.journal.order import Event, Flag

Change = tuple[int, int, list[Event]]
"""An edit to the stored event order: a position, a number of events to remove, and events to insert."""


class Place(NamedTuple):
    """The place of a deleted event.

    Attributes:
        rank: its position among the deleted events.
        after: the key of the last remaining event before it.
        flags: its flags.
        previous: the event directly before it, if that was deleted too.
    """

    rank: int
    after: str
    flags: int
    previous: Event | None


class OrderLog(Protocol):
    """The journal operations that a ``Gate`` needs in order to reproduce the order of events."""

    @property
    def is_strict(self) -> bool:
        """Whether the stored event order was written by the same code in the same attempt.

        If so, a re-run must make all the stored calls, in the stored order.
        """

    @property
    def is_ending(self) -> bool:
        """Whether the handler is being stopped, so that the order of its events no longer matters."""

    @property
    def now_ms(self) -> int:
        """The latest reading of the store's clock."""

    def deadline(self, key: str) -> int | None:
        """Return a timer's recorded deadline, or None if it has none."""

    def hold_back(self, reason: str) -> NoReturn:
        """Stop the handler, and make the execution wait for a worker that has different code."""


class Order:
    """The events that this run has delivered, and the stored events that it has yet to deliver.

    Attributes:
        delivered: the events that this run has delivered.
        ahead: the stored events that this run has not reached.
        listed: the events in ``ahead``, by key.
        optional: the keys of all stored events that a re-run may omit.
        saved: the number of delivered events that are stored.
        overtaken: the places of the addable calls during which an earlier run has delivered another event, or
            None if the stored order does not say.
        newly_overtaken: those calls of this run, until they are stored as ``Splice.overtaken``.
        deleted: the places of the events that other code has deleted, by key; see ``restorations``.
    """

    def __init__(
        self,
        stored: Iterable[Event] = (),
        overtaken: Collection[int] | None = None,
        deleted: Mapping[str, Place] | None = None,
    ) -> None:
        self.overtaken, self.deleted = overtaken, deleted or {}
        self.newly_overtaken: list[tuple[int, int]] = []
        self.delivered: list[Event] = []
        self.ahead = deque(stored)
        self.listed = {event.key: event for event in self.ahead}
        self.optional = {event.key for event in self.ahead if event.flags & Flag.OPTIONAL}
        self.saved = 0
        self._replaced: list[Event] = []
        """The stored events that this run has skipped or reordered, which the next ``Change`` replaces.

        In the stored order, they lie between the first ``saved`` events and the events in ``ahead``.
        """

    @property
    def is_saved(self) -> bool:
        """Whether the stored order begins with exactly the delivered events."""
        return self.saved == len(self.delivered) and not self._replaced

    def add(self, event: Event) -> None:
        """Record the delivery of an event that is not the next one in the stored order."""
        self.delivered.append(event)

    def follow(self) -> None:
        """Record the delivery of the next event in the stored order."""
        was_saved = self.is_saved
        self.delivered.append(self.skip())
        if was_saved:
            self.saved += 1
            self._replaced.clear()

    def skip(self) -> Event:
        """Remove and return the next stored event."""
        event = self.ahead.popleft()
        self.listed.pop(event.key, None)
        self._replaced.append(event)
        return event

    def take_change(self) -> Change:
        """Return the change that brings the stored order up to date. The caller must store the change."""
        change = self.saved, len(self._replaced), self.delivered[self.saved :]
        self.saved, self._replaced = len(self.delivered), []
        return change

    def cut(self, position: int, retried: Collection[str]) -> Change | None:
        """Return the edit to the stored event order after a failed attempt, or None if no edit is needed.

        Args:
            position: the position of the first failure to be retried. The stored events from that position on
                become hints, which the next attempt is not required to reproduce.
            retried: the keys of the calls and timers that the next attempt starts again.
        """
        position = min(position, self.saved)
        rest = [*self.delivered[position : self.saved], *self._replaced, *self.ahead]
        hints = [
            Event(event.key, event.flags | Flag.HINT, event.value)
            for event in rest
            if event.key not in retried
        ]
        return None if hints == rest else (position, len(rest), hints)
