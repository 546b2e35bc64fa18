"""The thread pool for codecs, lookups of host names, and handlers' calls of ``asyncio.to_thread``.

``ThreadPoolExecutor`` has one queue for all callers, never ends an idle thread, keeps the process from
exiting while a call hangs, and stops working after a fork.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections import deque
from concurrent.futures import Future
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakSet

from flowfabric.util.forks import after_fork, notice_fork

if TYPE_CHECKING:
    from collections.abc import Callable

R = TypeVar("R")

IDLE_S: Final = 5.0
"""How long a thread waits for another call before it ends."""
EXIT_CHECKS: Final = 25
"""How often an idle thread checks in that time whether the program has ended and is waiting for it."""

_pools: Final[WeakSet[ThreadPool]] = WeakSet()


@dataclass
class _Group:
    """The calls of one group that wait for a thread, and the number of threads that are assigned to it."""

    key: object
    calls: deque[tuple[Future[Any], Callable[[], Any]]] = field(default_factory=deque)
    threads: int = 0


class ThreadPool:
    """Threads that start on demand, end when they are idle, and need no closing.

    Args:
        name: the name of the threads.
        threads_max: the number of threads for each group of calls. Further calls of that group wait.
        delays_exit: whether the interpreter waits for running calls before it exits.
        is_lasting: whether idle threads stay until the pool is closed, for code with thread-local clients.
    """

    def __init__(
        self, name: str, threads_max: int, *, delays_exit: bool = False, is_lasting: bool = False
    ) -> None:
        self._is_lasting = is_lasting
        self._name, self._threads_max, self._delays_exit = name, threads_max, delays_exit
        self._is_closed = False
        self.reset()
        _pools.add(self)

    def reset(self) -> None:
        """Forget all threads and calls, as a forked child must."""
        self._changed = threading.Condition()
        self._groups: dict[object, _Group] = {}
        self._unserved: deque[_Group] = deque()
        """A group for each thread that has been assigned to it, but has not begun yet."""
        self._threads: set[threading.Thread] = set()
        self._idle = 0

    async def run(self, function: Callable[..., R], *args: Any, group: object = None) -> R:
        """Call a function in a thread, in the caller's context. Cancellation leaves the thread running."""
        return await asyncio.wrap_future(self.submit(partial(copy_context().run, function, *args), group))

    def submit(self, call: Callable[[], R], key: object) -> Future[R]:
        """Queue a call in the group with this key.

        Raises:
            RuntimeError: the pool is closed, or the system allows no more threads. Nothing was queued.
        """
        notice_fork()
        future: Future[R] = Future()
        with self._changed:
            if self._is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            group = self._groups.get(key) or _Group(key)
            if group.threads < self._threads_max:
                if len(self._unserved) >= self._idle:
                    # Free-threaded Python would give the thread its first caller's context for good.
                    thread = threading.Thread(
                        target=partial(Context().run, self._serve),
                        name=self._name,
                        daemon=not self._delays_exit,
                    )
                    thread.start()
                    self._threads.add(thread)
                group.threads += 1
                self._unserved.append(group)
                self._changed.notify()
            self._groups[key] = group
            group.calls.append((future, call))
        return future

    def close(self, *, waits: bool, cancels: bool) -> None:
        """Refuse further calls and end the idle threads. Optionally cancel queued calls, and wait for all."""
        notice_fork()
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
            queued = [future for group in self._groups.values() for future, _ in group.calls]
            threads = list(self._threads)
        for future in queued if cancels else ():
            future.cancel()
        for thread in threads if waits else ():
            thread.join()

    def _serve(self) -> None:
        while group := self._next_group():
            while self._serve_one(group):
                pass
            del group  # An idle thread must not keep a run in memory.

    def _next_group(self) -> _Group | None:
        """Wait for a group that needs a thread. Return None if this thread is to end."""
        with self._changed:
            self._idle += 1
            for _ in itertools.count() if self._is_lasting else range(EXIT_CHECKS):
                is_woken = self._changed.wait_for(
                    lambda: self._unserved or self._is_closed, IDLE_S / EXIT_CHECKS
                )
                if is_woken or not threading.main_thread().is_alive():
                    break
            self._idle -= 1
            if self._unserved:
                return self._unserved.popleft()
            self._threads.discard(threading.current_thread())
            return None

    def _serve_one(self, group: _Group) -> bool:
        """Make a group's next call, or leave the group and return False if it has none."""
        with self._changed:
            if not group.calls:
                group.threads -= 1
                if not group.threads:
                    self._groups.pop(group.key, None)
                return False
            future, call = group.calls.popleft()
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(call())
            except StopIteration:  # An asyncio future refuses it, and would never end.
                future.set_exception(RuntimeError("the function raised StopIteration"))
            except BaseException as error:  # noqa: BLE001 - raised in the caller
                future.set_exception(error)
        return True


def _reset_all() -> None:
    for pool in list(_pools):
        pool.reset()


after_fork(_reset_all)
