"""A cancellation or a deadline that waits for the handler's running steps, and then cancels the handler.

- The lease does not show the stop yet, so the steps that ``grace`` lets finish are recorded as usual. The
  other steps are interrupted one by one.
- Registrations, the notes before them, a step's own reports and clean-up blocks go on, as do all calls inside
  a shielded step.
- Any other new call blocks its branch, as does an interrupted step, because unwinding could cancel a step.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import Context
from typing import Final, NoReturn, Protocol

from flowfabric.reruns.awaits import Join, State
from flowfabric.reruns.branches import Branch, BranchingRun, Try
from flowfabric.reruns.calls import Call, current_call
from flowfabric.reruns.lifetimes.cleanups import is_cleanup_call, is_in_cleanup_step
from flowfabric.task.leases import grace
from flowfabric.task.leases.shields import CHECK_S, Shields

REGISTRATION_S: Final = 1.0
"""How long the handler may work outside calls after a step is recorded, to reach that step's registration."""
THREAD_S: Final = 0.02
"""The same for a thread when the stop arrives, since a step may just have returned to it."""


class StoppedLease(Protocol):
    """The part of a ``Lease`` that its stop uses."""

    steps: dict[Try, float]
    shields: Shields | None
    cleanup_until: float
    inner_cleanups: int

    @property
    def is_interrupted(self) -> bool:
        """Whether the handler was stopped or has no lease."""

    @property
    def has_crashed(self) -> bool:
        """Whether a simulation treats the worker as dead."""

    def note_interrupted(self, tries: Iterable[Try]) -> None:
        """Record that the stop interrupts these tries."""


class PendingStop:
    """The stop of one handler. Creating it begins the wait, after which it calls ``stop``."""

    def __init__(self, lease: StoppedLease, run: BranchingRun, stop: Callable[[], None]) -> None:
        self._lease, self._run, self._since = lease, run, time.monotonic()
        self._registers_until = self._since + (THREAD_S if run.running_threads else 0)
        self._changed = asyncio.Event()
        self._blocked: list[Join] = []
        self._task = run.loop.create_task(self._wait(stop), name="flowfabric stop", context=Context())

    def admits(self, branch: Branch) -> bool:
        """Return whether a branch's new call, other than a report, may begin."""
        lease = self._lease
        if lease.is_interrupted:
            return True  # The lease decides from now on.
        return bool(lease.shields and lease.shields.cover_caller) or is_cleanup_call(branch)

    async def block(self) -> NoReturn:
        """Wait for the handler's cancellation, and raise ``CancelledError``."""
        if (shields := self._lease.shields) is not None:
            shields.uncover_caller()
        if not self._task.done():
            # A call may send its command from a task of its own, for which the caller waits.
            caller = call.task if isinstance(call := current_call.get(), Call) else None
            self._blocked.append(blocked := Join())
            self._run.waiting[caller] += 1
            self.wake()
            try:
                await blocked
            finally:
                self._run.waiting.subtract(caller)
        raise asyncio.CancelledError

    def note_returned_step(self) -> None:
        """Give the handler time to register the compensation of a step that has just returned."""
        self._registers_until = time.monotonic() + REGISTRATION_S

    def wake(self) -> None:
        """Look at the handler again, because one of its calls has ended or is blocked."""
        self._changed.set()

    async def _wait(self, stop: Callable[[], None]) -> None:
        lease, run = self._lease, self._run
        while True:
            await run.settle()
            self._changed.clear()
            if lease.is_interrupted or not self._must_wait():
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_S):
                    await self._changed.wait()
        if not lease.is_interrupted:
            stop()
        # The cancellation reaches the branches that the handler awaits, and must not come twice.
        await asyncio.sleep(CHECK_S)
        for blocked in () if lease.has_crashed else self._blocked:
            blocked.wake()

    def _must_wait(self) -> bool:
        """Return whether a step, a registration or clean-up delays the stop, and interrupt overdue steps."""
        lease, run, now = self._lease, self._run, time.monotonic()
        if lease.shields:
            lease.shields.remove_waiting()
        # The rollback would repeat a clean-up step, and skip one inside a step.
        if now < lease.cleanup_until and (lease.inner_cleanups or is_in_cleanup_step(run)):
            return True
        # A recorded step is idle until its gate lets it return.
        runtime = None if run.runtime is None else run.runtime()
        gate = None if runtime is None else runtime.root.gate
        is_returning = gate is not None and gate.is_moving and not gate.code.has_running_thread
        is_at_work = is_returning or run.has_busy_steps(members=False)
        has_time = now < self._since + grace.GRACE_S
        if now < self._registers_until:
            # A thread counts as waiting until its call's task has been handed back.
            is_in_code = any(run.state_of(task) in (State.WORK, State.SLEEP) for task in run.tasks()) or (
                isinstance(run.caller, int)
                and not (run.waiting[run.caller] and any(not task.done() for task in run.tasks()))
            )
            has_time, is_at_work = True, is_at_work or is_in_code
        if not (lease.shields or (has_time and is_at_work)):
            return False
        for step in grace.innermost(lease.steps):
            if not (step.is_interrupted or grace.may_finish(step, now - self._since)):
                step.is_interrupted = True
                lease.note_interrupted([step])
                step.task.cancel()
        return True
