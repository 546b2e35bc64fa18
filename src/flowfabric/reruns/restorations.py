"""Returning a call at its original place, after one deployment has removed it and another has restored it.

Code that skips a call deletes its event from the order, but the stored edits still show where the event was.
"""

from __future__ import annotations

from bisect import insort
from typing import TYPE_CHECKING

from flowfabric.reruns.order import Order, Place

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.core.order import Event, Splice
    from flowfabric.reruns.arrivals import Arrivals
    from flowfabric.reruns.calls import Call


def deleted_places(splices: Iterable[Splice]) -> dict[str, Place]:
    """Return the places of the required calls whose events were deleted, other than for a retry, by key."""
    events: list[Event] = []
    originals: dict[str, tuple[Event, str]] = {}
    for splice in splices:
        replaced = slice(splice.start, splice.start + splice.removed)
        if not splice.writer:
            for event in events[replaced]:
                originals.pop(event.key, None)
        previous = events[splice.start - 1].key if 0 < splice.start <= len(events) else ""
        for event in splice.events:
            originals.setdefault(event.key, (event, previous))
            previous = event.key
        events[replaced] = splice.events
    remaining = {event.key for event in events}
    places: dict[str, Place] = {}
    for key, (_, previous) in originals.items():
        if key not in remaining:
            places[key] = Place(len(places), places[previous].after if previous in places else previous)
    return {key: place for key, place in places.items() if not originals[key][0].flags}


class Restorations:
    """The restored calls of one gate that have not returned, in the order of their deleted events."""

    def __init__(self, order: Order, arrivals: Arrivals) -> None:
        self._order, self._arrivals = order, arrivals
        self._pending: list[Call] = []

    def enter(self, call: Call) -> None:
        """Register a call if its event was deleted."""
        if call.key in self._order.deleted:
            insort(self._pending, call, key=lambda other: self._order.deleted[other.key])

    def leave(self, call: Call) -> None:
        """Unregister a call that is returning."""
        if call in self._pending:
            self._pending.remove(call)

    def due(self) -> Call | None:
        """Return the first call whose place has been reached, and that has or is reading its outcome."""
        for call in self._pending:
            if self._order.deleted[call.key].after in self._order.listed:
                break
            if call.key in self._arrivals.ready or call in self._arrivals.looking:
                return call
        return None
