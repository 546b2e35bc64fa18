"""A portal through which threads run coroutines in an event loop that has its own thread.

- A call blocks only the calling thread. If the call is interrupted, its coroutine is cancelled.
- The loop starts with the first ``open`` and stops with the last ``close``. Calls in flight then fail.
- A call from the loop's own thread would deadlock, so it is rejected.
- A forked process does not inherit the loop's thread. Its first call has to open the portal again.
"""

import asyncio
import inspect
import sys
import threading
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, Concatenate, Final, Self

from flowfabric.client.run_calls import handler_calls
from flowfabric.engine.event_loop import OwnerLoop, running_loop
from flowfabric.reruns.calls import engine_code
from flowfabric.util.forks import after_fork, notice_fork

NOT_STARTED: Final = "FlowFabric is not started: use `with ff:` or call `ff.start()` first"
INSIDE: Final = "a blocking call would deadlock here; in an async function use flowfabric.FlowFabric"
GEVENT: Final = (
    "flowfabric.sync needs a real thread for its event loop, but gevent has patched the threading module. "
    "Use a server with threads, such as Gunicorn's gthread workers, or call the HTTP API directly."
)


class Portal:
    """An event loop in a dedicated thread, which runs from the first ``open`` until the last ``close``.

    Args:
        before_call: a function that runs in the calling thread before each call, and may open the portal.

    Attributes:
        is_inherited: whether the portal was open when this process was forked, and its app is yet to restart.
    """

    def __init__(self, before_call: Callable[[], None] = lambda: None) -> None:
        self._before_call = before_call
        self._is_kept_open = self.is_inherited = False
        self._lock, self._start_lock = threading.RLock(), threading.RLock()
        self._users = 0
        self._thread: threading.Thread | None = None
        self._owner: OwnerLoop | None = None
        _portals.add(self)

    @property
    def start_lock(self) -> threading.RLock:
        """The lock that ``before_call`` holds while it starts the app. A forked process has a new one."""
        notice_fork()
        return self._start_lock

    @property
    def is_open(self) -> bool:
        """Whether the loop is running, or will be restarted by the next call."""
        return self._owner is not None or self.is_inherited

    @property
    def is_running(self) -> bool:
        """Whether the loop's thread is running in this process."""
        return self._thread is not None

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop, or None if the portal is closed."""
        return None if self._owner is None else self._owner.loop

    @property
    def has_users(self) -> bool:
        """Whether an ``open`` of this process has not been followed by a completed ``close``."""
        return self._users > self._is_kept_open

    def keep_open(self) -> None:
        """Run the event loop until the process ends, without counting as a user."""
        notice_fork()
        with self._lock:
            if not self._is_kept_open:
                self.open()
                self._is_kept_open = True

    def open(self) -> OwnerLoop:
        """Start the event loop, or increase its use count if it is already running, and return it."""
        notice_fork()
        with self._lock:
            self._users += 1
            if self._thread is None:
                running = threading.Event()
                self._thread = threading.Thread(
                    target=self._run, args=(running,), name="flowfabric loop", daemon=True
                )
                self._thread.start()
                running.wait()
            assert self._owner is not None
            return self._owner

    def close(self) -> None:
        """Stop the event loop if ``close`` has now been called as many times as ``open``."""
        with self._lock:
            try:
                if self._users > 1 or self._is_kept_open or self._owner is None:
                    return
                thread, self._thread = self._thread, None
                owner, self._owner = self._owner, None
                if thread is not None:
                    owner.loop.call_soon_threadsafe(owner.loop.stop)
                    thread.join()
            finally:
                # Count last: a thread that the loop waits for must not try to open the portal meanwhile.
                self._users -= self.has_users

    def _run(self, running: threading.Event) -> None:
        with asyncio.Runner() as runner:  # closing the runner cancels the remaining tasks
            loop = runner.get_loop()

            def begin() -> None:
                self._owner = OwnerLoop()
                running.set()

            loop.call_soon(begin)
            loop.run_forever()

    def reset(self) -> None:
        """Reset the portal in a forked process, which lacks the loop's thread."""
        self.is_inherited = self.is_open
        self._lock, self._start_lock = threading.RLock(), threading.RLock()
        self._users, self._thread, self._owner = 0, None, None
        self._is_kept_open = False

    def call[T](self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine in the loop and return its result.

        Raises:
            RuntimeError: the portal is not open, or the caller is the loop's own thread.
            Unavailable: the loop stopped before the coroutine finished, or is no longer running.
        """
        return self._require_open().call(make)

    def call_journalled[T](self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine and return its result, like ``call``.

        Inside a handler, the coroutine runs in the worker's event loop instead, so that its calls are
        journalled.
        """
        if (calls := handler_calls()) is None:
            return self.call(make)
        if running_loop() is calls.loop:
            # The call cannot be journalled: it comes from an async handler, and blocks the event loop that
            # journalling needs.
            with engine_code():
                return self.call(make)
        self._require_open()
        return calls.block(make)

    def _require_open(self) -> OwnerLoop:
        self.require_outside()
        self._before_call()
        owner = self._owner
        if owner is None:
            raise RuntimeError(NOT_STARTED)
        return owner

    def require_outside(self) -> None:
        """Raise ``RuntimeError`` if called from the loop's own thread."""
        notice_fork()
        if self._owner is not None and self._owner.loop is running_loop():
            monkey = sys.modules.get("gevent.monkey")
            raise RuntimeError(GEVENT if monkey and monkey.is_module_patched("threading") else INSIDE)

    def tell(self, callback: Callable[[], object]) -> None:
        """Schedule a callback in the loop without waiting for it. Do nothing if the loop has stopped."""
        notice_fork()
        if self._thread is not None and self._owner is not None:
            self._owner.loop.call_soon_threadsafe(callback)


_portals: weakref.WeakSet[Portal] = weakref.WeakSet()


def _reset_all() -> None:
    for portal in list(_portals):
        portal.reset()


after_fork(_reset_all)


class Twin[T]:
    """The base class of synchronous wrappers, which call an async object through a portal."""

    def __init__(self, portal: Portal, inner: T) -> None:
        self._portal = portal
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner)


def blocking[**P, T](method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """Return a blocking version of an async method, with the same signature and docstring."""
    return blocking_twin(lambda _, result: result, method)


def journalled[**P, T](
    method: Callable[Concatenate[Any, P], Awaitable[T]],
) -> Callable[Concatenate[Any, P], T]:
    """Return a blocking version of an async method whose calls are journalled in a handler."""
    return blocking_twin(lambda _, result: result, method, is_journalled=True)


def blocking_twin[T, W, **P](
    twin: Callable[[Portal, T], W],
    method: Callable[Concatenate[Any, P], Awaitable[T]],
    *,
    is_journalled: bool = False,
) -> Callable[Concatenate[Any, P], W]:
    """Return a blocking version of an async method, which wraps the method's result with ``twin``."""

    def call(self: Twin[Any], /, *args: P.args, **kwargs: P.kwargs) -> W:
        # Look the method up by name, because a subclass may override it.
        bound = getattr(self._inner, method.__name__)
        run = self._portal.call_journalled if is_journalled else self._portal.call
        return twin(self._portal, run(lambda: bound(*args, **kwargs)))

    # Avoid ``functools.wraps``: tools that unwrap, such as mocks, would see a coroutine function.
    call.__name__, call.__qualname__, call.__doc__ = method.__name__, method.__qualname__, method.__doc__
    vars(call)["__signature__"] = inspect.signature(method)
    return call


class Each[T]:
    """A blocking iterator over an async iterator."""

    def __init__(
        self,
        portal: Portal,
        source: AsyncIterator[T] | AsyncGenerator[T],
        *,
        is_journalled: bool = False,
    ) -> None:
        self._portal = portal
        self._call = portal.call_journalled if is_journalled else portal.call
        self._source = source

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        items = self._call(self._step)
        if not items:
            raise StopIteration
        return items[0]

    async def _step(self) -> tuple[T, ...]:
        try:
            return (await anext(self._source),)
        except StopAsyncIteration:
            return ()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the underlying async iterator. Calling this more than once is harmless."""
        finish = getattr(self._source, "aclose", None)
        if finish is not None and self._portal.is_open:
            self._portal.call(finish)
