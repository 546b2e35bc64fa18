"""The event loop's default executor, in which every run of a handler has threads of its own.

``asyncio.to_thread`` otherwise queues in one pool whose size depends on the machine. A step would spend its
timeout in that queue, behind the slow calls of other runs.
"""

from __future__ import annotations

import asyncio
import gc
import socket
import sys
import threading
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar

from flowfabric.engine.outages import current_guard

if TYPE_CHECKING:
    from collections.abc import Callable

P = ParamSpec("P")
R = TypeVar("R")

THREAD_PREFIX: Final = "flowfabric-handler"
"""The name prefix of the threads that run handlers and their steps."""
THREADS_PER_RUN: Final = 32
"""The maximum number of calls that one run has in threads, which is the most that asyncio's own pool has.

Further calls of that run wait for these threads.
"""
LOOP_PREFIXES: Final = ("asyncio", "uvloop")
"""The name prefixes of the threads in the pool that an event loop creates on first use."""


def install_executor() -> None:
    """Set a ``RunExecutor`` as the running loop's default executor, unless the application has set one.

    It stays after the worker has stopped, because an event loop cannot be given its own pool back.
    """
    loop = asyncio.get_running_loop()
    # An event loop has no public way to read its executor, and uvloop shows it only to the garbage collector.
    # A pool that is not recognised as the loop's own stays, which costs handlers only time.
    if isinstance(loop, asyncio.BaseEventLoop):
        current: Any = getattr(loop, "_default_executor", "unknown")
    else:
        current = next((one for one in gc.get_referents(loop) if isinstance(one, ThreadPoolExecutor)), None)
    if current is None or getattr(current, "_thread_name_prefix", None) in LOOP_PREFIXES:
        loop.set_default_executor(RunExecutor(current))


@dataclass
class _Calls:
    """The calls of one run that wait for a thread, and the number of threads that serve the run."""

    waiting: deque[tuple[Future[Any], Callable[[], Any]]] = field(default_factory=deque)
    threads: int = 0


class RunExecutor(ThreadPoolExecutor):
    """A thread pool that limits the threads of each run, not their total. Idle threads are reused.

    Args:
        others: the pool for calls from outside handlers. Defaults to a pool like the event loop's own.
    """

    def __init__(self, others: ThreadPoolExecutor | None = None) -> None:
        super().__init__(sys.maxsize, thread_name_prefix=f"{THREAD_PREFIX}-step")
        self._others = others or ThreadPoolExecutor(thread_name_prefix="asyncio")
        self._runs: dict[object, _Calls] = {}
        self._runs_lock = threading.Lock()

    def submit(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        run = current_guard.get()
        # A store may reconnect in a handler's context, and its lookup must not wait for that handler.
        if run is None or function is socket.getaddrinfo:
            return self._others.submit(function, *args, **kwargs)
        future: Future[R] = Future()
        with self._runs_lock:
            calls = self._runs.setdefault(run, _Calls())
            calls.waiting.append((future, partial(function, *args, **kwargs)))
            if calls.threads == THREADS_PER_RUN:
                return future
            calls.threads += 1
        try:
            super().submit(self._serve, run, calls)
        except RuntimeError:  # The pool is shut down, or the system allows no more threads.
            if future.cancel():
                raise
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - inherited
        self._others.shutdown(wait, cancel_futures=cancel_futures)
        super().shutdown(wait, cancel_futures=cancel_futures)

    def _serve(self, run: object, calls: _Calls) -> None:
        """Make a run's calls in this thread until none is waiting."""
        while True:
            with self._runs_lock:
                if not calls.waiting:
                    calls.threads -= 1
                    if not calls.threads:
                        del self._runs[run]
                    return
                future, call = calls.waiting.popleft()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except BaseException as error:  # noqa: BLE001 - the caller re-raises the error
                    future.set_exception(error)
            del future, call
