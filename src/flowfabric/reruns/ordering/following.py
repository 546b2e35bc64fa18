"""Following the stored event order in a re-run.

- The next stored event is delivered as soon as its call has finished or its timer is set, and no other is.
- If the code is idle and the event has not come, unlisted events that may lead to it are delivered. In
  changed code, the calls that were added, removed or renamed are dealt with first.
- If it cannot come any more, unchanged code is held back. For changed code, the event is skipped.
"""

import asyncio
from collections.abc import Callable

from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.order import Event, Flag
from flowfabric.reruns.calls import SLEEP, Call, Timer
lazy from flowfabric.reruns.ordering.additions import Additions
lazy from flowfabric.reruns.ordering.arrivals import Arrivals
lazy from flowfabric.reruns.ordering.expected import ExpectedEvents
lazy from flowfabric.reruns.ordering.order import Order, OrderLog


class Follower:
    """Chooses the next event while the stored order has one.

    Args:
        order: the event order.
        arrivals: the calls and timers that wait at the gate.
        expected: the judge of whether a missing event may still come.
        log: the stored form of the order.
        additions: the calls that go before all other events.
        look_again: a function that has ``advance`` called again soon, although no event may arrive.
        is_nested: whether the order is that of a step, whose code may differ between tries.
    """

    def __init__(
        self,
        order: Order,
        arrivals: Arrivals,
        expected: ExpectedEvents,
        log: OrderLog,
        *,
        additions: Additions,
        look_again: Callable[[], None],
        is_nested: bool,
    ) -> None:
        self._order, self._arrivals, self._expected, self._log = order, arrivals, expected, log
        self._additions, self._look_again, self._is_nested = additions, look_again, is_nested

    def advance(self) -> bool:
        """Deliver or skip the next stored event, or take a step towards it. Return whether that was possible.

        Raises:
            HeldBackInterrupt: unchanged code does not repeat the stored order.
        """
        ahead = self._order.ahead
        event = ahead[0]
        cancelled = ahead[1] if len(ahead) > 1 and ahead[1].flags & Flag.INTERRUPTED else None
        if (timer := self._expected.timer_of(event, cancelled)) is not None:
            return self._follow_timer(event, timer, cancelled)
        call = self._arrivals.calls.get(event.key)
        is_cancelled = call is not None and (call.is_cancel_requested or call.branch.is_stopped)
        if call is None or (event.flags & Flag.CANCELLED and not is_cancelled):
            return self._pass_missing(event, call)
        return self._follow_call(event, call)

    def _follow_timer(self, event: Event, timer: Timer, cancelled: Event | None) -> bool:
        """Fire the timer of a stored event. ``cancelled`` is the event of the call that it interrupted."""
        if timer.kind != SLEEP and cancelled is not None and cancelled.key not in self._arrivals.calls:
            # A timeout must not fire until this run has made the call that it cancelled in an earlier run.
            if self._arrivals.looking or self._may_still_come(cancelled):
                return False
        elif self._expected.may_pass_key_on(timer, event) and self._may_still_come(event):
            return False
        self._deliver(timer, is_as_stored=timer.key == event.key)
        return True

    def _follow_call(self, event: Event, call: Call) -> bool:
        """Deliver the outcome of a stored event's call, or let the call begin if it has none."""
        was_cancelled = bool(event.flags & Flag.CANCELLED)
        if not call.is_ready:
            if call.is_waiting and not was_cancelled:
                self._skip()
                return True
            return self._arrivals.release(only=[call], cancel=was_cancelled)
        if was_cancelled and not isinstance(call.error, asyncio.CancelledError):
            call.error = asyncio.CancelledError()
        is_as_stored = was_cancelled or not call.is_cancelled
        if not is_as_stored:
            self._require_tolerance(event, "finished before, but was cancelled in this re-run")
        self._deliver(call, is_as_stored=is_as_stored)
        return True

    def _pass_missing(self, event: Event, call: Call | None) -> bool:
        """Handle a stored event that has not occurred, although the handler code is idle.

        Either the code has not made the event's call, or it has not cancelled the call as it did in an
        earlier run.
        """
        arrivals = self._arrivals
        is_blocking = arrivals.ready or arrivals.parked or call
        if not is_blocking or any(other.listed is None for other in arrivals.looking):
            return False
        earliest = arrivals.earliest()
        is_on_the_way = event.flags & Flag.SEQUENTIAL and isinstance(earliest, Call)
        if is_on_the_way or (isinstance(earliest, Timer) and earliest.kind == SLEEP):
            return arrivals.append(earliest)
        if limiter := self._expected.harmless_timer_among(arrivals.ready.values()):
            return arrivals.append(limiter)
        if self._expected.is_left_out(event):
            self._skip()
            return True
        if call is None and not event.flags & Flag.HINT and self._expected.advance_permit(event):
            return True
        return not self._may_still_come(event) and self._give_up(event, call)

    def _give_up(self, event: Event, call: Call | None) -> bool:
        """Skip a stored event that will not occur in this run, or hold unchanged code back."""
        arrivals = self._arrivals
        if not (event.flags & Flag.HINT or self._is_nested):
            if self._pass_edit(event, call) or arrivals.append(arrivals.earliest()):
                return True
            self._require_tolerance(
                event,
                "was cancelled before, but not in this re-run"
                if call
                else "came next before, but this re-run does not ask for it",
            )
            # A deployment may have added calls before the missing event, so let those start first.
            if arrivals.release(unlisted_only=True):
                return True
            if not (arrivals.ready or arrivals.parked or call):
                return False
            if self._expected.has_busy_steps():
                self._look_again()
                return False
        self._skip()
        return True

    def _pass_edit(self, event: Event, call: Call | None) -> bool:
        """Deal with an edit that keeps a stored event from coming, so that no later event overtakes it."""
        if self._log.is_strict:
            return False
        own = self._expected.calls_instead_of(event)
        if self._order.overtaken is not None and self._pass_addition_or_removal(event, call, own):
            return True
        if any(other.is_ready and other.listed is None for other in own):
            return False
        # Code that will be held back must not store another order first.
        new = (parked.call for parked in self._arrivals.parked if not parked.is_wait or parked.call in own)
        return self._additions.extend(other for other in new if other.is_misfit())

    def _pass_addition_or_removal(self, event: Event, call: Call | None, own: list[Call]) -> bool:
        """Finish the calls that were added before an event, or skip it. ``own`` are its branch's calls."""
        is_required = not event.flags & Flag.OPTIONAL
        is_kept = is_required or event.value is not None
        before = (other for other in own if is_kept or not other.listed or other.may_stand_for(event))
        if self._additions.extend(other for other in before if other.is_movable):
            return True
        if call is not None or not own or not all(other.listed for other in own):
            unlisted = [other for other in self._arrivals.calls.values() if other.listed is None]
            if self._additions.extend(other for other in unlisted if other.is_addable):
                return True
            if call is not None or is_required or not self._may_drop(event, own, unlisted):
                return False
        self._skip()
        return True

    def _may_drop(self, event: Event, own: list[Call], unlisted: list[Call]) -> bool:
        """Return whether to skip an optional event at once, because no new step leads its branch to it.

        A reading such as ``task.now()`` would lose its value. So it is skipped only if it blocks a later
        stored event, and no branch at all has a new step.
        """
        waits = {parked.call for parked in self._arrivals.parked if parked.is_wait}
        steps = {call for call in unlisted if not (call.is_wait or call.is_waiting or call in waits)}
        if event.value is None:
            return steps.isdisjoint(own)
        return not (own or steps) and any(key in self._order.listed for key in self._arrivals.ready)

    def _require_tolerance(self, event: Event, problem: str) -> None:
        if self._log.is_strict and not event.flags & (Flag.OPTIONAL | Flag.HINT):
            self._log.hold_back(
                Rule.DETERMINISM.cited(
                    f"the handler does not behave as it did before: {event.key!r} {problem}",
                    "Use steps to read clocks, generate random numbers, query other systems and take "
                    "locks that are shared with other work. Then deploy the corrected code or replay "
                    "the run",
                )
            )

    def _may_still_come(self, event: Event) -> bool:
        if may_come := self._expected.may_still_come(event):
            self._look_again()
        return may_come

    def _deliver(self, pending: Call | Timer, *, is_as_stored: bool) -> None:
        # A hint that this attempt follows is stored again as an ordinary event, which its re-runs wait for.
        if is_as_stored and not self._order.ahead[0].flags & Flag.HINT:
            self._order.follow()
        else:
            self._order.skip()
            self._order.add(pending.event())
        self._arrivals.deliver(pending)

    def _skip(self) -> None:
        """Remove the next stored event. Its call or timer is from now on treated like a new one."""
        key = self._order.skip().key
        if (call := self._arrivals.calls.get(key)) is not None:
            call.listed = None
        if (pending := self._arrivals.ready.get(key)) is not None:
            self._arrivals.add(pending)
