"""From threads into an event loop that runs in a thread of its own, and back with the answer.

- A call blocks its own thread and no other. One that is interrupted cancels its work in the loop.
- The loop begins with the first who opens the portal and ends with the last who closes it; calls
  that are under way then fail.
- The loop's own thread must not wait for itself, so a call from there is refused.
- A forked process has no such thread. Its first call starts what was started in the process before.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
import weakref
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar

from flowfabric.client.run_calls import handler_calls
from flowfabric.engine.event_loop import OwnerLoop, running_loop
from flowfabric.handlers.calls import engine_code

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine

P = ParamSpec("P")
T = TypeVar("T")
W = TypeVar("W")

NOT_STARTED: Final = "FlowFabric is not started: use `with ff:` or call `ff.start()` first"
INSIDE: Final = "a blocking call would wait for itself here; in an async function use flowfabric.FlowFabric"


class Portal:
    """An event loop in a thread, for as long as somebody has it open.

    Args:
        start_again: opens the portal, and starts all that works in its loop, in a process that was
            forked while it was open. Without it, calls are refused there.
    """

    def __init__(self, start_again: Callable[[], None] | None = None) -> None:
        self._start_again = start_again
        self._lock = threading.RLock()
        self._users = 0
        self._thread: threading.Thread | None = None
        self._owner: OwnerLoop | None = None
        _portals.add(self)

    @property
    def is_open(self) -> bool:
        """Whether the loop runs, or will run again with the next call."""
        return self._owner is not None

    @property
    def is_running(self) -> bool:
        """Whether the loop runs."""
        return self._thread is not None

    def open(self) -> None:
        """Begin the loop, or take part in one that runs."""
        with self._lock:
            self._users += 1
            if self._thread is None:
                running = threading.Event()
                self._thread = threading.Thread(
                    target=self._run, args=(running,), name="flowfabric loop", daemon=True
                )
                self._thread.start()
                running.wait()

    def close(self) -> None:
        """End the loop once everybody who opened the portal has closed it."""
        with self._lock:
            self._users = max(0, self._users - 1)
            if self._users or self._owner is None:
                return
            thread, self._thread = self._thread, None
            owner, self._owner = self._owner, None
            if thread is not None:
                owner.loop.call_soon_threadsafe(owner.loop.stop)
                thread.join()

    def _run(self, running: threading.Event) -> None:
        with asyncio.Runner() as runner:  # it cancels what is left when it closes
            loop = runner.get_loop()

            def begin() -> None:
                self._owner = OwnerLoop()
                running.set()

            loop.call_soon(begin)
            loop.run_forever()

    def after_fork(self) -> None:
        """Begin anew with the next call, in a process that was forked: the thread is not here."""
        self._lock = threading.RLock()
        self._users, self._thread = 0, None

    def call(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Carry out a coroutine in the loop and return its result.

        Raises:
            RuntimeError: the portal is not open, or this is the loop's own thread.
            Unavailable: the loop ended before the work did, or does nothing any more.
        """
        return self._require_open().call(make)

    def call_journalled(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Like ``call``, but inside a handler the coroutine runs in the worker's loop and is journalled."""
        if (calls := handler_calls()) is None:
            return self.call(make)
        if running_loop() is calls.loop:  # an async handler blocks the loop in which its journal works
            with engine_code():
                return self.call(make)
        self._require_open()
        return calls.block(make)

    def _require_open(self) -> OwnerLoop:
        self.require_outside()
        if self._thread is None and self._owner is not None and self._start_again is not None:
            self._start_in_this_process(self._start_again)
        owner = self._owner
        if owner is None:
            raise RuntimeError(NOT_STARTED)
        return owner

    def _start_in_this_process(self, start: Callable[[], None]) -> None:
        with self._lock:
            inherited = self._owner
            if self._thread is None and inherited is not None:
                try:
                    start()
                except BaseException:
                    self._owner = inherited  # the next call is to learn the reason, too
                    raise

    def require_outside(self) -> None:
        """Refuse the loop's own thread.

        Raises:
            RuntimeError: this is it.
        """
        if self._owner is not None and self._owner.loop is running_loop():
            raise RuntimeError(INSIDE)

    def tell(self, act: Callable[[], object]) -> None:
        """Have something done in the loop, without waiting for it. Does nothing once it has ended."""
        if self._thread is not None and self._owner is not None:
            self._owner.loop.call_soon_threadsafe(act)


_portals: weakref.WeakSet[Portal] = weakref.WeakSet()


def _after_fork() -> None:
    for portal in list(_portals):
        portal.after_fork()


os.register_at_fork(after_in_child=_after_fork)


class Twin(Generic[T]):
    """The blocking face of an async object that lives behind a portal."""

    def __init__(self, portal: Portal, inner: T) -> None:
        self._portal = portal
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner)


def blocking(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """The method of a twin that blocks until this one has returned, with its arguments and its docstring."""
    return blocking_twin(lambda _, result: result, method)


def journalled(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """The same for a method that a handler journals."""
    return blocking_twin(lambda _, result: result, method, is_journalled=True)


def blocking_twin(
    twin: Callable[[Portal, T], W],
    method: Callable[Concatenate[Any, P], Awaitable[T]],
    *,
    is_journalled: bool = False,
) -> Callable[Concatenate[Any, P], W]:
    """The same for a method whose result needs a twin of its own."""

    def call(self: Twin[Any], /, *args: P.args, **kwargs: P.kwargs) -> W:
        bound = getattr(self._inner, method.__name__)  # a subclass may have its own
        carry = self._portal.call_journalled if is_journalled else self._portal.call
        return twin(self._portal, carry(lambda: bound(*args, **kwargs)))

    # Not ``functools.wraps``: whoever unwraps, as mocks do, would take it for a coroutine function.
    call.__name__, call.__qualname__, call.__doc__ = method.__name__, method.__qualname__, method.__doc__
    vars(call)["__signature__"] = inspect.signature(method)
    return call


class Each(Generic[T]):
    """What an async iterator yields, one by one; each step blocks."""

    def __init__(
        self,
        portal: Portal,
        source: AsyncIterator[T] | AsyncGenerator[T, None],
        *,
        is_journalled: bool = False,
    ) -> None:
        self._portal = portal
        self._call = portal.call_journalled if is_journalled else portal.call
        self._source = source

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        found = self._call(self._step)
        if not found:
            raise StopIteration
        return found[0]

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
        """Let go of what the iterator holds. Harmless when repeated."""
        finish = getattr(self._source, "aclose", None)
        if finish is not None and self._portal.is_open:
            self._portal.call(finish)
