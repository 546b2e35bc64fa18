"""The thread pool for codecs, lookups of host names, process pools, Celery's tasks and ``asyncio.to_thread``.

``ThreadPoolExecutor`` has one queue for all callers, never ends an idle thread, keeps the process from
exiting while a call hangs, and stops working after a fork.
"""

import asyncio
import itertools
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from flowfabric.util.forks import after_fork, notice_fork

IDLE_S: Final = 5.0
"""How long a thread waits for another call before it ends."""
EXIT_CHECKS: Final = 25
"""How often an idle thread checks in that time whether the program has ended and is waiting for it."""

_pools: Final[WeakSet[ThreadPool]] = WeakSet()


class _Call(NamedTuple):
    """A function that reports its own outcome, and one that tells its caller that it will never run."""

    run: Callable[[], object]
    cancel: Callable[[], object]


@dataclass
class _Group:
    """The calls of one group that wait for a thread, and the number of threads that are assigned to it."""

    key: object
    calls: deque[_Call] = field(default_factory=deque)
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
        self._lock = threading.Lock()
        self._groups: dict[object, _Group] = {}
        self._threads: set[threading.Thread] = set()
        self._idle: dict[SimpleQueue[_Group | None], None] = {}
        """The inboxes of the idle threads. The latest is used first, so that surplus threads end."""

    async def run[R](self, function: Callable[..., R], *args: Any, group: object = None) -> R:
        """Call a function in a thread, in the caller's context. Cancellation leaves the thread running."""
        # `wrap_future(submit(...))` would do the same, at three times the cost.
        loop, context = asyncio.get_running_loop(), copy_context()
        future: asyncio.Future[R] = loop.create_future()

        def report(method: Callable[[Any], object], value: object) -> None:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(lambda: future.done() or method(value))

        def run() -> None:
            if not future.cancelled():
                call = partial(context.run, function, *args)
                _call(call, partial(report, future.set_result), partial(report, future.set_exception))

        self.start(run, group, cancel=partial(report, future.cancel, None))
        return await future

    def submit[R](self, call: Callable[[], R], key: object) -> Future[R]:
        """Queue a call as ``start`` does, and return the future of its outcome."""
        future: Future[R] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                _call(call, future.set_result, future.set_exception)

        self.start(run, key, cancel=future.cancel)
        return future

    def start(
        self, run: Callable[[], object], key: object = None, *, cancel: Callable[[], object] = lambda: None
    ) -> None:
        """Queue a function that never raises in the group with this key. ``close`` may cancel it instead.

        Raises:
            RuntimeError: the pool is closed, or the system allows no more threads. Nothing was queued.
        """
        notice_fork()
        with self._lock:
            if self._is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            group = self._groups.get(key) or _Group(key)
            if group.threads < self._threads_max:
                (self._idle.popitem()[0] if self._idle else self._start_thread()).put(group)
                group.threads += 1
            self._groups[key] = group
            group.calls.append(_Call(run, cancel))

    def close(self, *, waits: bool, cancels: bool) -> None:
        """Refuse further calls and end the idle threads. Optionally cancel queued calls, and wait for all."""
        notice_fork()
        cancelled: list[_Call] = []
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.popitem()[0].put(None)
            for group in self._groups.values() if cancels else ():
                cancelled += group.calls
                group.calls.clear()
            threads = list(self._threads)
        for call in cancelled:
            call.cancel()
        for thread in threads if waits else ():
            thread.join()

    def _start_thread(self) -> SimpleQueue[_Group | None]:
        inbox = SimpleQueue[_Group | None]()
        # Free-threaded Python would give the thread its first caller's context for good.
        thread = threading.Thread(
            target=self._serve, args=[inbox], name=self._name, daemon=not self._delays_exit, context=Context()
        )
        thread.start()
        self._threads.add(thread)
        return inbox

    def _serve(self, inbox: SimpleQueue[_Group | None]) -> None:
        while group := self._next_group(inbox):
            while call := self._next_call(group, inbox):
                call.run()
            del group  # An idle thread must not keep a run in memory.
        with self._lock:
            self._threads.discard(threading.current_thread())

    def _next_group(self, inbox: SimpleQueue[_Group | None]) -> _Group | None:
        """Wait for a group that needs a thread. Return None if this thread is to end."""
        for _ in itertools.count() if self._is_lasting else range(EXIT_CHECKS):
            try:
                return inbox.get(timeout=IDLE_S / EXIT_CHECKS)
            except Empty:
                if not threading.main_thread().is_alive():
                    break
        with self._lock:
            self._idle.pop(inbox, None)
            return None if inbox.empty() else inbox.get()

    def _next_call(self, group: _Group, inbox: SimpleQueue[_Group | None]) -> _Call | None:
        """Return a group's next call. If it has none, leave the group and become idle."""
        with self._lock:
            if group.calls:
                return group.calls.popleft()
            group.threads -= 1
            if not group.threads:
                self._groups.pop(group.key, None)
            if self._is_closed:
                inbox.put(None)
            else:
                self._idle[inbox] = None
            return None


def _call[R](
    call: Callable[[], R], succeed: Callable[[R], object], fail: Callable[[BaseException], object]
) -> None:
    try:
        result = call()
    except StopIteration:  # An asyncio future refuses it, and would never end.
        fail(RuntimeError("the function raised StopIteration"))
    except BaseException as error:  # noqa: BLE001 - raised in the caller
        fail(error)
    else:
        succeed(result)


def _reset_all() -> None:
    for pool in list(_pools):
        pool.reset()


after_fork(_reset_all)
