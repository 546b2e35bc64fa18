"""Lending an extra ``asyncio.Semaphore`` permit to a branch that only repeats recorded calls.

To reproduce its event order, a re-run needs as many simultaneous permits as the first run had. With a
process-wide semaphore, several re-runs could each hold some permits and deadlock waiting for the rest.
"""

import asyncio
from contextvars import Context
from typing import Any

from flowfabric.reruns.awaits import awaited_lock

# ruff: noqa: SLF001 - these are asyncio's internals

is_enabled = True
"""False once the start-up check has found that this Python's semaphores work differently."""


def advance_permit(task: asyncio.Task[Any]) -> bool:
    """Let an asyncio task that is waiting for a semaphore proceed although no permit is free.

    The semaphore's next ``release`` repays the extra permit instead of freeing one.

    Returns:
        False if the task is not waiting for a semaphore.
    """
    if not is_enabled:
        return False
    semaphore: Any = awaited_lock(task)
    waiter: Any = getattr(task, "_fut_waiter", None)
    if not isinstance(semaphore, asyncio.Semaphore) or waiter not in (semaphore._waiters or ()):
        return False
    waiters: Any = semaphore._waiters

    def repaid(debt: asyncio.Future[Any]) -> None:
        waiters.remove(debt)
        # Wake the tasks that started waiting for the semaphore while the extra permit was in use.
        for _ in range(semaphore._value):
            semaphore._wake_up_next()

    waiters.appendleft(debt := task.get_loop().create_future())
    debt.add_done_callback(repaid, context=Context())
    waiter.set_result(True)
    return True
