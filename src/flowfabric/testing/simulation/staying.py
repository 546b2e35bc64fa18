"""Virtual time for handlers that wait on their worker, as they do while a branch is at a queue or an event.

The store's indexes have neither the ends of their waits nor their asyncio timeouts, so both are read from the
running handlers. Only the timeout of a blocked task is virtual; one around real work takes real time.
"""

import math
from collections.abc import Iterator
from typing import Final

from flowfabric.reruns.awaits import State
from flowfabric.reruns.calls import SLEEP, Timer
lazy from flowfabric.reruns.ordering.gate import Gate
lazy from flowfabric.task.journal.waits import Wait
lazy from flowfabric.task.runtime import Runtime
lazy from flowfabric.testing.simulation.crashes import SimulatedWorker

# ruff: noqa: SLF001 - a simulation moves the deadlines of the handlers' timers

BLOCKED: Final = (State.IDLE, State.LOCK)


class StayingHandlers:
    """The handlers of one worker that have a pending wait."""

    def __init__(self, worker: SimulatedWorker) -> None:
        self._worker = worker
        self._due_at: dict[Timer, int] = {}
        """The virtual deadline of each timeout that was pending when the clock last moved."""

    def instants(self, now_ms: int) -> Iterator[int]:
        """Yield the times at which a wait or a timeout ends by itself."""
        for _, waits in self._waiting():
            for wait in waits:
                yield from filter(
                    None, (wait.wake_at, wait.retry_at, wait.signals and wait.signals.timeout_at)
                )
        yield from (due_at for due_at, _, _ in self._timeouts(now_ms))

    def pass_time(self, now_ms: int, until_ms: int) -> None:
        """Bring the timeouts closer, so that a deadline that is recorded later includes this jump."""
        self._due_at = {timer: due_at for due_at, _, timer in self._timeouts(now_ms)}
        for timer in self._due_at:
            timer._when -= (until_ms - now_ms) / 1_000

    def fire_next(self, now_ms: int) -> bool:
        """Fire the earliest timeout that the clock has reached, and return whether there was one."""
        for due_at, gate, timer in sorted(self._timeouts(now_ms), key=lambda timeout: timeout[0]):
            if due_at <= now_ms and self._due_at.pop(timer, None) is not None:
                gate.ring(timer)
                return True
        return False

    def is_at_work(self) -> bool:
        """Return whether a timeout has woken code that is still running, while its slot is lent.

        A handler that waits for other executions may be busy for as long as they need the clock to move.
        """
        return self._has_left_its_waits() or any(
            runtime.run.state_of(task) not in BLOCKED
            for runtime, waits in self._waiting()
            if not (runtime.run.awaiting_others or any(w.execution_id or w.group is not None for w in waits))
            for task in runtime.run.tasks()
        )

    def _has_left_its_waits(self) -> bool:
        """Return whether a handler runs on after its last wait. It takes its slot back at its next call."""
        for run in self._worker.runs():
            runtime: Runtime | None = run.run_calls and run.run_calls._runtime
            if runtime and run.has_lent and not (run.awaiting_others or runtime.waits.pending()):
                is_plain = isinstance(run.caller, int)
                if is_plain or any(run.state_of(task) not in BLOCKED for task in run.tasks()):
                    return True
        return False

    def _timeouts(self, now_ms: int) -> Iterator[tuple[int, Gate, Timer]]:
        """Yield the timeouts of blocked tasks with their deadlines. A new one was set at the present time."""
        for runtime, _ in self._waiting():
            for gate in runtime.journal.logs:
                for timer in gate.timers.pending.values() if gate.is_ordering else ():
                    is_blocked = timer.task is None or runtime.run.state_of(timer.task) in BLOCKED
                    if timer.kind != SLEEP and is_blocked and math.isfinite(timer.delay_s):
                        due_at = timer.due_at or self._due_at.get(timer)
                        yield due_at or now_ms + round(timer.delay_s * 1_000), gate, timer

    def _waiting(self) -> Iterator[tuple[Runtime, list[Wait]]]:
        for run in self._worker.runs():
            runtime: Runtime | None = run.run_calls and run.run_calls._runtime
            if runtime and runtime.has("waits") and (waits := runtime.waits.pending()):
                yield runtime, waits
