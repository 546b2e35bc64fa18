"""The gate, which delivers events to handler code one at a time, in a reproducible order.

An event is the end of a ``Task`` call, or the firing of an asyncio timer. The handler has a gate, and
each try of a step has its own gate for the calls inside the step.

- An event is delivered only while the gate's code is quiescent, that is, has no callbacks pending. The code's
  behaviour then depends only on the event order, even with queues, semaphores and task groups.
- A re-run receives the stored events in their stored order, without waiting. No new call starts until then.
- Events that are not in the stored order are delivered in the order of their timestamps.
- A call with no concurrent activity is not listed in the order, so it adds no storage cost.

The journal stores the order; see ``flowfabric.task.journal.journal``.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from flowfabric.core.order import Event, Flag
from flowfabric.reruns.awaits import Join, State, ThreadWatch, thread_states
from flowfabric.reruns.calls import (
    FIRST,
    REPEATS_MAX,
    SLEEP,
    Call,
    Line,
    Moment,
    Timer,
    next_tick,
    shortened,
)
from flowfabric.reruns.expected import ExpectedEvents
from flowfabric.reruns.interrupts import Interrupt
from flowfabric.reruns.order import Order

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.reruns.activity import HandlerRun
    from flowfabric.reruns.order import Store

TURNS_MAX: Final = 1_000
"""The number of loop iterations after which code that keeps yielding to the loop is treated as idle."""
SPINNING_TURNS_MAX: Final = 8
"""The lower limit on event loop iterations that applies after ``TURNS_MAX`` has been reached once.

``TURNS_MAX`` applies again when the handler code has stopped scheduling callbacks.
"""
POLL_S: Final = 0.005

_CANCELLED_TASK: Final = Flag.CANCELLED | Flag.INTERRUPTED


class Parked(NamedTuple):
    """A new call or wait that is blocked until the ``Gate`` that orders events lets it start."""

    call: Call
    is_wait: bool
    released: Join


class Gate:
    """A gate that delivers the events of one handler run, or of one try of a step, in a reproducible order.

    Args:
        run: the handler run.
        owner: the asyncio task that runs the gate's main code, or None if a thread runs that code.
        opener: a function that opens the gate, which the first timer calls.

    Attributes:
        store: the journal, set by the first journalled call. Until then, timers fire normally.
        moves: the number of callbacks that the gate's code has scheduled.
        tasks: the asyncio tasks of the gate's branches.
        threads: the gate's threads that are not currently in a call.
        timers: the pending timers, by key.
        fired: the delivered timers, except sleeps.
        called_at: the value of ``next_tick`` when the latest step or wait was called.
        fires_timeouts: whether timeouts fire even if they did not fire in an earlier run. It is False during
            a rollback, whose re-run must not get further than the handler did.
        has_missed_timer: whether a timeout was set that the timer hook did not intercept.
    """

    # Every try of a step gets a `Gate`, but most steps never call a `Task` method and so never open theirs.
    # These class-level defaults make an unopened `Gate` cheap to create.
    store: Store | None = None
    order: Order
    moves = called_at = 0
    fires_timeouts = True
    has_missed_timer = False
    _is_closed = _is_scheduled = False
    _branches = _activity = _rested_at = _seen_moves = _turns = 0

    def __init__(
        self, run: HandlerRun, owner: asyncio.Task[Any] | None, opener: Callable[[], None] | None = None
    ) -> None:
        self.run, self._opener = run, opener
        self.tasks: set[asyncio.Task[Any]] = set() if owner is None else {owner}
        self.threads: dict[int, ThreadWatch] = {}
        self.timers: dict[str, Timer] = {}
        self._lines: dict[str, Line] = {}

    def open(self, store: Store, order: Order, *, has_history: bool, is_nested: bool) -> None:
        """Start ordering events.

        Args:
            store: the journal.
            order: the stored event order.
            has_history: whether the journal has entries, which are delivered before any new call starts.
            is_nested: whether this is the gate of a step, whose code may differ between tries.
        """
        self.store, self.order, self._opener = store, order, None
        self.fired: list[Timer] = []
        self._is_nested = is_nested
        self._is_catching_up = self._may_repeat = has_history
        self._calls: dict[str, Call] = {}
        self._looking: set[Call] = set()
        """The calls that are still looking up whether their outcome is already recorded."""
        self._parked: list[Parked] = []
        self._ready: dict[str, Call | Timer] = {}
        self._unlisted: list[tuple[Moment, int, Call | Timer]] = []
        """A heap of the finished calls and due timers that are not in the stored event order."""
        self._alone: Call | None = None
        self._last_alone: Call | None = None
        self._starting: deque[Join] = deque()
        self._dormant: list[Timer] = []
        self._expected = ExpectedEvents(self, store, self._calls)
        self._turns_max = TURNS_MAX
        self._poll: asyncio.TimerHandle | None = None
        self._context = Context()
        for timer in list(self.timers.values()):
            self._look_up(timer)

    def close(self, error: Interrupt | None = None) -> None:
        """Stop ordering events. Blocked calls continue, or raise ``error`` if it is given."""
        self._is_closed, self._opener = True, None
        if self.store is None:
            return
        if self._poll is not None:
            self._poll.cancel()
        ready, parked, self._ready, self._parked = self._ready, self._parked, {}, []
        for pending in ready.values():
            if isinstance(pending, Timer):
                self._fire(pending)
            else:
                pending.error = error or pending.error
                pending.deliver()
        for _, _, released in parked:
            if error is not None and not released.done():
                released.set_exception(error)
        for future in (*(blocked.released for blocked in parked), *self._starting):
            future.wake()

    def can_pause(self, waiting: set[Call]) -> bool:
        """Return whether no event can occur except the end of these calls, or a recorded deadline."""
        is_at_rest = self.is_ordering and not (self.is_busy or self.order.ahead or self.has_missed_timer)
        has_deadlines = all(timer.due_at is not None for timer in self.timers.values())
        return is_at_rest and has_deadlines and waiting == set(self._calls.values())

    def pause(self) -> None:
        """Stop the timers, because the handler stays in memory while its execution is suspended."""
        for handle in (self._poll, *(timer.handle for timer in self.timers.values())):
            if handle is not None:
                handle.cancel()

    def resume(self) -> None:
        """Catch up with the events that occurred since ``pause``, in the same way as a re-run."""
        self._is_catching_up = True
        self._dormant = list(self.timers.values())
        for timer in self._dormant:
            timer.is_dormant = True
        if self._dormant:
            self.wake()

    @property
    def is_closed(self) -> bool:
        """Whether the gate has stopped ordering events for good."""
        return self._is_closed

    @property
    def is_ordering(self) -> bool:
        """Whether the gate currently controls the order of events.

        Events bypass the gate before it is opened, and once the handler is ending.
        """
        return not (self.store is None or self._is_closed or self.store.is_ending)

    @property
    def is_busy(self) -> bool:
        """Whether an event is ready or about to be ready, or a thread is about to call a ``Task`` method."""
        if not self.is_ordering:
            return False
        is_holding = self._is_scheduled or self._ready or self._parked or self._starting
        if is_holding or any(call.is_cancel_requested for call in self._calls.values()):
            return True
        return bool(self.threads) and None in thread_states(self.threads.values())

    @property
    def is_replaying(self) -> bool:
        """Whether the gate's code may still be on its way to calls that an earlier run has made."""
        return not self._is_closed and (self.store is None or self._may_repeat or bool(self.order.ahead))

    @property
    def has_history_ready(self) -> bool:
        """Whether a re-run has read outcomes from the journal that the gate has not delivered yet."""
        return self._is_catching_up and bool(self._ready) and not self.order.ahead

    @property
    def has_branches(self) -> bool:
        """Whether the code that this gate controls has concurrent branches."""
        return self._branches > 0

    def line(self, path: str) -> Line:
        """Return the counters that number the calls, timers and asyncio tasks of a branch."""
        return self._lines.get(path) or self._lines.setdefault(path, Line(shortened(path)))

    def has_line(self, path: str) -> bool:
        """Return whether a branch with this path has started."""
        return path in self._lines

    # Branches

    def add_branch(self, path: str, parent_path: str) -> None:
        """Register a branch that runs concurrently with the others."""
        self._branches += 1
        self._activity += 1
        # If the parent branch has reached `REPEATS_MAX`, the new branch starts at that limit too. Otherwise a
        # polling loop that starts a new task in each iteration would never reach the limit.
        if self.line(parent_path).repeats >= REPEATS_MAX:
            self.line(path).repeats = self.line(path).readings = REPEATS_MAX

    def remove_branch(self, path: str, parent_path: str) -> None:
        """Unregister a concurrent branch that has ended."""
        self._branches -= 1
        if path != parent_path and (self.line(path).repeats or self.line(path).readings):
            self.line(parent_path).repeats += 1

    async def take_turn(self) -> None:
        """Wait until the handler code has no pending callbacks.

        Concurrent callers are released one at a time, so that branch threads start in a fixed order.
        """
        if self.is_ordering:
            self._starting.append(Join())
            self.wake()
            await self._starting[-1]

    # Calls

    def enter(self, call: Call) -> None:
        """Register a ``Task`` call that the handler code has just made."""
        ahead = self.order.ahead
        call.listed = self.order.listed.get(call.key)
        call.is_alone = call.listed is None and not (
            self._branches or (ahead and ahead[0].key in self.timers)
        )
        call.activity = self._activity
        self._calls[call.key] = call
        if call.is_journalled:
            line = self.line(call.branch.path)
            if not call.is_optional:
                self.called_at = next_tick()
                if ahead:
                    self._expected.passed_anchors.add(line.anchor)
            line.restart(None if call.is_optional else call.key)
            self._looking.add(call)
        elif self._is_catching_up:
            # Deliver this unjournalled call before other events. The code that follows the call may reach a
            # wait that ended earlier than those events.
            call.moment = FIRST
            self._looking.add(call)

    async def begin(self, call: Call, *, is_wait: bool) -> None:
        """Wait until all events of earlier runs have been delivered, so that a call may start new work.

        Raises:
            CancelledError: the call was cancelled in an earlier run, and is cancelled in this run too.
        """
        if not self.is_ordering:
            return
        if self._is_catching_up and self._is_alone(call) and not (self._ready or self._dormant):
            self._is_catching_up = False
        if self.order.ahead or self._is_catching_up or self._dormant:
            self._parked.append(parked := Parked(call, is_wait, Join()))
            self.stop_looking(call)
            try:
                await parked.released
            except asyncio.CancelledError:
                self._parked = [other for other in self._parked if other is not parked]
                raise
        if not is_wait:
            self._may_repeat &= call.is_optional
            self.stop_looking(call)

    def start_looking(self, call: Call) -> None:
        """Record that a wait has ended and that its call is reading the outcome."""
        if self.is_ordering and not call.is_ready and self._calls.get(call.key) is call:
            self._looking.add(call)

    def stop_looking(self, call: Call) -> None:
        """Record that a call will not end soon, so that other events can be delivered first."""
        self._looking.discard(call)
        if self._ready or self._parked or self.order.ahead:
            self.wake()

    async def deliver(self, call: Call) -> None:
        """Block a finished call until it is that call's turn to return to the handler.

        If the caller is cancelled meanwhile, the ``CancelledError`` becomes the call's error.
        """
        self._looking.discard(call)
        if not self.is_ordering:
            return
        if not self._needs_listing(call):
            if self.moves == self._rested_at:
                self._last_alone = call
                return
            # Defer the delivery, so that the handler's pending callbacks run first in every run.
            self._alone = call
        self._arrive(call)
        while not call.is_delivered and self.is_ordering:
            call.turn = Join()
            try:
                await call.turn
            except asyncio.CancelledError as error:
                flags = call.listed.flags if call.listed and self.is_ordering else 0
                if call.is_delivered or flags & _CANCELLED_TASK != Flag.INTERRUPTED:
                    call.error = error
                self.wake()

    def leave(self, call: Call) -> None:
        """Unregister a call that is returning to its caller."""
        self._calls.pop(call.key, None)
        self._ready.pop(call.key, None)
        self.stop_looking(call)

    def _is_alone(self, call: Call) -> bool:
        return call.is_alone and call.activity == self._activity

    def _needs_listing(self, call: Call) -> bool:
        """Return whether a call's end must be stored in the event order.

        It must be stored if a re-run could not infer when and how the call ended.
        """
        if not self._is_alone(call) or call.value is not None or call.is_cancel_requested:
            return True
        return call.is_wait and any(timer.due_at is not None for timer in self.timers.values())

    # Timers

    def add_timer(self, timer: Timer) -> bool:
        """Take control of a timer, so that it fires in the event order, and return whether that succeeded.

        If this gate is closed or the timer's branch has set too many timers, the event loop handles the timer
        as usual.
        """
        if self._opener is not None:
            self._opener()
        line = self.line(timer.branch.path)
        if self._is_closed or (line.repeats if timer.kind == SLEEP else line.timeouts) >= REPEATS_MAX:
            return False
        timer.key, timer.activity, timer.forget = line.next_key(timer.kind), self._activity, self._forget
        self.timers[timer.key] = timer
        return True

    def start_timer(self, timer: Timer) -> None:
        """Check whether a newly scheduled timer has fired or recorded its deadline in an earlier run."""
        if self.store is not None:
            self._look_up(timer)

    def ring(self, timer: Timer) -> None:
        """Handle a timer that has become due."""
        if timer.is_ready or self.timers.get(timer.key) is not timer:
            return
        if not self.is_ordering:
            self._forget(timer)
            timer.fire()
        elif timer.kind == SLEEP and not (self._branches or len(self.timers) > 1 or self.order.ahead):
            self._fire(timer)
        elif self.fires_timeouts or timer.kind == SLEEP or timer.key in self.order.listed:
            self._arrive(timer)

    def _look_up(self, timer: Timer) -> None:
        assert self.store is not None
        timer.not_before = self.store.now_ms + round(timer.delay_s * 1_000)
        if timer.key in self.order.listed:
            self.wake()
        elif timer.kind != SLEEP and (due_at := self.store.deadline(timer.key)) is not None:
            timer.due_at, timer.is_dormant = due_at, True
            self._dormant.append(timer)
            self.wake()

    def apply_deadlines(self) -> None:
        """Restore the recorded deadlines of the timers whose asyncio tasks are now waiting.

        Those tasks were also waiting when an earlier run recorded the deadlines. If the block of a timeout
        finished in an earlier run, its old deadline is never restored, so the timeout cannot fire after the
        fact.
        """
        assert self.store is not None
        for timer in self._dormant[:]:
            task = timer.task
            if task is None or self.run.state_of(task) in (State.IDLE, State.LOCK):
                assert timer.due_at is not None
                self._end_dormancy(timer)
                left_s = (timer.due_at - self.store.now_ms) / 1_000
                timer.handle.cancel()
                timer.handle = self.run.loop.call_later(left_s, self.ring, timer, context=self._context)
                if left_s <= 0:
                    self.ring(timer)

    def _forget(self, timer: Timer) -> None:
        timer.forget = None
        self._end_dormancy(timer)
        if self.timers.get(timer.key) is timer:
            del self.timers[timer.key]
            if timer.is_ready:
                self._ready.pop(timer.key, None)
            if timer.activity == self._activity:
                self.line(timer.branch.path).return_key(timer.kind, timer.key)

    def _end_dormancy(self, timer: Timer) -> None:
        if timer.is_dormant:
            timer.is_dormant = False
            self._dormant.remove(timer)

    def _fire(self, timer: Timer) -> None:
        timer.forget = None
        self._end_dormancy(timer)
        timer.handle.cancel()
        self.timers.pop(timer.key, None)
        if timer.kind == SLEEP:
            self.line(timer.branch.path).repeats += 1
        else:
            self.line(timer.branch.path).timeouts += 1
            timer.fired_at = next_tick(), len(self.order.delivered) - 1
            self.fired.append(timer)
        timer.fire()

    # Waiting for quiescence

    def wake(self) -> None:
        """Schedule the next event to be delivered once the handler code has no pending callbacks."""
        if self.store is not None and not (self._is_scheduled or self._is_closed):
            self._is_scheduled, self._seen_moves = True, self.moves
            self.run.loop.call_soon(self._check, context=self._context)

    def _check(self) -> None:
        """Deliver the next event if the handler code has scheduled no callbacks since the last check."""
        self._is_scheduled = False
        if not self.is_ordering:
            self.close()
            return
        if self.moves == self._seen_moves:
            self._turns_max = TURNS_MAX
        elif self._turns < self._turns_max:
            self._turns += 1
            self.wake()
            return
        else:
            self._turns_max = SPINNING_TURNS_MAX
        self._turns = 0
        if self.threads and None in thread_states(self.threads.values()):
            self._poll_again()
            return
        self._rested_at = self.moves
        try:
            has_moved = self._advance()
        except Interrupt as interrupt:
            self.close(interrupt)
            has_moved = False
        if has_moved:
            self.wake()
        else:
            self.run.notify()

    def _poll_again(self) -> None:
        if self._poll is not None:
            self._poll.cancel()
        self._poll = self.run.loop.call_later(POLL_S, self.wake, context=self._context)

    # Choosing the next event. Each method returns whether it made progress.

    def _advance(self) -> bool:
        if self._starting:
            self._starting.popleft().wake()
            return True
        alone, self._alone = self._alone, None
        if alone is not None and not self._needs_listing(alone) and alone.key in self._ready:
            del self._ready[alone.key]
            self._last_alone = alone
            alone.deliver()
            return True
        return self._follow_order() if self.order.ahead else self._extend_order()

    def _extend_order(self) -> bool:
        """Deliver the earliest ready event. This is called when all stored events have been delivered."""
        if self._dormant:
            self.apply_deadlines()
        earliest = self._earliest()
        if not self._is_catching_up:
            # Delay a finished wait while other calls are still looking up their outcomes, since one of those
            # calls may have ended earlier.
            must_wait = isinstance(earliest, Call) and earliest.is_wait and self._looking
            return self._release() or (not must_wait and self._deliver_unlisted(earliest))
        if self._looking:
            return False
        if earliest is not None:
            return self._release(waits_only=True) or self._deliver_unlisted(earliest)
        self._is_catching_up = not self._parked
        return self._release()

    def _follow_order(self) -> bool:
        """Deliver the next stored event."""
        ahead = self.order.ahead
        event = ahead[0]
        # A timeout that cancelled a call in an earlier run must not fire until this run has made that call.
        cancelled = ahead[1] if len(ahead) > 1 and ahead[1].flags & Flag.INTERRUPTED else None
        if (timer := self._expected.timer_of(event, cancelled)) is not None:
            if timer.kind != SLEEP and cancelled is not None and cancelled.key not in self._calls:
                if self._looking or self._may_still_come(cancelled):
                    return False
            elif self._expected.may_pass_key_on(timer, event) and self._may_still_come(event):
                return False
            if timer.key == event.key:
                self.order.follow()
            else:
                self.order.skip()
                self.order.add(timer.event())
            return self._deliver(timer)
        call = self._calls.get(event.key)
        is_cancelled = call is not None and (call.is_cancel_requested or call.branch.is_stopped)
        if call is None or (event.flags & Flag.CANCELLED and not is_cancelled):
            return self._pass_missing(event, call)
        if not call.is_ready:
            # The call is in the stored event order, but the journal has no outcome for the call.
            if call.is_waiting and not event.flags & Flag.CANCELLED:
                self._skip()
                return True
            return self._release(only=call, cancel=bool(event.flags & Flag.CANCELLED))
        if event.flags & Flag.CANCELLED and not isinstance(call.error, asyncio.CancelledError):
            call.error = asyncio.CancelledError()
        if call.is_cancelled and not event.flags & Flag.CANCELLED:
            self._require_tolerance(
                event, f"{event.key!r} finished in an earlier run, but was cancelled in this run"
            )
            self.order.skip()
            self.order.add(call.event())
        else:
            self.order.follow()
        return self._deliver(call)

    def _pass_missing(self, event: Event, call: Call | None) -> bool:
        """Handle a stored event that has not occurred, although the handler code is idle.

        Either the code has not made the event's call, or it has not cancelled the call as it did in an
        earlier run.
        """
        if not (self._ready or self._parked or call):
            # No call or timer is blocked by the missing event, so there is nothing to do yet.
            return False
        if any(other.listed is None for other in self._looking):
            return False
        earliest = self._earliest()
        is_on_the_way = event.flags & Flag.SEQUENTIAL and isinstance(earliest, Call)
        if is_on_the_way or (isinstance(earliest, Timer) and earliest.kind == SLEEP):
            return self._deliver_unlisted(earliest)
        if limiter := self._expected.harmless_timer_among(self._ready.values()):
            return self._deliver_unlisted(limiter)
        if self._expected.is_left_out(event):
            self._skip()
            return True
        if call is None and not event.flags & Flag.HINT and self._expected.advance_permit(event):
            return True
        return not self._may_still_come(event) and self._give_up(event, call)

    def _give_up(self, event: Event, call: Call | None) -> bool:
        """Skip a stored event that will not occur in this run.

        If the handler's code is unchanged, the event should have occurred, so the execution is held back
        instead.
        """
        if not (event.flags & Flag.HINT or self._is_nested):
            if self._deliver_unlisted(self._earliest()):
                return True
            problem = (
                "was cancelled in an earlier run, but not in this run"
                if call
                else "came next in an earlier run, but this run does not ask for it"
            )
            self._require_tolerance(event, f"{event.key!r} {problem}")
            # A deployment may have added calls before the missing event, so let those start first.
            if self._release(unlisted_only=True):
                return True
            if not (self._ready or self._parked or call):
                return False
            if self.run.has_busy_steps(members=False):
                self._poll_again()
                return False
        self._skip()
        return True

    def _require_tolerance(self, event: Event, problem: str) -> None:
        assert self.store is not None
        if self.store.is_strict and not event.flags & (Flag.OPTIONAL | Flag.HINT):
            self.store.hold_back(
                f"the handler does not behave as it did before: {problem}. Use steps to read clocks, "
                "generate random numbers, query other systems and take locks that are shared with other "
                "work. Then deploy the corrected code or replay the execution"
            )

    def _may_still_come(self, event: Event) -> bool:
        if may_come := self._expected.may_still_come(event):
            self._poll_again()
        return may_come

    def _skip(self) -> None:
        key = self.order.skip().key
        if (call := self._calls.get(key)) is not None:
            call.listed = None
        if (pending := self._ready.get(key)) is not None:
            self._arrive(pending)

    def _release(
        self,
        *,
        only: Call | None = None,
        waits_only: bool = False,
        unlisted_only: bool = False,
        cancel: bool = False,
    ) -> bool:
        """Let the calls that are blocked in ``begin`` start, or end them with ``CancelledError``."""
        parked, self._parked = self._parked, []
        for blocked in parked:
            call = blocked.call
            if (
                only not in (None, call)
                or (waits_only and not blocked.is_wait)
                or (unlisted_only and call.listed)
            ):
                self._parked.append(blocked)
            elif cancel:
                blocked.released.cancel()
            else:
                self._looking.add(call)
                blocked.released.wake()
        return len(self._parked) < len(parked)

    # Delivering events

    def _arrive(self, pending: Call | Timer) -> None:
        pending.is_ready = True
        self._ready[pending.key] = pending
        if pending.key not in self.order.listed:
            heapq.heappush(self._unlisted, (pending.moment, next_tick(), pending))
        self.wake()

    def _earliest(self) -> Call | Timer | None:
        while self._unlisted:
            pending = self._unlisted[0][2]
            if self._ready.get(pending.key) is pending:
                return pending
            heapq.heappop(self._unlisted)
        return None

    def _deliver_unlisted(self, pending: Call | Timer | None) -> bool:
        if pending is None:
            return False
        if (last := self._last_alone) is not None:
            flags = Flag.SEQUENTIAL | (Flag.OPTIONAL if last.is_optional else 0)
            self.order.add(Event(last.key, int(flags)))
        if isinstance(pending, Timer):
            self.order.add(pending.event())
            return self._deliver(pending)
        if pending.is_wait and pending.branch.is_stopped:
            # A branch that has lost a race must not consume the signal. The signal is left for the next wait.
            pending.error = asyncio.CancelledError()
        if pending.is_cancelled and pending.on_cancel is not None:
            pending.on_cancel()
        self.order.add(pending.event())
        return self._deliver(pending)

    def _deliver(self, pending: Call | Timer) -> bool:
        self._ready.pop(pending.key, None)
        self._activity += 1
        self._last_alone = None
        if isinstance(pending, Timer):
            self._fire(pending)
        else:
            pending.deliver()
        return True
