"""Finishing the calls that a deployment has added, before any other event is delivered.

Earlier runs went past such a call's place without waiting. If an event were delivered during the call, the
code after it would see that event earlier than they did.
"""

import time
from collections.abc import Callable, Iterable

from flowfabric.reruns.awaits import State
from flowfabric.reruns.calls import Call
from flowfabric.reruns.ordering.expected import OUTSIDE_S
lazy from flowfabric.reruns.activity import HandlerRun
lazy from flowfabric.reruns.ordering.arrivals import Arrivals


class Additions:
    """The added calls of one gate. One that has to wait, as for a budget, becomes an ordinary new call.

    Args:
        arrivals: the calls and timers that wait at the gate.
        run: the handler run.
        look_again: a function that has ``advance`` called again soon, although no event may arrive.

    Attributes:
        pending: the calls in the order in which they return, each with the time until which it is awaited.
    """

    def __init__(self, arrivals: Arrivals, run: HandlerRun, look_again: Callable[[], None]) -> None:
        self._arrivals, self._run, self._look_again = arrivals, run, look_again
        self.pending: dict[Call, float] = {}
        self._uses: dict[int, int] = {}

    def count(self, place: int) -> int:
        """Count a call at a place and return the total, so that no loop need starve other events."""
        self._uses[place] = self._uses.get(place, 0) + 1
        return self._uses[place]

    def extend(self, calls: Iterable[Call]) -> bool:
        """Put calls before all other events, except those that wait. Return whether any is pending."""
        for call in calls:
            if call.is_ready or not call.is_added:
                call.is_added, self.pending[call] = True, time.monotonic() + OUTSIDE_S
        return bool(self.pending)

    def advance(self) -> bool:
        """Let the pending calls begin, or one of them return. Return whether that was possible."""
        arrivals = self._arrivals
        for call, until in self.pending.items():
            is_present = arrivals.calls.get(call.key) is call
            if call.is_ready or not is_present:
                del self.pending[call]
                if is_present and not call.is_delivered:
                    arrivals.deliver_added(call)
                return True
            if call is next(iter(self.pending)) and arrivals.release(only=self.pending):
                return True
            if self._run.state_of(call.task) is not State.IDLE and time.monotonic() < until:
                self._look_again()
                return False
        if not next(iter(self.pending)).pass_over():
            self.pending.clear()
        return True
