"""Deciding how long a re-run waits for a stored event that the handler has not reached yet."""

import asyncio
import itertools
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from flowfabric.core.journal.order import Event, Flag
from flowfabric.core.journal.roles import is_digest
from flowfabric.reruns.awaits import State, thread_states
from flowfabric.reruns.calls import OWN_KINDS, READINGS, SLEEP, Call, Timer, anchor_and_kind
from flowfabric.reruns.ordering.permits import advance_permit
lazy from flowfabric.reruns.ordering.code import GatedCode
lazy from flowfabric.reruns.ordering.order import Order, OrderLog

OUTSIDE_S: Final = 30.0
"""How long a re-run waits for the next stored call while code outside steps is sleeping or doing I/O."""
LOCK_S: Final = 2.0
"""How long a re-run waits for a skippable stored call while the code is blocked on a lock.

The limit is short because another handler may hold the lock.
"""


class ExpectedEvents:
    """A helper that matches the events stored by earlier runs to the calls and timers of this run.

    Args:
        order: the event order.
        code: the handler code whose events are ordered.
        timers: the code's pending timers, by key.
        calls: the code's pending calls, by key.
        log: the stored form of the order.
        clock: the seconds by which the wait for a missing event is measured.

    Attributes:
        passed_anchors: the keys of the steps and waits that their branches have already moved past. No new
            timer or unjournalled call can get a key that is based on these keys.
    """

    def __init__(
        self,
        order: Order,
        code: GatedCode,
        timers: Mapping[str, Timer],
        calls: Mapping[str, Call],
        log: OrderLog,
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._clock = clock
        self.passed_anchors: set[str] = set()
        self._order, self._code, self._run = order, code, code.run
        self._timers, self._calls, self._log = timers, calls, log
        self._not_awaited: set[object] = set()
        self._missing: tuple[Event, float] | None = None

    def timer_of(self, event: Event, cancelled: Event | None) -> Timer | None:
        """Return the pending timer for a stored event, even if added steps or timeouts have shifted its key.

        Args:
            event: the next stored event.
            cancelled: the stored event that follows ``event``, if that event belongs to a call whose asyncio
                task was cancelled. Otherwise None.
        """
        same_key = self._timers.get(event.key)
        if self._log.is_strict or (same_key is not None and same_key.has_duration_of(event)):
            return same_key

        # The key may have shifted. Only a timeout can be found without it, by the call that it cancelled.
        call = None if cancelled is None else self._calls.get(cancelled.key)
        parts = anchor_and_kind(event.key)
        if call is None or parts is None:
            return same_key
        _, kind = parts
        if kind == SLEEP:
            return same_key
        for timer in reversed([*self._timers.values()]):  # Of several that fit, take the latest.
            is_alike = timer.kind == kind and timer.has_duration_of(event)
            encloses_call = call.branch.path.startswith(timer.branch.path)
            has_own_event = timer.key in self._order.listed
            if is_alike and encloses_call and not has_own_event:
                return timer
        return same_key

    def may_pass_key_on(self, timer: Timer, event: Event) -> bool:
        """Return whether a stored event may belong to a later timer instead of ``timer``.

        If ``timer`` is cancelled before it fires, the next timer reuses its key.
        """
        # A library's timer that is already due will not be cancelled, because the task that set the timer is
        # waiting for it to fire. Rate limiters use timers in this way.
        if timer.is_ready and timer.kind not in OWN_KINDS:
            return False
        is_outside = timer.task is not None and self._run.state_of(timer.task) is State.WORK
        return is_outside and not timer.has_duration_of(event)

    def is_left_out(self, event: Event) -> bool:
        """Return whether to skip the stored event of a timer or an unjournalled call, such as ``progress``.

        A timer that cancelled a call is never skipped.
        """
        ahead, parts = self._order.ahead, anchor_and_kind(event.key)
        if parts is None or (len(ahead) > 1 and ahead[1].flags & Flag.INTERRUPTED):
            return False
        is_library_timer = event.value is not None and parts[1] not in (*OWN_KINDS, *READINGS)
        return is_library_timer or parts[0] in self.passed_anchors

    def harmless_timer_among(self, ready: Iterable[Call | Timer]) -> Timer | None:
        """Return a due timer that belongs to a library and did not cancel any call in earlier runs.

        A rate limiter's timer is an example. Return None if there is no such timer.
        """
        for pending in ready:
            if isinstance(pending, Timer) and pending.kind not in OWN_KINDS:
                pairs = itertools.pairwise(self._order.ahead if pending.key in self._order.listed else ())
                if not any(
                    event.key == pending.key and following.flags & Flag.INTERRUPTED
                    for event, following in pairs
                ):
                    return pending
        return None

    def advance_permit(self, event: Event) -> bool:
        """Lend an extra semaphore permit to the branch that must produce a stored event.

        Return False if that branch is not waiting for a semaphore.
        """
        waiting = (task for task in self._tasks_of(event) if self._run.state_of(task) is State.LOCK)
        return any(map(advance_permit, waiting))

    def _tasks_of(self, event: Event) -> list[asyncio.Task[Any]]:
        """Return the asyncio tasks of the branch that an event belongs to.

        If that branch is not running, return the tasks of its nearest running ancestor.
        """
        paths = {task: self._run.path_of(task) for task in self._code.tasks}
        matching = [task for task, path in paths.items() if event.key.startswith(path)]
        longest = max((len(paths[task]) for task in matching), default=0)
        return [task for task in matching if len(paths[task]) == longest]

    def calls_instead_of(self, event: Event) -> list[Call]:
        """Return the calls that a stored event's branch is making, or else its nearest running ancestor."""
        tasks = set(self._tasks_of(event))
        return [call for call in self._calls.values() if call.task in tasks]

    def _was_removed(self, event: Event) -> bool:
        """Return whether a code change has removed a stored call.

        This is assumed if the call's branch is already making a different call.
        """
        if (
            self._log.is_strict
            or self._code.threads
            or event.key in self._calls
            or is_digest(event.key.partition("[")[0])
        ):
            return False
        tasks = self._tasks_of(event)
        return bool(tasks) and {call.task for call in self._calls.values()}.issuperset(tasks)

    def has_busy_steps(self) -> bool:
        """Return whether a step is running, whose end may lead the code to a stored event."""
        return self._run.has_busy_steps(members=False)

    def may_still_come(self, event: Event) -> bool:
        """Return whether a stored event may still occur, because handler code outside steps is still busy."""
        if anchor_and_kind(event.key) is None and self._was_removed(event):
            return False
        code, run = self._code, self._run
        limits = {State.WORK: OUTSIDE_S}
        if not event.flags & Flag.HINT:
            is_needed = self._log.is_strict and not event.flags & Flag.OPTIONAL
            limits |= {State.SLEEP: OUTSIDE_S, State.LOCK: OUTSIDE_S if is_needed else LOCK_S}
        if self._missing is None or self._missing[0] is not event:
            self._missing = event, self._clock()
        waited_s = self._clock() - self._missing[1]
        in_calls = {call.task for call in self._calls.values()}
        if run.caller is not run.task:
            # The handler is sync, so the run's asyncio task only waits for the handler's thread.
            in_calls.add(run.task)
        states: dict[object, State | None] = {
            task: run.state_of(task) for task in code.tasks - in_calls - self._not_awaited
        }
        for ident in code.threads.keys() - self._not_awaited:
            [states[ident]] = thread_states([code.threads[ident]])
        outside = {caller: limits.get(state or State.WORK, 0) for caller, state in states.items()}
        if any(waited_s < limit_s for limit_s in outside.values()):
            return True
        self._not_awaited.update(caller for caller, limit_s in outside.items() if limit_s)
        return False
