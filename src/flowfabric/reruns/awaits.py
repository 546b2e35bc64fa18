"""Detecting the object that a suspended asyncio task or a thread is blocked on.

Python has no public API for this, so the module reads coroutine frames and private attributes of futures.
A task is idle only if everything that it awaits is known to be the handler's own. Any other wait counts as
work, which at worst keeps the handler on its worker for longer.
"""

import asyncio
import gc
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import Context
from enum import Enum, auto
from traceback import walk_tb
from types import FrameType, FunctionType
from typing import Any, Final, Self

# ruff: noqa: SLF001 - see the module's docstring

THREAD_STILL_S: Final = 0.02
"""The time after which a thread that stays at the same instruction is considered blocked."""
THREAD_BUSY_S: Final = 1.0
"""The maximum time to wait for a running thread to make its next ``Task`` call."""

AWAITED: Final = "_flowfabric_awaited"
"""The attribute of the queue of ``as_completed`` in which a hook lists the futures that it was given."""
_ANYIO_LOCKS: Final = ("Event.", "Lock.", "Semaphore.", "CapacityLimiter.", "Condition.", "MemoryObject")
"""The name prefixes of the AnyIO functions in which a task waits for another task, and not for I/O."""
GENERATOR_STEPS: Final = frozenset({"async_generator_asend", "async_generator_athrow", "coroutine_wrapper"})
_HANDOVERS: Final = ("Event.wait", "Queue.get", "MemoryObject", "UnreliableObjectReceiveStream.__anext__")
"""The name prefixes of the asyncio and AnyIO functions in which one task waits for another's message."""

Framework = Callable[[str], bool]
"""A predicate that takes a module's name and returns whether the module belongs to a framework.

A framework is a library that runs handler code in its own asyncio tasks.
"""


class Join(asyncio.Future[Any]):
    """A future that only the handler's waits, tasks and threads resolve, so a task that awaits it is idle.

    A call that waits for the store or for any other work must use an ordinary future.
    """

    def wake(self) -> None:
        """Resolve the future unless it is already done."""
        if not self.done():
            self.set_result(None)


class State(Enum):
    """The activity of an asyncio task or a thread."""

    IDLE = auto()
    """The asyncio task has finished, or is waiting for a ``Task`` call or another task of the handler."""
    LOCK = auto()
    """The task or thread is waiting for a lock, a semaphore, an event or a queue."""
    SLEEP = auto()
    """The task is sleeping in ``asyncio.sleep``."""
    WORK = auto()
    """The task or thread can run, or is waiting for I/O or for an unrecognised object."""


def state_of(task: asyncio.Task[Any], is_own: Callable[[Any], bool], is_idle: Callable[[Any], bool]) -> State:
    """Return the state of an asyncio task.

    Args:
        task: the task to inspect.
        is_own: a predicate for the other tasks of the same handler, which are classified separately.
        is_idle: a predicate for suspended tasks that are idle regardless of the object they await.
    """
    if task.done():
        return State.IDLE
    awaited = getattr(task, "_fut_waiter", None)
    if awaited is None or awaited.done():
        return State.WORK
    if _is_own_future(awaited, is_own) or is_idle(task):
        return State.IDLE
    frames = frames_of(task)[-2:]
    functions = [(str(frame.f_globals.get("__name__")), frame.f_code.co_name) for frame in frames]
    if functions[-1:] == [("asyncio.tasks", "_wait")] and _is_over(frames[-1].f_locals):
        return State.WORK
    if (joined := _joined(frames, functions)) is not None:
        is_idle_join = all(future.done() or _is_own_future(future, is_own) for future in joined)
        return State.IDLE if is_idle_join else State.WORK
    if any(map(_is_anyio_lock, frames)):
        return State.LOCK
    match functions:
        case [*_, ("asyncio.tasks", "sleep")]:
            return State.SLEEP
        case [*outer, ("asyncio.locks" | "asyncio.queues", _)]:
            is_io = any(module.startswith(("anyio.", "flowfabric.engine.")) for module, _ in outer)
            return State.WORK if is_io else State.LOCK
    return State.WORK


def _is_over(wait: Mapping[str, Any]) -> bool:
    """Return whether the ``asyncio.wait`` with these variables returns in the loop's next iteration."""
    needed = any if wait["return_when"] == asyncio.FIRST_COMPLETED else all
    return needed(future.done() for future in wait["fs"])


def _joined(frames: list[FrameType], functions: list[tuple[str, str]]) -> Iterable[Any] | None:
    """Return the futures that ``wait``, ``as_completed`` or a task group waits for, if these frames do."""
    joined: Iterable[Any] | None = None
    match functions:
        case [*_, ("asyncio.tasks", "_wait")]:
            joined = frames[-1].f_locals.get("fs")
        case [("asyncio.tasks", "_wait_for_one"), ("asyncio.queues", "get")]:
            joined = getattr(frames[-1].f_locals.get("self"), AWAITED, None)
        case [*_, ("asyncio.taskgroups" | "anyio._backends._asyncio", "__aexit__" | "_aexit")]:
            joined = getattr(frames[-1].f_locals.get("self"), "_tasks", None)
    return joined


def _is_anyio_lock(frame: FrameType) -> bool:
    is_anyio = str(frame.f_globals.get("__name__")).startswith("anyio.")
    return is_anyio and frame.f_code.co_qualname.startswith(_ANYIO_LOCKS)


def waits_for_framework(task: asyncio.Task[Any], framework: Framework, *, is_framework_owned: bool) -> bool:
    """Return whether an asyncio task is blocked in framework code, waiting for another framework task.

    Such a task awaits a future, an event, a queue or a stream.

    Args:
        task: the task to inspect.
        framework: a predicate for the framework's modules.
        is_framework_owned: whether the framework started the task. If so, the task's stack may consist of the
            wait alone, without any framework code.
    """
    awaited = getattr(task, "_fut_waiter", None)
    if type(awaited) is not asyncio.Future or any(
        getattr(callback, "__qualname__", "").startswith("_chain_future")
        for callback, _ in awaited._callbacks
    ):
        return False  # the task awaits another task or a thread's future
    for _, frame in reversed(list(_stack(task))):
        module = str(frame.f_globals.get("__name__"))
        if not (
            module.startswith(("asyncio.", "anyio.")) and frame.f_code.co_qualname.startswith(_HANDOVERS)
        ):
            return framework(module)
    return is_framework_owned


def awaited_lock(task: asyncio.Task[Any]) -> object:
    """Return the lock, semaphore, event or queue that a task in state ``LOCK`` is waiting for."""
    frames = frames_of(task)
    return next(filter(_is_anyio_lock, frames), frames[-1]).f_locals.get("self")


def held_locks(tasks: Iterable[asyncio.Task[Any]]) -> set[int]:
    """Return the ids of the locks and semaphores that the asyncio tasks hold through ``async with``."""
    held = set()
    for task in tasks:
        for coroutine, frame in _stack(task):
            # An `async with` block keeps the unbound `__aexit__` and then the lock on the frame's value
            # stack, even while `__aenter__` is still waiting for the lock.
            values = gc.get_referents(coroutine)
            for value, following in zip(values, [*values[1:], None], strict=True):
                if _is_exit(value) and frame.f_code is not value.__code__:
                    held.add(id(following))
    return held


def _is_exit(function: object) -> bool:
    """Return whether a function is the ``__aexit__`` of a lock of asyncio or AnyIO."""
    if type(function) is not FunctionType or function.__name__ != "__aexit__":
        return False
    return function.__module__ == "asyncio.locks" or function.__module__.startswith("anyio.")


def context_of(task: asyncio.Task[Any]) -> Context | None:
    """Return the ``contextvars`` context of a task that awaits a future, or None for any other task."""
    awaited = getattr(task, "_fut_waiter", None)
    return None if awaited is None or awaited.done() else task.get_context()


def has_other_work(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the running event loop has a pending timer or a task besides the current one."""
    timers = getattr(loop, "_scheduled", None)
    return (
        timers is None or len(asyncio.all_tasks(loop)) > 1 or not all(timer.cancelled() for timer in timers)
    )


def _is_own_future(future: Any, is_own: Callable[[Any], bool]) -> bool:
    """Return whether only the handler's own tasks and calls can resolve a future.

    The check looks through ``gather`` and ``shield``, and through a task that directly awaits one of those
    tasks but is no branch, because a library has made it without the event loop's task factory.
    """
    if isinstance(future, Join) or is_own(future):
        return True
    if (awaited := getattr(future, "_fut_waiter", None)) is not None:
        return not awaited.done() and is_own(awaited)
    # A `gather` or `shield` without pending futures resolves in the next loop iteration.
    pending = [child for child in inner_futures(future) if not child.done()]
    return bool(pending) and all(_is_own_future(child, is_own) for child in pending)


def inner_futures(future: Any) -> list[Any]:
    """Return the futures inside a ``gather``, or inside a ``shield`` that has not ended."""
    inner = list(getattr(future, "_children", ()))
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__qualname__", "").startswith("shield.<locals>._outer"):
            cells = dict(zip(callback.__code__.co_freevars, callback.__closure__, strict=True))
            inner += [cells["inner"].cell_contents] if "inner" in cells else []
    return inner


def frames_of(task: asyncio.Task[Any]) -> list[FrameType]:
    """Return the frames in which a task is suspended, outermost first."""
    return [frame for _, frame in _stack(task)]


def frames_ended_by(error: BaseException) -> list[FrameType]:
    """Return the frames through which an exception has passed, outermost first."""
    return [frame for frame, _ in walk_tb(error.__traceback__)]


def _stack(task: asyncio.Task[Any]) -> Iterator[tuple[Any, FrameType]]:
    """Yield the coroutines and async generators in which a task is suspended, outermost first."""
    inner: Any = task.get_coro()
    while inner is not None:
        if (wrapped := getattr(inner, "wrapped", None)) is not None:
            inner = wrapped
        elif type(inner).__name__ in GENERATOR_STEPS:
            inner = next(iter(gc.get_referents(inner)), None)
        elif frame := getattr(inner, "cr_frame", None) or getattr(inner, "ag_frame", None):
            yield inner, frame
            inner = getattr(inner, "cr_await", None) or getattr(inner, "ag_await", None)
        else:
            return


class ThreadWatch:
    """A monitor for a thread that runs handler code between two ``Task`` calls.

    Args:
        ident: the thread's id.
        reports_end: whether the watch is removed when the thread's function returns. Otherwise a thread that
            has exited counts as idle.
    """

    def __init__(self, ident: int, *, reports_end: bool) -> None:
        self._ident = ident
        self._reports_end = reports_end
        self.again()

    def again(self) -> Self:
        """Reset this monitor, because the thread has returned from a ``Task`` method and is running again."""
        self._position: tuple[int, int] | None = None
        self._since = self._moved_at = time.monotonic()
        return self

    def look(self, frames: dict[int, FrameType]) -> State | None:
        """Return the thread's state, or None if the thread is running and may soon call a ``Task`` method."""
        frame, now = frames.get(self._ident), time.monotonic()
        if frame is None and not self._reports_end:
            return State.IDLE
        module = "flowfabric." if frame is None else str(frame.f_globals.get("__name__"))
        if frame is not None and module == "threading" and frame.f_code.co_qualname == "Condition.wait":
            names = frame.f_locals
            event_user = frame.f_back and frame.f_back.f_back
            is_starting = event_user is not None and event_user.f_code.co_qualname == "Thread.start"
            if not is_starting and names.get("waiter") in names["self"]._waiters:
                self._since = now
                return State.LOCK
        elif frame is not None and not module.startswith("flowfabric."):
            if (position := (id(frame), frame.f_lasti)) != self._position:
                self._position, self._moved_at = position, now
            elif now - self._moved_at > THREAD_STILL_S:
                self._since = now
                return State.IDLE if module == "concurrent.futures.thread" else State.WORK
        return State.WORK if now - self._since > THREAD_BUSY_S else None


def thread_states(watches: Iterable[ThreadWatch]) -> set[State | None]:
    """Return the states of the watched threads; see ``ThreadWatch.look``."""
    frames = sys._current_frames()
    return {watch.look(frames) for watch in watches}
