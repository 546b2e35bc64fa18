"""Advancing a permit of an ``asyncio.Semaphore`` to a branch that only repeats recorded calls.

To repeat its order, a run needs as many permits at once as the first run had. If the semaphore belongs to the
process, several such runs would each hold some permits and wait for the others'.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Any

from flowfabric.handlers.awaits import awaited_lock, waiting_task

# ruff: noqa: SLF001 - these are asyncio's internals


def advance_permit(task: asyncio.Task[Any]) -> bool:
    """Let a task that waits at a semaphore pass. The next release repays the permit.

    Returns:
        False if the task waits for anything else.
    """
    semaphore: Any = awaited_lock(task)
    waiter: Any = getattr(waiting_task(task), "_fut_waiter", None)
    if not isinstance(semaphore, asyncio.Semaphore) or waiter not in (semaphore._waiters or ()):
        return False
    waiters: Any = semaphore._waiters

    def repaid(debt: asyncio.Future[Any]) -> None:
        waiters.remove(debt)
        for _ in range(semaphore._value):  # others have queued up behind the debt
            semaphore._wake_up_next()

    waiters.appendleft(debt := task.get_loop().create_future())
    debt.add_done_callback(repaid, context=Context())
    waiter.set_result(True)
    return True
