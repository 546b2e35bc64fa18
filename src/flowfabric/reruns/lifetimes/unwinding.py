"""Ending the asyncio tasks of a handler that is suspended, handed over or held back.

A re-run starts those tasks again, so none of them may keep running, except those that ``services`` spares.

- The handler function and its dependencies unwind first, because their cleanup may need the tasks.
- A task that is already unwinding is not cancelled again, unless it takes longer than ``CLEANUP_S``.
- Code that takes an interrupt for a result and calls again, as a loop around ``gather(...,
  return_exceptions=True)`` does, is cancelled at that call.
"""

import asyncio
import time
from contextvars import Context
from typing import Any, Final, cast

from flowfabric.reruns.awaits import State
from flowfabric.reruns.calls import engine_code, next_tick
from flowfabric.reruns.interrupts import HeldBackInterrupt, Interrupt, Unwinding
from flowfabric.reruns.lifetimes.services import OwnTasks
from flowfabric.reruns.lifetimes.survivors import note_survivor
lazy from flowfabric.reruns.branches import Branch, BranchingRun

AWAITED_S: Final = 0.5
"""How long the run keeps its worker slot for its cancelled tasks, and at a hand-over for a step's thread."""
CLEANUP_S: Final = 5.0
"""How long cleanup code may go on once it is in the way: after the handler has ended, or while it calls."""
REPEATS_S: Final = 1.0
"""How long after its first interrupt the handler function may make further calls outside cleanup code."""


def note_interrupt(branch: Branch, error: BaseException) -> None:
    """Record that a branch's call has ended with an interrupt or a cancellation."""
    run, current = branch.run, asyncio.current_task()
    unwinding = unwinding_of(run)
    branch.is_unwinding = True
    own = run.own_branches()
    enclosing = [outer for outer in branch.lineage() if outer.caller is not current]
    for outer in enclosing:
        if outer.caller in own:
            outer.is_unwinding |= run.state_of(outer.caller) is State.IDLE
    if isinstance(error, HeldBackInterrupt) and run.is_branch(current) and not unwinding.has_held_back_branch:
        # The handler function may not be waiting for this branch.
        unwinding.has_held_back_branch = True
        run.loop.call_later(CLEANUP_S, run.leave, HeldBackInterrupt(error.reason), context=Context())
    # A task that is created after the handler has ended gets no branch of its own.
    is_new_task = branch.begun_at > unwinding.first_tick or (run.is_over and branch.caller is not current)
    if is_new_task and isinstance(error, Interrupt):
        _stop_repeats(run, enclosing, error)


def _stop_repeats(run: BranchingRun, enclosing: list[Branch], interrupt: Interrupt) -> None:
    """Cancel the tasks that have started a call after the first interrupt, once their time is up."""
    unwinding, now = unwinding_of(run), time.monotonic()
    if any(outer.is_cleaning_up for outer in enclosing):
        unwinding.cleanup_calls_since = unwinding.cleanup_calls_since or now
        is_time_up = now - unwinding.cleanup_calls_since > CLEANUP_S
    else:
        is_time_up = run.is_over or now - unwinding.since > REPEATS_S
    own = run.own_branches()
    for outer in enclosing if is_time_up else ():
        if outer.caller is run.task:
            run.leave(type(interrupt)(*interrupt.args), again=True)
        elif isinstance(outer.caller, asyncio.Task) and outer.caller in own:
            outer.caller.cancel()


def unwinding_of(run: BranchingRun) -> Unwinding:
    """Return a run's ``Unwinding``, which begins with the first call of this function."""
    if run.unwinding is None:
        run.unwinding = Unwinding(next_tick(), time.monotonic())
    return run.unwinding


def is_ending(branch: Branch) -> bool:
    """Return whether a branch ends with its interrupted handler, and so may make no call to other runs."""
    unwinding = branch.run.unwinding
    if unwinding is None or not unwinding.is_handler_over:
        return False
    # The handler's cleanup may have cancelled a task that would otherwise be spared.
    is_cancelled = isinstance(branch.caller, asyncio.Task) and branch.caller.cancelling()
    if is_cancelled and time.monotonic() - unwinding.since < CLEANUP_S:
        return True
    return branch in OwnTasks(branch.run)


async def end_tasks(run: BranchingRun, interrupted_at: int) -> None:
    """Cancel the tasks of a handler that has unwound, and wait briefly for them.

    Args:
        run: the handler run.
        interrupted_at: the value of ``next_tick`` when the run was interrupted. Later tasks are cleanup.
    """
    if run.loop.is_closed():
        return  # The garbage collector is closing the handler.
    tasks: list[asyncio.Task[Any]] = []

    def cancel() -> None:
        branches = cast("dict[asyncio.Task[Any], Branch]", run.own_branches())
        own = OwnTasks(run)
        ending = {task: branch for task, branch in branches.items() if branch in own}
        for task, branch in branches.items():
            if task not in ending and branch.begun_by is not None and branch.path != branch.begun_by.path:
                note_survivor(branch.path, task)
        run.forget_starts()
        for task, branch in ending.items():
            branch.is_own = True
            if branch.begun_at < interrupted_at and not (branch.is_unwinding or task.cancelling()):
                task.cancel()
        tasks.extend(ending)
        if tasks:
            run.loop.call_later(CLEANUP_S, lambda: [task.cancel() for task in tasks], context=Context())

    with engine_code():
        # A task is known only once it has started. The callback runs after that, even if this task is
        # cancelled meanwhile.
        run.loop.call_soon(cancel)
        await asyncio.sleep(0)
        if tasks:
            await asyncio.wait(tasks, timeout=AWAITED_S)
            tasks[:] = [task for task in tasks if not task.done()]
