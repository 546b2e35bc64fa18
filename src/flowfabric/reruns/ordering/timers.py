"""The asyncio timers of the code behind one gate, and the deadlines that earlier runs recorded for them.

A recorded deadline applies only once its task is waiting past the end of the stored order, so that a timeout
that was met does not fire in a re-run.
"""

from collections.abc import Callable
from contextvars import Context

from flowfabric.reruns.awaits import State, frames_of
from flowfabric.reruns.calls import REPEATS_MAX, SLEEP, Timer, next_tick
lazy from flowfabric.reruns.ordering.code import GatedCode


class Timers:
    """The timers that one gate controls.

    Attributes:
        pending: the timers that have neither fired nor been cancelled, by key.
        dormant: the pending timers whose recorded deadlines have not been applied yet.
        fired: the timers that have fired in the event order, except sleeps.
        fires_timeouts: whether timeouts fire even if they did not fire in an earlier run. It is False during
            a rollback, whose re-run must not get further than the handler did.
        has_missed_one: whether a timeout was set that the timer hook did not intercept.
    """

    fires_timeouts = True
    has_missed_one = False

    def __init__(self, code: GatedCode) -> None:
        self._code = code
        self.pending: dict[str, Timer] = {}
        self.dormant: list[Timer] = []
        self.fired: list[Timer] = []
        self.spent_pauses: dict[str, str] = {}
        """By branch path, the call after which the next sleep is a pause that an earlier run has spent."""

    def is_pause_spent(self, path: str) -> bool:
        """Return whether the sleep that a branch begins now can end at once."""
        return self.spent_pauses.pop(path, None) == self._code.line(path).anchor

    def add(self, timer: Timer) -> bool:
        """Give a timer its key. Return False if its branch has set too many timers since its last step."""
        line = self._code.line(timer.branch.path)
        if (line.repeats if timer.kind == SLEEP else line.timeouts) >= REPEATS_MAX:
            return False
        timer.key, timer.activity = line.next_key(timer.kind), self._code.activity
        self.pending[timer.key] = timer
        return True

    def forget(self, timer: Timer) -> bool:
        """Remove a timer that will not fire in the event order, and return whether it was pending."""
        timer.forget = None
        self._wake(timer)
        if self.pending.get(timer.key) is not timer:
            return False
        del self.pending[timer.key]
        line = self._code.line(timer.branch.path)
        # A re-run sets a timer around a call again, and it must not find a later timer's deadline.
        if timer.activity == self._code.activity and line.called_at < timer.set_at:
            line.return_key(timer.kind, timer.key)
        return True

    def fire(self, timer: Timer, position: int) -> None:
        """Run a timer's callback, as the event at this position of the order."""
        timer.forget = None
        self._wake(timer)
        timer.handle.cancel()
        self.pending.pop(timer.key, None)
        if timer.kind == SLEEP:
            self._code.line(timer.branch.path).repeats += 1
        else:
            self._code.line(timer.branch.path).timeouts += 1
            timer.fired_at = next_tick(), position
            self.fired.append(timer)
            if timer.task is not None:
                self._code.run.note_abandoned(frames_of(timer.task))
        timer.fire()

    def add_deadline(self, timer: Timer, due_at: int | None) -> None:
        """Make a timer dormant, because it has a recorded deadline."""
        timer.due_at, timer.is_dormant = due_at, True
        self.dormant.append(timer)

    def apply_deadlines(self, now_ms: int, ring: Callable[[Timer], None]) -> None:
        """Restore the recorded deadlines of the timers whose asyncio tasks are now waiting.

        Those tasks were also waiting when an earlier run recorded the deadlines. If the block of a timeout
        finished in an earlier run, its old deadline is never restored, so the timeout cannot fire after the
        fact.
        """
        run = self._code.run
        for timer in self.dormant[:]:
            if timer.task is None or run.state_of(timer.task) in (State.IDLE, State.LOCK):
                assert timer.due_at is not None
                self._wake(timer)
                left_s = (timer.due_at - now_ms) / 1_000
                timer.handle.cancel()
                timer.handle = run.loop.call_later(left_s, ring, timer, context=Context())
                if left_s <= 0:
                    ring(timer)

    def pause(self) -> None:
        """Stop all timers. Each has a recorded deadline, from which it is restored later."""
        for timer in self.pending.values():
            timer.handle.cancel()

    def resume(self) -> None:
        """Make all timers dormant, as they are in a re-run."""
        self.dormant = []
        for timer in self.pending.values():
            self.add_deadline(timer, timer.due_at)

    def _wake(self, timer: Timer) -> None:
        if timer.is_dormant:
            timer.is_dormant = False
            self.dormant.remove(timer)
