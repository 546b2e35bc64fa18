"""The hooks into asyncio. They are installed while a worker runs, and affect only handler code.

| hook | effect in handler code |
| --- | --- |
| ``tasks`` | the task factory makes each new task a branch, with a hash that is the same in every run |
| ``callbacks`` | ``call_soon`` and ``call_soon_threadsafe`` count callbacks, to detect quiescent code |
| ``timers`` | ``loop.call_at`` passes timers to the gate |
| ``timeouts`` | ``Timeout.reschedule`` sets a timer even for a deadline in the past |
| ``as_completed`` | coroutines start in argument order, not in the order of their addresses |
| ``task groups`` | before Python 3.13, a failed ``TaskGroup`` undoes the cancellation of its parent task |
| ``threads`` | ``loop.run_in_executor`` tracks its threads, which outlive a cancellation |

``verify`` tests each hook on the running loop.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections import Counter
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from types import NoneType
from typing import TYPE_CHECKING, Any, Final

from flowfabric.reruns.activity import NoSlot
from flowfabric.reruns.awaits import State
from flowfabric.reruns.branches import (
    FRAMEWORK,
    UNORDERED,
    Branch,
    BranchCoroutine,
    BranchingRun,
    active_branch,
)
from flowfabric.reruns.calls import ANYIO, ENGINE, SLEEP, TIMEOUT, Timer, current_call
from flowfabric.reruns.gate import Gate
from flowfabric.reruns.services import module_of, note_start

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from types import FrameType

# ruff: noqa: SLF001 - these are asyncio's internals

NAMES: Final = ("tasks", "callbacks", "timers", "timeouts", "as_completed", "task groups", "threads")

executor_caller: Final[ContextVar[Context | None]] = ContextVar("flowfabric_executor_caller", default=None)
"""In a thread of ``run_in_executor``, the context of the handler code that has called it."""

_lock: Final = threading.Lock()
_installed: Final[dict[asyncio.AbstractEventLoop, LoopHooks]] = {}
_users: Final[Counter[asyncio.AbstractEventLoop]] = Counter()
_verified: Final[dict[type, tuple[str, ...]]] = {}
_original_reschedule: Final = asyncio.Timeout.reschedule
_original_on_task_done: Final = getattr(asyncio.TaskGroup, "_on_task_done", None)


def install(loop: asyncio.AbstractEventLoop) -> LoopHooks:
    """Install the hooks for a worker on this event loop. Installations are reference-counted."""
    with _lock:
        if not _installed:
            asyncio.Timeout.reschedule = _reschedule  # type: ignore[method-assign]
            vars(asyncio.tasks)["set"] = _set_in_order
            if sys.version_info < (3, 13):
                asyncio.TaskGroup._on_task_done = _on_task_done  # type: ignore[method-assign]
        if loop not in _installed:
            _installed[loop] = LoopHooks(loop)
        _users[loop] += 1
        return _installed[loop]


def uninstall(loop: asyncio.AbstractEventLoop) -> None:
    """Undo one ``install``. The last call restores asyncio's original behaviour."""
    with _lock:
        _users[loop] -= 1
        if not _users[loop]:
            del _users[loop]
            _installed.pop(loop).remove()
        if not _installed:
            asyncio.Timeout.reschedule = _original_reschedule  # type: ignore[method-assign]
            vars(asyncio.tasks).pop("set", None)
            if sys.version_info < (3, 13):
                asyncio.TaskGroup._on_task_done = _original_on_task_done  # type: ignore[method-assign,assignment]


class LoopHooks:
    """The hooks that are installed on one event loop.

    They replace methods of the loop object, not its class.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._replaced: dict[str, tuple[Any, Any]] = {}
        # asyncio implements call_later with call_at, and uvloop does the reverse.
        timers = "call_at" if isinstance(loop, asyncio.BaseEventLoop) else "call_later"
        self._replace("call_soon", _counting)
        self._replace("call_soon_threadsafe", partial(_counting_in_loop, loop))
        self._replace(timers, partial(_gating, loop, is_absolute=timers == "call_at"))
        self._replace("run_in_executor", _noting_threads)
        self.keep_factory()

    def _replace(self, name: str, wrap: Callable[[Any], Any]) -> None:
        # If the method cannot be replaced, `verify` reports the missing hook later.
        with suppress(AttributeError, TypeError):
            before, hook = vars(self._loop).get(name), wrap(getattr(self._loop, name))
            setattr(self._loop, name, hook)
            self._replaced[name] = before, hook

    def keep_factory(self) -> None:
        """Reinstall FlowFabric's task factory if the application has replaced it.

        The application's factory is wrapped, so it stays in effect.
        """
        with suppress(NotImplementedError):
            if not isinstance(factory := self._loop.get_task_factory(), BranchTaskFactory):
                self._loop.set_task_factory(BranchTaskFactory(factory))

    def remove(self) -> None:
        """Remove the hooks. A hook that other code has since wrapped stays in place, without effect."""
        for name, (before, hook) in self._replaced.items():
            if vars(self._loop).get(name) is hook:
                delattr(self._loop, name) if before is None else setattr(self._loop, name, before)
        with suppress(NotImplementedError):
            if isinstance(factory := self._loop.get_task_factory(), BranchTaskFactory):
                self._loop.set_task_factory(factory.inner)


def _current_gate() -> tuple[Branch, Gate] | None:
    """Return the current branch and the ``Gate`` that orders its events.

    Return None if the current code is not handler code, or is inside a ``Task`` method.
    """
    branch = active_branch.get()
    if branch is None or branch.gate is None or branch.run.is_over or current_call.get() is not None:
        return None
    return (branch, branch.gate) if branch.run.loop is asyncio._get_running_loop() else None


# Tasks


class BranchTask(asyncio.Task[Any]):
    """An asyncio task whose hash is the same in every run.

    This gives the sets of tasks in ``asyncio.wait`` and ``TaskGroup`` a reproducible iteration order.
    """

    def __init__(self, coroutine: Any, **options: Any) -> None:
        self._hash: int = coroutine.task_hash
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._hash


def new_task(coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    """Create a ``BranchTask`` if the coroutine has a stable hash, or else an ordinary asyncio task."""
    has_hash = getattr(coroutine, "task_hash", None) is not None
    return (BranchTask if has_hash else asyncio.Task)(coroutine, **options)


class BranchTaskFactory:
    """A task factory that wraps the previous factory and turns a handler's tasks into branches."""

    def __init__(self, inner: Callable[..., Any] | None) -> None:
        self.inner = self._make = inner
        if sys.version_info >= (3, 12) and inner is asyncio.eager_task_factory:
            self._make = asyncio.create_eager_task_factory(new_task)

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        """Create an asyncio task."""
        parent, token = active_branch.get(), None
        if parent is not None and current_call.get() is None:
            # After the handler has ended, a branch's new tasks share it, and must not reset the flag.
            is_cleaning_up = not isinstance(sys.exception(), (Exception, NoneType))
            parent.is_cleaning_up = is_cleaning_up or (parent.run.is_over and parent.is_cleaning_up)
            if not (parent.run.is_over or _is_branch(coroutine)):
                if (wrapped := _as_branch(parent, coroutine, sys._getframe(1))) is None:
                    token = current_call.set(ENGINE)
                coroutine = wrapped or coroutine
        try:
            if self._make is None:
                return new_task(coroutine, loop=loop, **options)
            return self._make(loop, coroutine, **options)
        finally:
            if token is not None:
                current_call.reset(token)

    def __getattr__(self, name: str) -> Any:
        # Libraries inspect the factory to detect eager tasks.
        return getattr(self.inner, name)


def _is_branch(coroutine: Any) -> bool:
    """Return whether a coroutine is already a branch, even inside another task factory's wrapper."""
    return hasattr(coroutine, "task_hash")


def _as_branch(parent: Branch, coroutine: Any, creator: FrameType | None) -> BranchCoroutine | None:
    """Wrap the coroutine of a task that handler code creates. Return None for the engine's own tasks."""
    frame = getattr(coroutine, "cr_frame", None)
    module = "" if frame is None else module_of(frame)
    is_wait_for, caller_of_factory = False, creator
    while creator is not None and module_of(creator).startswith("asyncio."):
        is_wait_for |= creator.f_code.co_name == "wait_for"
        creator = creator.f_back
    is_ours = module.startswith("flowfabric.")
    if is_ours and not is_wait_for and creator and module_of(creator).startswith("flowfabric."):
        return None

    while creator is not None and module_of(creator).startswith(("asyncio.", "anyio.")):
        creator = creator.f_back
    package = parent.run.package
    if parent.framework is not None and creator is not None and parent.framework(module_of(creator)):
        caller = UNORDERED if parent.caller is UNORDERED else FRAMEWORK
        branch = Branch(parent.run, parent.path, caller, parent)
        note_start(branch, coroutine, caller_of_factory)
        return BranchCoroutine(coroutine, branch, is_concurrent=True)

    path, is_in_order = parent.path, parent.is_calling
    function = str(getattr(coroutine, "__name__", type(coroutine).__name__))
    if parent.run.has_old_names:
        is_in_order &= not is_ours or module == "flowfabric.task.task"
        if is_in_order and not is_ours:
            path = parent.path_below(function)
    # Two kinds of asyncio task get no branch path of their own. The first kind runs the awaitable of
    # `wait_for`, and exists only on Python 3.11. The second kind runs a `Task` method, and belongs to the
    # branch that called the method.
    elif not (is_wait_for or module.startswith("flowfabric.task.")):
        # An asyncio task that is created in an event loop callback also has a reproducible order.
        is_in_order |= parent.caller is not UNORDERED and asyncio.current_task() is None
        if is_in_order:
            path = parent.path_below(_label(function, module, package))
    branch = Branch(parent.run, path, None if is_in_order else UNORDERED, parent)
    note_start(branch, coroutine, caller_of_factory)
    return BranchCoroutine(coroutine, branch, is_concurrent=not is_wait_for)


def _label(function: str, module: str, own_package: str) -> str:
    """Return the name for a branch, which is normally the name of its function.

    For a library's private function, the package name is used instead, because private names change between
    releases.
    """
    package, *inner = module.split(".")
    if package in (own_package, "__main__", ""):
        return function if module else "task"
    return package if any(name.startswith("_") for name in (function, *inner)) else function


# Callbacks


def _counting(call_soon: Callable[..., Any]) -> Callable[..., Any]:
    def counting(callback: Any, *args: Any, context: Context | None = None) -> Any:
        branch = active_branch.get() if context is None else context.get(active_branch)
        if branch is not None:
            call = current_call.get() if context is None else context.get(current_call)
            if call is None:
                branch.run.moves += 1
                if branch.gate is not None:
                    branch.gate.code.moves += 1
        return call_soon(callback, *args, context=context)

    return counting


def _counting_in_loop(loop: asyncio.AbstractEventLoop, call_soon: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``call_soon_threadsafe`` so that it counts the callbacks scheduled from the loop's own thread.

    For example, asyncio schedules such a callback to close an async generator.
    """
    counting = _counting(call_soon)

    def in_loop(callback: Any, *args: Any, context: Context | None = None) -> Any:
        return (counting if asyncio._get_running_loop() is loop else call_soon)(
            callback, *args, context=context
        )

    return in_loop


# Timers


def _gating(
    loop: asyncio.AbstractEventLoop, start: Callable[..., Any], *, is_absolute: bool
) -> Callable[..., Any]:
    def gating(when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        current = _current_gate()
        if current is None or (context is not None and context.get(active_branch) is None):
            return start(when, callback, *args, context=context)
        branch, gate = current
        delay_s = when - loop.time() if is_absolute else when
        kind = _kind_of(callback, branch.run.package)
        owners = (getattr(callback, "__self__", None), *args[:1])
        # Before Python 3.13, `as_completed` keeps its timeout state in a closure.
        if getattr(callback, "__qualname__", "").startswith("as_completed."):
            owners += tuple(cell.cell_contents for cell in callback.__closure__)
        fire = partial(_fire, loop, kind, context or copy_context(), callback, *args)
        timer = Timer(kind, branch, delay_s, fire, owners)
        if not gate.add_timer(timer):
            return start(when, callback, *args, context=context)
        timer.handle = start(when, gate.ring, timer, context=Context())
        gate.start_timer(timer)
        return timer

    return gating


def _kind_of(callback: Any, own_package: str) -> str:
    """Return a timer's kind: ``SLEEP``, ``TIMEOUT``, or the name of the library that set the timer.

    Timers of each kind are numbered separately, so a library's timers cannot change the keys of the handler's
    own timers.
    """
    package = str(getattr(callback, "__module__", None) or "asyncio").partition(".")[0]
    if package in ("asyncio", "_asyncio", own_package, "__main__"):
        return SLEEP if getattr(callback, "__name__", "") == "_set_result_unless_cancelled" else TIMEOUT
    return package


def _fire(loop: asyncio.AbstractEventLoop, kind: str, context: Context, callback: Any, *args: Any) -> None:
    # A re-run may fire a timer early, but an AnyIO cancel scope compares its deadline with the clock. So move
    # the deadline to the present.
    scope: Any = getattr(callback, "__self__", None)
    if kind == ANYIO and hasattr(scope, "_deadline"):
        scope._deadline = min(scope._deadline, loop.time())
    try:
        context.run(callback, *args)
    except Exception as error:  # noqa: BLE001 - report the error as the event loop does for any callback
        loop.call_exception_handler({"message": f"Exception in callback {callback!r}", "exception": error})


def _reschedule(self: Any, when: float | None) -> None:
    _original_reschedule(self, when)
    current = None if when is None or isinstance(self._timeout_handler, Timer) else _current_gate()
    if when is not None and current is not None:
        self._timeout_handler.cancel()
        self._timeout_handler = current[0].run.loop.call_at(when, self._on_timeout)
        current[1].timers.has_missed_one |= not isinstance(self._timeout_handler, Timer)


# as_completed


def _set_in_order(*items: Any) -> Any:
    """Act as the ``set`` of ``asyncio.tasks``, so that ``as_completed`` keeps its argument order."""
    if items and active_branch.get() is not None:
        caller = sys._getframe(1).f_code.co_qualname
        if caller in ("as_completed", "_AsCompletedIterator.__init__") and _current_gate():
            return dict.fromkeys(*items)
    return set(*items)


# Task groups


def _on_task_done(self: Any, task: asyncio.Task[Any]) -> None:
    """Uncancel the parent task of a ``TaskGroup`` that fails while it is exiting.

    Otherwise the leftover cancellation request would make later timeouts misbehave.
    """
    assert _original_on_task_done is not None
    was_requested = self._parent_cancel_requested
    _original_on_task_done(self, task)
    if self._exiting and self._parent_cancel_requested and not was_requested and active_branch.get():
        self._parent_task.uncancel()


# Threads


def _noting_threads(run_in_executor: Callable[..., Any]) -> Callable[..., Any]:
    def noting(executor: Executor | None, function: Any, *args: Any) -> Any:
        branch = active_branch.get()
        is_thread = executor is None or isinstance(executor, ThreadPoolExecutor)
        if branch is None or branch.run.is_over or not is_thread or current_call.get() is not None:
            return run_in_executor(executor, function, *args)
        begun, caller = threading.Event(), copy_context()

        def call() -> Any:
            begun.set()
            token = executor_caller.set(caller)
            try:
                return function(*args)
            finally:
                executor_caller.reset(token)
                ended()

        ended = branch.run.add_thread()
        try:
            future = run_in_executor(executor, call)
        except BaseException:
            ended()
            raise
        future.add_done_callback(lambda _: begun.is_set() or ended(), context=Context())
        return future

    return noting


# The start-up check


async def verify() -> tuple[str, ...]:
    """Return the names of the installed hooks that do not work with this Python and event loop."""
    kind = type(asyncio.get_running_loop())
    if kind not in _verified:
        checks = (
            _has_tasks,
            _has_callbacks,
            _has_timers,
            _has_timeouts,
            _has_as_completed,
            _has_groups,
            _has_threads,
        )
        _verified[kind] = tuple(
            [name for name, check in zip(NAMES, checks, strict=True) if not await _passes(check)]
        )
    return _verified[kind]


async def _passes(check: Callable[[Branch, Gate], Coroutine[Any, Any, bool]]) -> bool:
    with BranchingRun(NoSlot()) as run:
        gate = run.root.gate = Gate(run, None)
        try:
            return await check(run.root, gate)
        except Exception:  # noqa: BLE001 - a change in asyncio may cause any error
            return False


async def _has_tasks(root: Branch, gate: Gate) -> bool:
    """Check that a new task becomes a branch, and that the object it awaits can be detected."""
    event = asyncio.Event()
    waiting = asyncio.create_task(event.wait())
    joining = asyncio.create_task(asyncio.wait([waiting]))
    await asyncio.sleep(0)
    seen = gate.code.branches > 0, root.run.state_of(waiting), root.run.state_of(joining)
    event.set()
    await joining
    return seen == (True, State.LOCK, State.IDLE)


async def _has_callbacks(root: Branch, gate: Gate) -> bool:
    """Check that futures and tasks schedule their callbacks through the hook."""
    future = root.run.loop.create_future()
    future.add_done_callback(id)
    future.set_result(None)
    await asyncio.sleep(0)
    return gate.code.moves == 2  # noqa: PLR2004 - the future and the task each schedule one callback


async def _has_timers(root: Branch, gate: Gate) -> bool:
    loop = root.run.loop
    handles = [loop.call_later(60, int), loop.call_at(loop.time() + 60, int)]
    count = len(gate.timers.pending)
    sleeping = asyncio.sleep(60)
    sleeping.send(None)
    kinds = {timer.kind for timer in gate.timers.pending.values()}
    sleeping.close()
    for handle in handles:
        handle.cancel()
    return count == len(handles) and SLEEP in kinds


async def _has_timeouts(root: Branch, gate: Gate) -> bool:
    async with asyncio.timeout(-1):  # noqa: ASYNC100 - the block ends before the timeout can fire
        return bool(gate.timers.pending)


async def _has_as_completed(root: Branch, gate: Gate) -> bool:
    numbers = range(16)
    coroutines = [asyncio.sleep(0, number) for number in numbers]
    return [await future for future in asyncio.as_completed(coroutines)] == list(numbers)


async def _has_groups(root: Branch, gate: Gate) -> bool:
    async def fail() -> None:
        raise LookupError

    async def count_cancellations() -> int:
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                _ = group.create_task(fail())
        task = asyncio.current_task()
        return 1 if task is None else task.cancelling()

    return not (await asyncio.gather(count_cancellations()))[0]


class _Unstarted(ThreadPoolExecutor):
    """An executor that starts no thread."""

    def submit(self, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        return Future()


async def _has_threads(root: Branch, gate: Gate) -> bool:
    future = root.run.loop.run_in_executor(_Unstarted(), int)
    is_noted = bool(root.run.running_threads)
    future.cancel()
    return is_noted
