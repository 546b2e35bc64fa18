"""The gate, which delivers events to handler code one at a time, in a reproducible order.

An event is the end of a ``Task`` call, or the firing of an asyncio timer. The handler has a gate, and
each try of a step has its own gate for the calls inside the step.

- An event is delivered only while the gate's code is quiescent (``quiescence``). The code's behaviour then
  depends only on the event order, even with queues, semaphores and task groups.
- A re-run receives the stored events in their stored order, without waiting (``following``). No new call
  begins until then.
- A call that a deployment has added returns before any other event (``additions``).
- Other events are delivered in the order of their timestamps (``extending``).
- A call with no concurrent activity is not listed in the order, so it adds no storage cost.

The journal stores the order; see ``flowfabric.task.journal.gate_log``.

A deployment can still reorder an old run's branches by adding a second note or progress report between two
steps. An ``asyncio.timeout`` that it adds around another gets the inner one's recorded deadline.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from flowfabric.core.journal.order import Flag, key_digest
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.calls import FIRST, REPEATS_MAX, SLEEP, Call, Timer, next_tick
from flowfabric.reruns.interrupts import Interrupt
from flowfabric.reruns.ordering.additions import Additions
from flowfabric.reruns.ordering.arrivals import Arrivals
from flowfabric.reruns.ordering.code import GatedCode
from flowfabric.reruns.ordering.expected import ExpectedEvents
from flowfabric.reruns.ordering.extending import Extender
from flowfabric.reruns.ordering.following import Follower
from flowfabric.reruns.ordering.order import Order, OrderLog
from flowfabric.reruns.ordering.quiescence import Quiescence
from flowfabric.reruns.ordering.restorations import Restorations
from flowfabric.reruns.ordering.timers import Timers
lazy from flowfabric.reruns.activity import HandlerRun

_CANCELLED_TASK: Final = Flag.CANCELLED | Flag.INTERRUPTED


class Gate:
    """The gate of one handler run, or of one try of a step. Most are never opened, so they are cheap to make.

    Args:
        run: the handler run.
        owner: the asyncio task that runs the gate's main code, or None if a thread runs that code.
        opener: a function that opens the gate, which the first timer calls.

    Attributes:
        code: the tasks, threads and branches whose events the gate orders.
        timers: that code's timers.
        log: the stored form of the order, once the gate is open. Until then, timers fire normally.
        order: the event order, once the gate is open.
        called_at: the value of ``next_tick`` when the latest step or wait was called.
        is_closed: whether the gate has stopped ordering events for good.
    """

    log: OrderLog | None = None
    order: Order
    called_at = 0
    is_closed = False

    def __init__(
        self, run: HandlerRun, owner: asyncio.Task[Any] | None, opener: Callable[[], None] | None = None
    ) -> None:
        self.code = GatedCode(run, owner)
        self.timers = Timers(self.code)
        self._opener = opener

    def open(
        self,
        log: OrderLog,
        order: Order,
        *,
        has_history: bool,
        is_nested: bool,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Start ordering events.

        Args:
            log: the stored form of the order.
            order: the stored event order.
            clock: the seconds by which the wait for a missing event is measured.
            has_history: whether the journal has entries, which are delivered before any new call begins.
            is_nested: whether this is the gate of a step, whose code may differ between tries.
        """
        self._may_repeat = has_history
        self._deferred: Call | None = None
        """A call that needs no event, and waits only for the code's pending callbacks."""
        self._starting: deque[Join] = deque()
        self._arrivals = arrivals = Arrivals(order, self.code, self.timers)
        self._quiescence = Quiescence(self.code, self._check)
        self._expected = ExpectedEvents(
            order, self.code, self.timers.pending, arrivals.calls, log, clock=clock
        )
        look_again = self._quiescence.schedule_later
        self._additions = Additions(arrivals, self.code.run, look_again)
        self._restorations = Restorations(order, arrivals, self.timers.pending) if order.deleted else None
        self._follower = Follower(
            order,
            arrivals,
            self._expected,
            log,
            additions=self._additions,
            look_again=look_again,
            is_nested=is_nested,
        )
        self._extender = Extender(arrivals, has_history=has_history)
        self.order, self.log, self._opener = order, log, None
        for timer in list(self.timers.pending.values()):
            self.start_timer(timer)

    def close(self, error: Interrupt | None = None) -> None:
        """Stop ordering events. Blocked calls continue, or raise ``error`` if it is given."""
        self.is_closed, self._opener = True, None
        if self.log is not None:
            self._quiescence.close()
            self._arrivals.release_all(error)
            for starting in self._starting:
                starting.wake()

    @property
    def is_ordering(self) -> bool:
        """Whether the gate controls the order of events: it is open, and the handler is not ending."""
        return not (self.log is None or self.is_closed or self.log.is_ending)

    @property
    def is_busy(self) -> bool:
        """Whether the gate ``is_moving``, or a cancelled call is about to end."""
        return self.is_moving or (
            self.is_ordering and any(call.is_cancel_requested for call in self._arrivals.calls.values())
        )

    @property
    def is_moving(self) -> bool:
        """Whether an event is ready or about to be ready, or a thread is about to call a ``Task`` method."""
        if not self.is_ordering:
            return False
        arrivals = self._arrivals
        if self._quiescence.is_scheduled or arrivals.ready or arrivals.parked or self._starting:
            return True
        return self.code.has_running_thread

    @property
    def open_calls(self) -> list[Call]:
        """The calls that the gate's code has made, and that have not returned."""
        return [] if self.log is None else list(self._arrivals.calls.values())

    @property
    def is_replaying(self) -> bool:
        """Whether the gate's code may still be on its way to calls that an earlier run has made."""
        return not self.is_closed and (self.log is None or self._may_repeat or bool(self.order.ahead))

    @property
    def has_history_ready(self) -> bool:
        """Whether a re-run has read outcomes from the journal that the gate has not delivered yet."""
        return self._extender.is_catching_up and bool(self._arrivals.ready) and not self.order.ahead

    # Calls, in the order of their life cycle

    def enter(self, call: Call) -> None:
        """Register a ``Task`` call that the handler code has just made."""
        ahead, code = self.order.ahead, self.code
        call.listed = self.order.listed.get(call.key)
        call.is_alone = call.listed is None and not (
            code.branches or (ahead and ahead[0].key in self.timers.pending)
        )
        call.activity = code.activity
        self._arrivals.calls[call.key] = call
        if self._restorations is not None:
            self._restorations.enter(call)
        if call.is_addable and self.order.overtaken is not None:
            place = key_digest(f"{code.line(call.branch.path).anchor} {call.name}")
            if place not in self.order.overtaken:
                self._arrivals.addable[call] = place
                if not call.is_alone and self._is_added(call, place):
                    self._additions.extend([call])
        if call.is_journalled:
            line = code.line(call.branch.path)
            if not call.is_optional:
                self.called_at = next_tick()
                if ahead:
                    self._expected.passed_anchors.add(line.anchor)
            elif not code.run.has_old_order:
                line.called_at = next_tick()
            line.restart(None if call.is_optional else call.key)
            self._arrivals.looking.add(call)
        elif self._extender.is_catching_up:
            # Deliver this unjournalled call before other events. The code that follows the call may reach a
            # wait that ended earlier than those events.
            call.moment = FIRST
            self._arrivals.looking.add(call)

    async def begin(self, call: Call, *, is_wait: bool) -> None:
        """Wait until all events of earlier runs have been delivered, so that a call may start new work.

        Raises:
            CancelledError: the call was cancelled in an earlier run, and is cancelled in this run too.
        """
        if not self.is_ordering:
            return
        arrivals, extender = self._arrivals, self._extender
        if extender.is_catching_up and self._is_alone(call) and not (arrivals.ready or self.timers.dormant):
            extender.is_catching_up = False
        if self.order.ahead or extender.is_catching_up or self.timers.dormant:
            parked = arrivals.park(call, is_wait=is_wait)
            self.wake()
            try:
                await parked.released
            except asyncio.CancelledError:
                arrivals.parked = [other for other in arrivals.parked if other is not parked]
                raise
        if not is_wait:
            self._may_repeat &= call.is_optional
            self.stop_looking(call)

    def start_looking(self, call: Call) -> None:
        """Record that a wait has ended and that its call is reading the outcome."""
        if self.is_ordering and not call.is_ready and self._arrivals.calls.get(call.key) is call:
            self._arrivals.looking.add(call)

    def stop_looking(self, call: Call) -> None:
        """Record that a call will not end soon, so that other events can be delivered first."""
        self._arrivals.looking.discard(call)
        if self._arrivals.ready or self._arrivals.parked or self.order.ahead:
            self.wake()

    async def deliver(self, call: Call) -> None:
        """Block a finished call until its event is the next in the order.

        If the caller is cancelled meanwhile, the ``CancelledError`` becomes the call's error, unless the call
        returned in an earlier run.
        """
        self._arrivals.looking.discard(call)
        if not self.is_ordering:
            return
        if not self._needs_listing(call):
            self._arrivals.has_news |= call.is_wait and not self.order.ahead
            if self.code.moves == self._quiescence.rested_at:
                self._arrivals.last_alone = call
                return
            self._deferred = call  # The handler's pending callbacks run first, in every run.
        self._arrivals.add(call)
        self.wake()
        while not call.is_delivered and self.is_ordering:
            call.delivery = Join()
            try:
                await call.delivery
            except asyncio.CancelledError as error:
                flags = call.listed.flags if call.listed and self.is_ordering else 0
                is_cancelled = call.is_delivered or flags & _CANCELLED_TASK != Flag.INTERRUPTED
                if is_cancelled and not call.has_returned_before():
                    call.error = error
                self.wake()

    def leave(self, call: Call) -> None:
        """Unregister a call that is returning to its caller."""
        self._arrivals.calls.pop(call.key, None)
        self._arrivals.ready.pop(call.key, None)
        if call.is_addable:
            self._arrivals.addable.pop(call, None)
        if self._restorations is not None:
            self._restorations.leave(call)
        if call.ended is not None:
            call.ended.wake()
        self.stop_looking(call)

    def _is_added(self, call: Call, place: int) -> bool:
        """Return whether a call that was never overtaken may be an added one, and so must go first."""
        assert self.log is not None
        order = self.order
        if self.log.is_strict and (order.ahead or order.saved):
            return False
        if order.ahead:
            is_past = call.is_movable and not order.ahead[0].flags & Flag.HINT
            return is_past and self._additions.count(place) <= REPEATS_MAX
        # The call may also be simply the next one, so it must cost little to put it first.
        is_past = self._extender.is_catching_up and not self._arrivals.has_news
        return is_past and call.is_report and self._additions.count(place) == 1

    def _is_alone(self, call: Call) -> bool:
        return call.is_alone and call.activity == self.code.activity

    def _needs_listing(self, call: Call) -> bool:
        """Return whether a call's end must be stored, because a re-run could not infer its time or form."""
        if not self._is_alone(call) or call.value is not None or call.is_cancel_requested:
            return True
        return call.is_wait and any(timer.due_at is not None for timer in self.timers.pending.values())

    # Timers

    def add_timer(self, timer: Timer) -> bool:
        """Take control of a timer, and return whether that succeeded. Otherwise the event loop fires it."""
        if self._opener is not None:
            self._opener()
        if self.is_closed or not self.timers.add(timer):
            return False
        timer.forget = self._forget
        return True

    def start_timer(self, timer: Timer) -> None:
        """Check whether a newly scheduled timer has fired or recorded its deadline in an earlier run."""
        if self.log is None:
            return
        timer.not_before = self.log.now_ms + round(timer.delay_s * 1_000)
        if timer.key in self.order.listed:
            self.wake()
        elif timer.kind != SLEEP and (due_at := self.log.deadline(timer.key)) is not None:
            self.timers.add_deadline(timer, due_at)
            self.wake()

    def ring(self, timer: Timer) -> None:
        """Handle a timer that has become due."""
        timers = self.timers
        if timer.is_ready or timers.pending.get(timer.key) is not timer:
            return
        if not self.is_ordering:
            timers.forget(timer)
            timer.fire()
        elif timer.kind == SLEEP and not (self.code.branches or len(timers.pending) > 1 or self.order.ahead):
            timers.fire(timer, len(self.order.delivered) - 1)
        elif timers.fires_timeouts or timer.kind == SLEEP or timer.key in self.order.listed:
            self._arrivals.add(timer)
            self.wake()

    def apply_deadlines(self) -> None:
        """Restore the recorded deadlines of waiting tasks' timers; see ``Timers.apply_deadlines``."""
        assert self.log is not None
        self.timers.apply_deadlines(self.log.now_ms, self.ring)

    def _forget(self, timer: Timer) -> None:
        if self.timers.forget(timer) and timer.is_ready:
            self._arrivals.ready.pop(timer.key, None)

    # Staying in memory during a suspension

    def can_pause(self, waiting: set[Call]) -> bool:
        """Return whether no event can occur except the end of these calls, or a recorded deadline."""
        is_at_rest = self.is_ordering and not (self.is_busy or self.order.ahead or self.timers.has_missed_one)
        has_deadlines = all(timer.due_at is not None for timer in self.timers.pending.values())
        return is_at_rest and has_deadlines and waiting == set(self._arrivals.calls.values())

    def pause(self) -> None:
        """Stop the timers, because the handler stays in memory while its execution is suspended."""
        self._quiescence.pause()
        self.timers.pause()

    def resume(self) -> None:
        """Catch up with the events that occurred since ``pause``, in the same way as a re-run."""
        self._extender.is_catching_up = True
        self.timers.resume()
        if self.timers.dormant:
            self.wake()

    # Delivering

    async def until_quiescent(self) -> None:
        """Wait until the code is quiescent. Callers continue one by one, so that threads start in order."""
        if self.is_ordering:
            self._starting.append(Join())
            self.wake()
            await self._starting[-1]

    def wake(self) -> None:
        """Have the next event delivered once the code is quiescent."""
        if self.log is not None and not self.is_closed:
            self._quiescence.schedule()

    def _check(self) -> None:
        if not self.is_ordering:
            self._quiescence.is_scheduled = False
            self.close()
        elif self._quiescence.is_reached():
            try:
                has_moved = self._advance()
            except Interrupt as interrupt:
                self.close(interrupt)
                has_moved = False
            if has_moved:
                self.wake()
            else:
                self.code.run.notify()

    def _advance(self) -> bool:
        """Let one thread start, one call return or one timer fire. Return whether that was possible."""
        if self._starting:
            self._starting.popleft().wake()
            return True
        arrivals, call, self._deferred = self._arrivals, self._deferred, None
        if call is not None and not self._needs_listing(call) and call.key in arrivals.ready:
            del arrivals.ready[call.key]
            arrivals.last_alone = call
            call.deliver()
            return True
        if self._additions.pending:
            return self._additions.advance()
        if self._restorations is not None and (has_moved := self._restorations.advance()) is not None:
            return has_moved
        if self.order.ahead:
            return self._follower.advance()
        if self.timers.dormant:
            self.apply_deadlines()
        return self._extender.advance()
