"""The next stored event of a re-run, when the code has not asked for it: whether to wait for it, and how."""

from __future__ import annotations

import itertools
import re
import time
from typing import TYPE_CHECKING, Final

from flowfabric.core.order import Event, Flag
from flowfabric.handlers.awaits import State, thread_states
from flowfabric.handlers.calls import OWN_KINDS, READINGS, SLEEP, Call, Timer, anchor_and_kind
from flowfabric.handlers.permits import advance_permit

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Iterable, Mapping
    from typing import Any, Protocol

    from flowfabric.handlers.activity import HandlerRun
    from flowfabric.handlers.awaits import ThreadWatch
    from flowfabric.handlers.order import Order, Store

    class GatedCode(Protocol):
        """The code behind a gate; see ``Gate``."""

        run: HandlerRun
        order: Order
        tasks: set[asyncio.Task[Any]]
        threads: dict[int, ThreadWatch]
        timers: dict[str, Timer]


OUTSIDE_S: Final = 30.0
"""How long I/O and sleeps outside steps may keep the code from making the call that is next in the order."""
LOCK_S: Final = 2.0
"""The same for a lock, which another handler may hold, where a missing call would be passed over."""

_DIGEST: Final = re.compile(r"[0-9a-f]{64}")
"""A name that was too long. It does not show its branch."""


class ExpectedEvents:
    """Matches stored events with the code behind one gate.

    Args:
        code: that code.
        store: the journal.
        calls: its pending calls, by key.

    Attributes:
        passed_anchors: the anchors that their lines have left, after which nothing more is named.
    """

    def __init__(self, code: GatedCode, store: Store, calls: Mapping[str, Call]) -> None:
        self.passed_anchors: set[str] = set()
        self._code, self._run, self._store, self._calls = code, code.run, store, calls
        self._not_awaited: set[object] = set()
        self._missing: tuple[Event, float] | None = None

    def timer_of(self, event: Event, cancelled: Event | None) -> Timer | None:
        """The pending timer that an event stands for. Added steps and timeouts shift the keys.

        Args:
            event: the next stored one.
            cancelled: the one after it, if that is of a call whose task was cancelled.
        """
        timer, parts = self._code.timers.get(event.key), anchor_and_kind(event.key)
        call = None if cancelled is None else self._calls.get(cancelled.key)
        if call is None or parts is None or self._store.is_strict or (timer and timer.has_duration_of(event)):
            return timer
        around = [
            one
            for one in self._code.timers.values()
            if one.kind == parts[1] != SLEEP and one.has_duration_of(event)
            if one.key not in self._code.order.listed and call.branch.path.startswith(one.branch.path)
        ]
        return around[-1] if around else timer

    def may_pass_key_on(self, timer: Timer, event: Event) -> bool:
        """Whether a timer with the key of an event may end without effect, and leave the key to the next."""
        if timer.is_ready and timer.kind not in OWN_KINDS:  # a rate limiter's task waits for this very timer
            return False
        is_outside = timer.task is not None and self._run.state_of(timer.task) is State.WORK
        return is_outside and not timer.has_duration_of(event)

    def is_left_out(self, event: Event) -> bool:
        """Whether a timer or a report is not worth waiting for. One that has cancelled a call always is."""
        ahead, parts = self._code.order.ahead, anchor_and_kind(event.key)
        if parts is None or (len(ahead) > 1 and ahead[1].flags & Flag.INTERRUPTED):
            return False
        is_of_library = event.value is not None and parts[1] not in (*OWN_KINDS, *READINGS)
        return is_of_library or parts[0] in self.passed_anchors

    def harmless_timer_among(self, ready: Iterable[Call | Timer]) -> Timer | None:
        """A library's timer that is due and has cancelled no call, such as that of a rate limiter."""
        for one in ready:
            if isinstance(one, Timer) and one.kind not in OWN_KINDS:
                pairs = itertools.pairwise(
                    self._code.order.ahead if one.key in self._code.order.listed else ()
                )
                if not any(own.key == one.key and after.flags & Flag.INTERRUPTED for own, after in pairs):
                    return one
        return None

    def advance_permit(self, event: Event) -> bool:
        """Let the branch of an event pass a semaphore. Returns whether it was waiting at one."""
        waiting = (task for task in self._tasks_of(event) if self._run.state_of(task) is State.LOCK)
        return any(map(advance_permit, waiting))

    def _tasks_of(self, event: Event) -> list[asyncio.Task[Any]]:
        """The tasks of an event's branch, or else of the nearest ancestor that is running."""
        paths = {task: self._run.path_of(task) for task in self._code.tasks}
        own = [task for task, path in paths.items() if event.key.startswith(path)]
        longest = max((len(paths[task]) for task in own), default=0)
        return [task for task in own if len(paths[task]) == longest]

    def _was_removed(self, event: Event) -> bool:
        """Whether other code has gone on to another call in the branch of a stored call."""
        if (
            self._store.is_strict
            or self._code.threads
            or event.key in self._calls
            or _DIGEST.match(event.key)
        ):
            return False
        tasks = self._tasks_of(event)
        return bool(tasks) and {call.task for call in self._calls.values()}.issuperset(tasks)

    def may_still_come(self, event: Event) -> bool:
        """Whether code awaits something outside steps, and is given more time to reach an event."""
        if anchor_and_kind(event.key) is None and self._was_removed(event):
            return False
        code, run = self._code, self._run
        limits = {State.WORK: OUTSIDE_S}
        if not event.flags & Flag.HINT:
            is_needed = self._store.is_strict and not event.flags & Flag.OPTIONAL
            limits |= {State.SLEEP: OUTSIDE_S, State.LOCK: OUTSIDE_S if is_needed else LOCK_S}
        if self._missing is None or self._missing[0] is not event:
            self._missing = event, time.monotonic()
        waited_s = time.monotonic() - self._missing[1]
        in_calls = {call.task for call in self._calls.values()}
        if run.caller is not run.task:  # it only waits for the thread of a plain handler
            in_calls.add(run.task)
        states: dict[object, State | None] = {
            task: run.state_of(task) for task in code.tasks - in_calls - self._not_awaited
        }
        for ident in code.threads.keys() - self._not_awaited:
            [states[ident]] = thread_states([code.threads[ident]])
        outside = {one: limits.get(state or State.WORK, 0) for one, state in states.items()}
        if any(waited_s < limit_s for limit_s in outside.values()):
            return True
        self._not_awaited.update(one for one, limit_s in outside.items() if limit_s)
        return False
