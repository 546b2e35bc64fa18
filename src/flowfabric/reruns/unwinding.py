"""Ending the asyncio tasks of a handler that is suspended, handed over or held back.

A re-run starts those tasks again, so none of them may keep running.

- The handler function unwinds first, because its cleanup may need its tasks. They are cancelled afterwards.
- A task that is already unwinding is not cancelled again, unless it takes longer than ``CLEANUP_S``.
- Code that takes an interrupt for a result and calls again, as a loop around ``gather(...,
  return_exceptions=True)`` does, is cancelled at that call.
- Tasks that a finished step has left running, and those that a library runs for itself, may serve other runs.
  They belong to the process, and continue.
"""

from __future__ import annotations

import asyncio
import time
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final

from flowfabric.reruns.awaits import State
from flowfabric.reruns.calls import engine_code, next_tick
from flowfabric.reruns.interrupts import HeldBackInterrupt, Interrupt

if TYPE_CHECKING:
    from flowfabric.reruns.branches import Branch, BranchingRun

AWAITED_S: Final = 0.5
"""How long the run's dependencies stay open, and its worker slot taken, for its cancelled tasks."""
CLEANUP_S: Final = 5.0
"""How long a task may take to unwind after the handler function has done so."""
REPEATS_S: Final = 1.0
"""How long after its first interrupt the handler function may make further calls without being cancelled.

Its ``finally`` blocks may make calls too, which are refused, and must then be able to go on with their work.
"""


def note_interrupt(branch: Branch, error: BaseException) -> None:
    """Record that a branch's call has ended with an interrupt or a cancellation, in a run that is ending."""
    run, current, now = branch.run, asyncio.current_task(), time.monotonic()
    if not run.first_interrupt:
        run.first_interrupt = next_tick(), now
    tick, since = run.first_interrupt
    branch.is_unwinding = True
    if isinstance(error, HeldBackInterrupt) and run.is_branch(current) and not run.task.cancelling():
        # The handler function may not be waiting for this branch, or may swallow its error.
        run.leave(error)
    # A task that is created after the handler has ended gets no branch of its own.
    is_new_task = branch.begun_at > tick or (run.is_over and branch.caller is not current)
    is_repeat = is_new_task and isinstance(error, Interrupt)
    own = run.own_branches()
    for outer in branch.lineage():
        task = outer.caller
        if not isinstance(task, asyncio.Task) or task is current:
            continue
        if task in own:
            outer.is_unwinding |= run.state_of(task) is State.IDLE
            if is_repeat and (run.is_over or now - since > REPEATS_S):
                task.cancel()
        elif task is run.task and is_repeat and now - since > REPEATS_S:
            run.leave(error, again=True)


async def end_tasks(run: BranchingRun, interrupted_at: int) -> None:
    """Cancel the tasks of a handler function that has unwound, and wait briefly for them.

    Args:
        run: the handler run.
        interrupted_at: the value of ``next_tick`` when the run was interrupted. Later tasks are cleanup.
    """
    run.is_over = run.has_ended_tasks = True
    gate = run.root.gate
    if run.loop.is_closed():
        return  # The garbage collector is closing the handler.
    if not (run.own_branches() or (gate is not None and gate.code.branches)):
        return
    tasks: list[asyncio.Task[Any]] = []

    def cancel() -> None:
        for task, branch in list(run.own_branches().items()):
            if not branch.is_shared:
                tasks.append(task)
                if branch.begun_at < interrupted_at and not (branch.is_unwinding or task.cancelling()):
                    task.cancel()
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
