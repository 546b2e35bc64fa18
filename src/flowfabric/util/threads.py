"""Thread pools for the engine's own blocking calls.

The event loop's default pool belongs to the handlers, whose steps may fill it. ``ThreadPoolExecutor`` is not
used either, because a call that hangs would keep the process from exiting, and it stops working after a fork.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections import deque
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakSet

if TYPE_CHECKING:
    from collections.abc import Callable

R = TypeVar("R")

IDLE_S: Final = 5.0
"""How long a thread waits for another call before it ends."""

_pools: Final[WeakSet[ThreadPool]] = WeakSet()


class ThreadPool:
    """Daemon threads that start on demand and need no closing. Calls beyond ``threads_max`` wait."""

    def __init__(self, name: str, threads_max: int) -> None:
        self._name, self._threads_max = name, threads_max
        self.reset()
        _pools.add(self)

    def reset(self) -> None:
        """Forget all threads and calls, as a forked child must."""
        self._has_calls = threading.Condition()
        self._calls: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._threads = self._idle = 0

    async def run(self, function: Callable[..., R], *args: Any) -> R:
        """Call a function in a thread, in the caller's context. Cancellation leaves the thread running."""
        future: Future[R] = Future()
        with self._has_calls:
            if len(self._calls) >= self._idle and self._threads < self._threads_max:
                threading.Thread(target=self._serve, name=self._name, daemon=True).start()
                self._threads += 1
            self._calls.append((future, partial(copy_context().run, function, *args)))
            self._has_calls.notify()
        return await asyncio.wrap_future(future)

    def _serve(self) -> None:
        while self._serve_one():
            pass

    def _serve_one(self) -> bool:
        """Make the next call, or return False if none comes. An idle thread thus keeps no call's data."""
        with self._has_calls:
            self._idle += 1
            self._has_calls.wait_for(lambda: self._calls, IDLE_S)
            self._idle -= 1
            if not self._calls:
                self._threads -= 1
                return False
            future, call = self._calls.popleft()
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(call())
            except StopIteration:  # An asyncio future refuses it, and would never end.
                future.set_exception(RuntimeError("the function raised StopIteration"))
            except BaseException as error:  # noqa: BLE001 - raised in the caller
                future.set_exception(error)
        return True


def _after_fork() -> None:
    for pool in _pools:
        pool.reset()


os.register_at_fork(after_in_child=_after_fork)
