"""Extending the event order, once all stored events have been delivered.

- Events are delivered in the order of the times at which they ended.
- A re-run first *catches up*: it delivers the outcomes that the journal has beyond the stored order. New
  waits may begin meanwhile, since the store may know that they ended earlier. Other new calls may not.
"""

from flowfabric.reruns.calls import Call
lazy from flowfabric.reruns.ordering.arrivals import Arrivals


class Extender:
    """Chooses the next event when the stored order has none.

    Attributes:
        is_catching_up: whether the journal may have outcomes that this run has not delivered.
    """

    def __init__(self, arrivals: Arrivals, *, has_history: bool) -> None:
        self._arrivals = arrivals
        self.is_catching_up = has_history

    def advance(self) -> bool:
        """Let parked calls begin, or deliver the earliest event. Return whether either was possible."""
        arrivals = self._arrivals
        earliest = arrivals.earliest()
        if not self.is_catching_up:
            # A call that is still looking up its outcome may have ended before a finished wait.
            must_wait = isinstance(earliest, Call) and earliest.is_wait and arrivals.looking
            return arrivals.release() or (not must_wait and arrivals.append(earliest))
        if arrivals.looking:
            return False
        if earliest is not None:
            return arrivals.release(waits_only=True) or arrivals.append(earliest)
        self.is_catching_up = not arrivals.parked
        return arrivals.release()
