"""The delivery order of one handler run, or of one try of a step, and how it differs from the stored one."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NoReturn, Protocol

from flowfabric.core.order import Event, Flag

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

Change = tuple[int, int, list[Event]]
"""A position in the stored order, how many events to remove there, and the events to put in their place."""


class Store(Protocol):
    """The journal's interface to a gate."""

    @property
    def is_strict(self) -> bool:
        """Whether the stored order was made by this very code and attempt, so that no call may be missing."""

    @property
    def is_ending(self) -> bool:
        """Whether the handler is being stopped, so that the order no longer matters."""

    @property
    def now_ms(self) -> int:
        """The latest reading of the store's clock."""

    def deadline(self, key: str) -> int | None:
        """The recorded deadline of a timer; None if it has none."""

    def hold_back(self, reason: str) -> NoReturn:
        """Give the execution back until a worker has other code."""


class Order:
    """The events that this run has delivered, and those that earlier runs delivered after them.

    Attributes:
        delivered: the events of this run.
        ahead: the stored events that this run has not reached.
        listed: the same, by key.
        optional: the keys of the stored events that a run need not have, reached or not.
        saved: how many of the delivered events are stored.
    """

    def __init__(self, stored: Iterable[Event] = ()) -> None:
        self.delivered: list[Event] = []
        self.ahead = deque(stored)
        self.listed = {event.key: event for event in self.ahead}
        self.optional = {event.key for event in self.ahead if event.flags & Flag.OPTIONAL}
        self.saved = 0
        self._replaced: list[Event] = []
        """The stored events between those and ``ahead``."""

    @property
    def is_saved(self) -> bool:
        """Whether the stored order begins with exactly the delivered events."""
        return self.saved == len(self.delivered) and not self._replaced

    def add(self, event: Event) -> None:
        """Append an event that was not the next stored one."""
        self.delivered.append(event)

    def follow(self) -> None:
        """Append the next stored event."""
        was_saved = self.is_saved
        self.delivered.append(self.skip())
        if was_saved:
            self.saved += 1
            self._replaced.clear()

    def skip(self) -> Event:
        """Remove the next stored event."""
        event = self.ahead.popleft()
        self.listed.pop(event.key, None)
        self._replaced.append(event)
        return event

    def take_change(self) -> Change:
        """The change that brings the stored order up to date. The caller has to store it."""
        change = self.saved, len(self._replaced), self.delivered[self.saved :]
        self.saved, self._replaced = len(self.delivered), []
        return change

    def cut(self, position: int, retried: Collection[str]) -> Change | None:
        """The change for the end of a failed attempt; None if the stored order needs none.

        Args:
            position: of the first failure that is retried. The stored events from there on become hints.
            retried: the keys of the calls and timers that the next attempt begins again.
        """
        position = min(position, self.saved)
        rest = [*self.delivered[position : self.saved], *self._replaced, *self.ahead]
        hints = [Event(one.key, one.flags | Flag.HINT, one.value) for one in rest if one.key not in retried]
        return None if hints == rest else (position, len(rest), hints)
