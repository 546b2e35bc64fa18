"""The task factory, which makes each asyncio task of a handler a branch with the same name in every run.

Names do not depend on libraries that only watch: this factory stays outside theirs, and looks through the
coroutines in which they wrap the handler's.
"""

import asyncio
import inspect
import sys
from collections.abc import Callable
from types import CellType, CoroutineType, FrameType, NoneType
from typing import Any, Final

from flowfabric.reruns.branches import FRAMEWORK, UNORDERED, Branch, BranchCoroutine, active_branch
from flowfabric.reruns.calls import ENGINE, current_call, next_tick
from flowfabric.reruns.lifetimes.services import module_of, note_start
from flowfabric.reruns.lifetimes.stopped_members import spared_now
from flowfabric.reruns.lifetimes.survivors import warn_of_predecessor
from flowfabric.reruns.loop.future_sets import RANK

_NO_WRAPPERS: Final = ("__main__", "asyncio", "anyio", "flowfabric")
"""The packages, besides the handler's own, whose coroutines are never taken for wrappers."""


class BranchTask(asyncio.Task[Any]):
    """An asyncio task whose hash is the same in every run.

    This gives the sets of tasks in ``asyncio.wait`` and ``TaskGroup`` a reproducible iteration order.
    """

    def __init__(self, coroutine: Any, **options: Any) -> None:
        self.task_hash: int = coroutine.task_hash
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self.task_hash


def new_task(coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    """Create a ``BranchTask`` if the coroutine has a stable hash, or else an ordinary asyncio task."""
    has_hash = getattr(coroutine, "task_hash", None) is not None
    return (BranchTask if has_hash else asyncio.Task)(coroutine, **options)


class BranchTaskFactory:
    """A task factory that wraps the previous factory and turns a handler's tasks into branches.

    Attributes:
        is_outermost: whether the event loop calls it. Otherwise a later factory does, and it only delegates.
    """

    is_outermost = True

    def __init__(self, inner: Callable[..., Any] | None) -> None:
        self.inner = self._make = inner
        if inner is asyncio.eager_task_factory:
            self._make = asyncio.create_eager_task_factory(new_task)

    def __call__(
        self, loop: asyncio.AbstractEventLoop, coroutine: Any, *, make: Any = None, **options: Any
    ) -> Any:
        """Create an asyncio task."""
        parent, token, rank = active_branch.get(), None, 0
        if parent is not None and self.is_outermost and current_call.get() is None:
            # After the handler has ended, a branch's new tasks share it, and must not reset the flag.
            is_cleaning_up = not isinstance(sys.exception(), (Exception, NoneType))
            parent.is_cleaning_up = is_cleaning_up or (parent.run.is_over and parent.is_cleaning_up)
            if not parent.run.is_over:
                inner, wrappers = _unwrapped(coroutine, parent.run.package)
                if not _is_branch(inner):
                    named = (coroutine, ()) if parent.run.has_old_order else (inner, wrappers)
                    creator = sys._getframe(1)  # noqa: SLF001 - only the stack shows who starts the task
                    if (wrapped := _as_branch(parent, coroutine, *named, creator)) is None:
                        token = current_call.set(ENGINE)
                    coroutine, rank = wrapped or coroutine, next_tick()
        try:
            if make is not None or self._make is None:
                task = (make or new_task)(coroutine, loop=loop, **options)
            else:
                task = self._make(loop, coroutine, **options)
        finally:
            if token is not None:
                current_call.reset(token)
        if rank:
            setattr(task, RANK, rank)
        return task

    def __getattr__(self, name: str) -> Any:
        # Libraries inspect the factory to detect eager tasks. AnyIO then takes the constructor from its
        # closure, to start a task that is not eager, which must become a branch too.
        value = getattr(self.inner, name)
        if name == "__closure__" and value and self.inner.__module__ == "asyncio.tasks":
            return (CellType(_LazyConstructor(self, value[0].cell_contents)),)
        return value


class _LazyConstructor:
    """A constructor of tasks that are branches, and start in the event loop's next iteration."""

    def __init__(self, factory: BranchTaskFactory, constructor: Any) -> None:
        self._factory, self._make = factory, new_task if constructor is asyncio.Task else constructor

    def __call__(self, coroutine: Any, *, loop: asyncio.AbstractEventLoop, **options: Any) -> Any:
        return self._factory(loop, coroutine, make=self._make, **options)


def _is_branch(coroutine: Any) -> bool:
    """Return whether a coroutine is already a branch, even inside another task factory's wrapper."""
    return hasattr(coroutine, "task_hash")


def _unwrapped(coroutine: Any, own_package: str) -> tuple[Any, tuple[str, ...]]:
    """Return the coroutine inside other packages' wrappers, and the modules of those wrappers.

    A wrapper is a coroutine that was given exactly one other coroutine, which has not started.
    """
    wrappers: tuple[str, ...] = ()
    while type(coroutine) is CoroutineType and (frame := coroutine.cr_frame) is not None:
        module = module_of(frame)
        if module.partition(".")[0] in (own_package, *_NO_WRAPPERS):
            break
        inner = [value for value in frame.f_locals.values() if _is_unstarted(value)]
        if len(inner) != 1:
            break
        coroutine, wrappers = inner[0], (*wrappers, module, "wrapt.")
    return coroutine, wrappers


def _is_unstarted(value: Any) -> bool:
    if type(value) is CoroutineType:
        return inspect.getcoroutinestate(value) == inspect.CORO_CREATED
    return type(value) is BranchCoroutine


def _as_branch(
    parent: Branch, coroutine: Any, named: Any, wrappers: tuple[str, ...], creator: FrameType | None
) -> BranchCoroutine | None:
    """Wrap the coroutine of a task that handler code creates. Return None for the engine's own tasks.

    Args:
        parent: the branch that creates the task.
        coroutine: the task's coroutine.
        named: the coroutine that gives the branch its name.
        wrappers: the modules of the wrappers between the two, whose frames are passed over.
        creator: the frame that has called the task factory.
    """
    if creator is not None and module_of(creator) == __name__:
        creator = creator.f_back
    frame = getattr(named, "cr_frame", None)
    module = "" if frame is None else module_of(frame)
    caller_of_factory = creator
    passed = tuple(one for one in wrappers if not (parent.framework and parent.framework(one)))
    while creator is not None and module_of(creator).startswith(("asyncio.", *passed)):
        creator = creator.f_back
    is_ours = module.startswith("flowfabric.")
    if is_ours and creator and module_of(creator).startswith("flowfabric."):
        return None

    while creator is not None and module_of(creator).startswith(("asyncio.", "anyio.", *passed)):
        creator = creator.f_back
    package = parent.run.package
    if parent.framework is not None and creator is not None and parent.framework(module_of(creator)):
        caller = UNORDERED if parent.caller is UNORDERED else FRAMEWORK
        branch = Branch(parent.run, parent.path, caller, parent)
        note_start(branch, named, caller_of_factory, passed)
        return BranchCoroutine(coroutine, branch, is_concurrent=True)

    path, is_in_order = parent.path, parent.is_calling
    function = str(getattr(named, "__name__", type(named).__name__))
    if parent.run.has_old_names:
        is_in_order &= not is_ours or module == "flowfabric.task.task"
        if is_in_order and not is_ours:
            path = parent.path_below(function)
    # An asyncio task that runs a `Task` method gets no path of its own, as it belongs to the calling branch.
    elif not module.startswith("flowfabric.task."):
        # An asyncio task that is created in an event loop callback also has a reproducible order.
        is_in_order |= parent.caller is not UNORDERED and asyncio.current_task() is None
        if is_in_order:
            path = parent.path_below(_label(function, module, package))
            warn_of_predecessor(path, function)
    branch = Branch(parent.run, path, None if is_in_order else UNORDERED, parent)
    if parent.cancel_scopes:
        branch.spared = spared_now(parent)
    note_start(branch, named, caller_of_factory, passed)
    return BranchCoroutine(coroutine, branch, is_concurrent=True)


def _label(function: str, module: str, own_package: str) -> str:
    """Return the name for a branch, which is normally the name of its function.

    For a library's private function, the package name is used instead, because private names change between
    releases.
    """
    package, *inner = module.split(".")
    if package in (own_package, "__main__", ""):
        return function if module else "task"
    return package if any(name.startswith("_") for name in (function, *inner)) else function
