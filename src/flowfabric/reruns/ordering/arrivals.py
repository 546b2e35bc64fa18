"""The calls and timers that wait at a gate: to begin their work, or to deliver their outcomes."""

import asyncio
import heapq
from collections.abc import Container
from typing import NamedTuple

from flowfabric.core.journal.order import Event, Flag, key_digest
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.calls import Call, Moment, Timer, next_tick
lazy from flowfabric.reruns.interrupts import Interrupt
lazy from flowfabric.reruns.ordering.code import GatedCode
lazy from flowfabric.reruns.ordering.order import Order
lazy from flowfabric.reruns.ordering.timers import Timers


class Parked(NamedTuple):
    """A new call or wait that may not begin until the events of earlier runs have been delivered."""

    call: Call
    is_wait: bool
    released: Join


class Arrivals:
    """The pending calls of one gate, and the events that are ready to be delivered.

    This class carries out a delivery. ``Follower`` and ``Extender`` choose which.

    Attributes:
        calls: the calls that have been made and have not returned, by key.
        looking: the calls that are still looking up whether their outcome is already recorded.
        parked: the new calls that wait to begin.
        ready: the finished calls and due timers, by key.
        addable: the addable calls that no event but an added call's has overtaken, with their places.
        has_news: whether an event beyond the stored order has been delivered, other than an added call's.
        last_alone: the latest call that returned without an event, if no event has been delivered since.
    """

    last_alone: Call | None = None
    has_news = False

    def __init__(self, order: Order, code: GatedCode, timers: Timers) -> None:
        self._order, self._code, self._timers = order, code, timers
        self.calls: dict[str, Call] = {}
        self.addable: dict[Call, int] = {}
        self.looking: set[Call] = set()
        self.parked: list[Parked] = []
        self.ready: dict[str, Call | Timer] = {}
        self._unlisted: list[tuple[Moment, int, Call | Timer]] = []
        """A heap of the ready events that are not in the stored order."""

    def park(self, call: Call, *, is_wait: bool) -> Parked:
        """Make a new call wait until ``release`` lets it begin."""
        self.parked.append(parked := Parked(call, is_wait, Join()))
        self.looking.discard(call)
        return parked

    def release(
        self,
        *,
        only: Container[Call] | None = None,
        waits_only: bool = False,
        unlisted_only: bool = False,
        cancel: bool = False,
    ) -> bool:
        """Let parked calls begin, or end them with ``CancelledError``. Return whether there were any."""
        parked, self.parked = self.parked, []
        for blocked in parked:
            call = blocked.call
            if (
                (only is not None and call not in only)
                or (waits_only and not blocked.is_wait)
                or (unlisted_only and call.listed)
            ):
                self.parked.append(blocked)
            elif cancel:
                blocked.released.cancel()
            else:
                self.looking.add(call)
                blocked.released.wake()
        return len(self.parked) < len(parked)

    def add(self, pending: Call | Timer) -> None:
        """Note that a call has finished, or that a timer is due."""
        pending.is_ready = True
        self.ready[pending.key] = pending
        if pending.key not in self._order.listed:
            heapq.heappush(self._unlisted, (pending.moment, next_tick(), pending))

    def earliest(self) -> Call | Timer | None:
        """Return the ready event that ended first, among those that are not in the stored order."""
        while self._unlisted:
            pending = self._unlisted[0][2]
            if self.ready.get(pending.key) is pending:
                return pending
            heapq.heappop(self._unlisted)
        return None

    def append(self, pending: Call | Timer | None) -> bool:
        """Add an event that is not stored to the order, and deliver it. Return False if it is None."""
        if pending is None:
            return False
        if (last := self.last_alone) is not None:
            flags = Flag.SEQUENTIAL | (Flag.OPTIONAL if last.is_optional else 0)
            self._order.add(Event(last.key, int(flags)))
        if isinstance(pending, Call):
            if pending.is_wait and pending.branch.is_stopped:
                # A branch that has lost a race must leave the signal for the next wait.
                pending.error = asyncio.CancelledError()
            if pending.is_cancelled and pending.on_cancel is not None:
                pending.on_cancel()
        self.has_news |= not (self._order.ahead or (isinstance(pending, Call) and pending.is_added))
        self._order.add(pending.event())
        self.deliver(pending)
        return True

    def deliver_added(self, call: Call) -> None:
        """Let an added call return at once. It gets no new event if it has taken another call's key."""
        event = self._order.ahead[0] if self._order.ahead else None
        if event and call.may_stand_for(event) and self.calls.get(event.key, call) is call:
            self._order.follow()
        elif call.listed is None:
            self.append(call)
            return
        self.deliver(call)

    def deliver(self, pending: Call | Timer) -> None:
        """Let a call return or a timer fire. Its event is the last in the order."""
        self.ready.pop(pending.key, None)
        if self.addable and not (isinstance(pending, Call) and pending.is_added):
            self._order.newly_overtaken += (
                (key_digest(call.key), at) for call, at in self.addable.items() if call is not pending
            )
            self.addable.clear()
        self._code.activity += 1
        self.last_alone = None
        if isinstance(pending, Timer):
            self._timers.fire(pending, len(self._order.delivered) - 1)
        else:
            pending.deliver()

    def release_all(self, error: Interrupt | None) -> None:
        """Let every blocked call continue, or raise ``error`` if it is given, outside the order."""
        ready, parked, self.ready, self.parked = self.ready, self.parked, {}, []
        for pending in ready.values():
            if isinstance(pending, Timer):
                self._timers.fire(pending, len(self._order.delivered) - 1)
            else:
                pending.error = error or pending.error
                pending.deliver()
        for _, _, released in parked:
            if error is not None and not released.done():
                released.set_exception(error)
            released.wake()
