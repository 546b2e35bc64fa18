"""Stopping a framework's work by a signal, and reading its other signals, while the handler goes on.

- A listener waits for the stop beside the work, so the stop has a place in the event order.
- Each operation of the work is interrupted by an event of its own, once ``leases.grace`` allows that. A
  re-run thus interrupts the same operations, however long the code between them takes.
- A checkpoint is a recorded look into the mailbox. It returns only after any stop that it has found there.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, Self, cast

from flowfabric.contracts.branches import BranchesAnswered, QueuedWait, SuspendBranchesArgs
from flowfabric.core.journal.roles import Role
from flowfabric.engine.ids import new_suspension_id
from flowfabric.reruns.awaits import Join, State
from flowfabric.reruns.branches import Try, begin_beside
from flowfabric.reruns.calls import LAST, engine_code
from flowfabric.task.calls.signal_waits import receive_signal, waitpoint_id
from flowfabric.task.journal.signals import SignalTimeout
from flowfabric.task.leases import grace
from flowfabric.task.runtime import Runtime

POLL_S: Final = 0.005

_operations: Final[ContextVar[tuple[Operation, ...]]] = ContextVar("flowfabric_operations", default=())
"""The operations around the current code, outermost first."""


class SignalStop:
    """The stop of one piece of work, such as an agent's turn.

    Args:
        runtime: the handler run.
        name: the name of the signal that stops the work, or None if only checkpoints are needed.

    Attributes:
        is_stopped: whether the stop has been received.
        is_caught_up: whether a checkpoint was new, so that no earlier run has begun the calls after it.
    """

    is_stopped = is_caught_up = False
    _listener: asyncio.Task[None] | None = None

    def __init__(self, runtime: Runtime, name: str | None) -> None:
        self.runtime, self._name = runtime, name
        self.arrivals: dict[Join, None] = {}
        """The futures with which the open operations wait for the stop."""

    async def beside[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Listen for the stop while the work runs. A stop that comes too late stays unread."""
        if self._name is None:
            return await work()
        listening = self._listen(self._name, self.runtime.last_signal or (0, 0))
        self._listener = begin_beside(self.runtime.journal.branch(), "stop", listening)
        try:
            result = await work()
        except Exception:
            await self._close(self._listener)
            raise
        finally:
            self._listener.cancel()
        await self._close(self._listener)
        return result

    async def _listen(self, name: str, last_read: tuple[int, int]) -> None:
        while not self.is_stopped:
            _, place = await receive_signal(self.runtime, name)
            self.is_stopped = place > last_read
        for arrival in self.arrivals:
            arrival.wake()

    @staticmethod
    async def _close(listener: asyncio.Task[None]) -> None:
        """End the listener's wait, so that the handler's next wait may get the signal."""
        if not listener.cancelling():
            listener.cancel()
        await asyncio.wait([listener])
        if not listener.cancelled():
            listener.result()

    @property
    def operation(self) -> Operation | None:
        """The operation of this work that the current code belongs to."""
        return next((one for one in _operations.get() if one.stop is self), None)

    async def checkpoint(self, step_name: str, other: str | None = None) -> bool:
        """Receive a stop that has been sent. Unless there is one, return whether ``other`` is unread."""

        async def look() -> bool:
            self.is_caught_up = True
            return await self.catch_up(other)

        return await self.record(step_name, look, bool) and not self.is_stopped

    async def take_text(self, name: str) -> str | None:
        """Read a signal that a checkpoint has found, unless it is no text or another branch has taken it."""
        try:
            signal, _ = await receive_signal(self.runtime, name, timeout_ms=0, payload_type=str)
        except SignalTimeout:
            return None
        return cast("str | None", signal.payload)

    async def catch_up(self, other: str | None = None) -> bool:
        """Inside a call, receive a waiting stop, and return whether the signal ``other`` is waiting."""
        runtime, listener = self.runtime, self._listener
        asked = []
        if other is not None:
            asked = [QueuedWait(waitpoint_id=waitpoint_id(runtime, (other, 0), "unread"), signal_name=other)]
        with engine_code():
            while listener is not None and not listener.done():
                wait = next((one for one in runtime.waits.pending() if one.caller is listener), None)
                if wait is not None and wait.queued is not None and wait.signals is not None:
                    due = await self._due([wait.queued, *asked])
                    is_received = (wait.signals.name, wait.signals.ordinal) in runtime.journal.recorded
                    if not (is_received or wait.queued.waitpoint_id in due):
                        return bool(due)
                await asyncio.sleep(POLL_S)  # until the listener has got its signal, or has begun to wait
            return not self.is_stopped and bool(asked and await self._due(asked))

    async def _due(self, waits: list[QueuedWait]) -> tuple[str, ...]:
        """Return the waitpoint ids of the waits for which a signal has been sent, without taking any."""
        runtime = self.runtime
        command = SuspendBranchesArgs(
            **runtime.journal.work, suspension_id=new_suspension_id(), queued=tuple(waits), keep_lease=True
        )
        async with runtime.waits.asking:  # Otherwise the stop may be on its way to the listener.
            answer = await runtime.leased.execute(command)
        assert isinstance(answer, BranchesAnswered)
        return answer.due

    async def record[T](self, step_name: str, function: Callable[[], Awaitable[T]], returns: Any) -> T:
        """Run a step that costs nothing, and so waits for no budget."""
        journal = self.runtime.journal
        journal_key = journal.next_key(step_name)
        async with journal.call(journal_key) as call:
            call.may_spend = False
            if (entry := journal.find(journal_key, Role.STEP)) is None:
                await journal.begin()
                entry = await journal.record_result(journal_key, Role.STEP, await function(), returns)
            else:
                call.ended_at(entry.recorded_at, is_wait=False)
            value: T = journal.value_of(entry, returns)
            return value


class Operation:
    """A ``with`` block that a stop interrupts, as a timeout does. The code then continues after the block.

    Attributes:
        is_interrupted: whether the stop has cancelled the block.
        has_begun: whether ``admit`` has let an effect begin in this run.
        is_refused: whether it has kept one from beginning.
    """

    is_interrupted = has_begun = is_refused = False

    def __init__(self, stop: SignalStop) -> None:
        self.stop, self._runtime, self._arrival = stop, stop.runtime, Join()

    def __enter__(self) -> Self:
        task = asyncio.current_task()
        assert task is not None
        self._task, self._cancelling = task, task.cancelling()
        self.stop.arrivals[self._arrival] = None
        if self.stop.is_stopped:
            self._arrival.wake()
        self._watcher = begin_beside(self._runtime.journal.branch(), "interruption", self._interrupt())
        self._token = _operations.set((*_operations.get(), self))
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> bool:
        with suppress(ValueError):  # the garbage collector may close a coroutine in another context
            _operations.reset(self._token)
        del self.stop.arrivals[self._arrival]
        self._watcher.cancel()
        is_only_cause = self.is_interrupted and self._task.uncancel() <= self._cancelling
        return is_only_cause and kind is not None and issubclass(kind, asyncio.CancelledError)

    async def admit(self) -> None:
        """Call this before an effect. Once a stop has been sent, it blocks until the interruption."""
        await self.stop.catch_up()  # A re-run begins its steps and its waits together.
        if self.stop.is_stopped:
            self.is_refused = True
            await Join()
        self.has_begun = True

    async def _interrupt(self) -> None:
        await self._arrival
        journal, began = self._runtime.journal, time.monotonic()
        # The duration of this wait differs between runs, so its end is stored in the event order. A re-run
        # waits only until the operation has reached the call that was interrupted.
        async with journal.call(journal.next_key("grace"), is_optional=True) as call:
            call.is_brief, call.moment = True, LAST
            call.stop_looking()
            while self._may_finish(time.monotonic() - began):  # noqa: ASYNC110 - threads run steps too
                await asyncio.sleep(POLL_S)
        self.is_interrupted = self._task.cancel()

    def _may_finish(self, waited_s: float) -> bool:
        """Return whether the stop still waits for the operation."""
        run, running = self._runtime.run, self._runtime.leased.lease.steps
        if self.is_refused:
            return False
        if tries := grace.innermost([one for one in running if self._owns(one.task)]):
            return any(grace.may_finish(one, waited_s) and not self._is_waiting(one) for one in tries)
        # A step that is starting or being recorded is busy in its call.
        busy = [task for task in run.tasks() if self._owns(task) and run.state_of(task) is not State.IDLE]
        return any(waited_s < grace.GRACE_S or run.is_in_call(task) for task in busy)

    def _owns(self, task: asyncio.Task[Any]) -> bool:
        return self in task.get_context().get(_operations, ())

    def _is_waiting(self, step: Try) -> bool:
        """Return whether a try only waits, for example for a budget or a signal."""
        has_wait = any(step in wait.call.branch.cancel_scopes for wait in self._runtime.waits.pending())
        return has_wait and not self._runtime.run.has_busy_steps(within=step)
