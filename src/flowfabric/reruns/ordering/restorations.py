"""Returning a call at its original place, after one deployment has removed it and another has restored it.

Code that skips a call deletes its event from the order, but the stored edits still show where the event was.

Timestamps would not show an event's place, because they can be equal.
"""

import asyncio
from bisect import insort
from collections.abc import Iterable, Mapping

from flowfabric.core.journal.order import Event, Flag, Splice
from flowfabric.reruns.ordering.order import Order, Place
lazy from flowfabric.reruns.calls import Call, Timer
lazy from flowfabric.reruns.ordering.arrivals import Arrivals


def deleted_places(splices: Iterable[Splice]) -> dict[str, Place]:
    """Return the places of the events that were deleted, other than for a retry, by key.

    If only notes and the like were deleted, return none: their keys shift, so ``additions`` places them.
    """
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
    for key, (event, previous) in originals.items():
        if key in remaining:
            continue
        if previous in places:
            places[key] = Place(len(places), places[previous].after, event.flags, originals[previous][0])
        else:
            places[key] = Place(len(places), previous, event.flags, None)
    places = {key: place for key, place in places.items() if not place.flags & (Flag.HINT | Flag.SEQUENTIAL)}
    return {} if all(place.flags & Flag.OPTIONAL for place in places.values()) else places


class Restorations:
    """The restored calls of one gate that have not returned, in the order of their deleted events."""

    def __init__(self, order: Order, arrivals: Arrivals, timers: Mapping[str, Timer]) -> None:
        self._order, self._arrivals, self._timers = order, arrivals, timers
        self._pending: list[Call] = []

    def enter(self, call: Call) -> None:
        """Register a call if its event was deleted."""
        if call.key in self._order.deleted and (call.is_journalled or call.is_addable):
            insort(self._pending, call, key=lambda other: self._order.deleted[other.key].rank)

    def leave(self, call: Call) -> None:
        """Unregister a call that is returning."""
        if call in self._pending:
            self._pending.remove(call)

    def advance(self) -> bool | None:
        """End the first call whose place has been reached, as it ended before.

        Return whether that was possible yet, or None if other events need not wait for any such call.
        """
        arrivals = self._arrivals
        for call in self._pending:
            place = self._order.deleted[call.key]
            if place.after in self._order.listed:
                break
            if place.flags & Flag.CANCELLED:
                if call.is_cancel_requested or call.branch.is_stopped:
                    if not call.is_ready:
                        return arrivals.release(only=[call], cancel=True)
                    call.error = call.error if call.is_cancelled else asyncio.CancelledError()
                    return arrivals.append(call)
                if arrivals.append(self._timer_of(place.previous)):
                    return True
            elif call.key in arrivals.ready or call in arrivals.looking:
                return call.is_ready and arrivals.append(call)
        return None

    def _timer_of(self, event: Event | None) -> Timer | None:
        if event is None or (timer := self._timers.get(event.key)) is None:
            return None
        return timer if timer.has_duration_of(event) else None
