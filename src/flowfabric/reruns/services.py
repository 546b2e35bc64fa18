"""Telling an interrupted handler's own asyncio tasks from those that may serve the whole process.

The handler's own tasks are cancelled; see ``unwinding``. Cancelling a task that other runs use would break
those runs, while sparing a task only lets it run on. So a task is spared unless it is known to be the
handler's own:

- it has got an interrupt from a call, or it is a member of a group such as ``task.gather``;
- or the interrupt has cut off the function that started it. A function that has returned, such as
  ``batcher.start()``, has left its task running on purpose, as a finished step does.

The second reason does not apply to a function of an installed library, to one that runs in a spared task, or
to one that has stored the task or its queue outside its local variables. Neither reason applies to the tasks
of a finished step, or of a task group outside the handler.
"""

from __future__ import annotations

import asyncio
import dis
import gc
import inspect
from collections import deque
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from types import FrameType

    from flowfabric.reruns.branches import Branch, BranchingRun

SEARCH_DEPTH: Final = 5
"""How many references are followed from a variable to a stored task, as in ``app.state.tasks[key]``."""
SEARCHED_MAX: Final = 20_000
"""How many objects are searched below one variable. Beyond that, the variable may hold any task."""

_GROUP_MODULES: Final = ("asyncio.taskgroups", "anyio._backends._asyncio")
_COMPREHENSIONS: Final = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>")
_COLLECTIONS: Final = (list, set, tuple, deque)
_UNSEARCHED_PACKAGES: Final = ("builtins", "flowfabric", "asyncio", "_asyncio", "anyio", "uvloop")


def note_start(branch: Branch, creator: FrameType | None) -> None:
    """Record where a new branch comes from, which only the stack at its creation shows.

    Args:
        branch: the new branch.
        creator: the frame that has called the task factory.
    """
    run = branch.run
    while creator is not None and (module := module_of(creator)).startswith(("asyncio.", "anyio.")):
        host = _host_of(creator.f_locals.get("self")) if module in _GROUP_MODULES else None
        branch.is_shared |= host is not None and not run.has_task(host)
        creator = creator.f_back
    if creator is not None and _is_library(creator, run.package):
        branch.is_spared = True
    else:
        branch.starter = _outside_comprehensions(creator)


class Services:
    """One look at the branches of an interrupted handler, in which each variable is searched once."""

    def __init__(self, run: BranchingRun) -> None:
        self._run = run
        self._stored: dict[int, set[int] | None] = {}

    def __contains__(self, branch: Branch) -> bool:
        """Return whether a branch is spared."""
        if branch.is_shared or self._run.is_left_behind(branch):
            return True
        if branch.is_unwinding or branch.is_member:
            return False
        return any(self._outlives_starter(outer) for outer in branch.lineage() if not outer.is_unwinding)

    def _outlives_starter(self, branch: Branch) -> bool:
        """Return whether the function that started a branch has left it running, or offered it to others."""
        task, frame = branch.caller, branch.starter
        if frame is None or not isinstance(task, asyncio.Task):
            return branch.is_spared
        coroutine = getattr(task.get_coro(), "wrapped", None)
        roots = _outer_values(frame)
        handler_code = getattr(inspect.unwrap(self._run.function), "__code__", None)
        while _has_returned(frame) and frame.f_code is not handler_code:
            # A helper such as `spawn(coroutine)` starts the task on behalf of its caller.
            is_helper = any(value is coroutine for value in _arguments(frame))
            frame = _outside_comprehensions(frame.f_back) if is_helper else None
            if frame is None or _is_library(frame, self._run.package):
                return True
            roots += _outer_values(frame)

        wanted = {id(task)}
        if (own_frame := getattr(coroutine, "cr_frame", None)) is not None:
            if any(issubclass(type(value), asyncio.Queue) for value in _globals(own_frame)):
                return True
            wanted |= {id(one) for one in own_frame.f_locals.values() if issubclass(type(one), asyncio.Queue)}
        for root in roots:
            if id(root) not in self._stored:
                self._stored[id(root)] = _tasks_and_queues_in(root)
            if (stored := self._stored[id(root)]) is None or not wanted.isdisjoint(stored):
                return True
        return False


def module_of(frame: FrameType) -> str:
    """Return the name of the module whose code a frame runs."""
    return str(frame.f_globals.get("__name__"))


def _host_of(group: Any) -> object:
    """Return the asyncio task that has entered a task group of asyncio or AnyIO, or None."""
    scope = getattr(group, "cancel_scope", None)
    return getattr(group, "_parent_task", None) or getattr(scope, "_host_task", None)


def _is_library(frame: FrameType, own_package: str) -> bool:
    """Return whether a frame runs the code of an installed package other than the handler's and ours.

    Other packages of an installed application count too.
    """
    if module_of(frame).partition(".")[0] in (own_package, "flowfabric"):
        return False
    return any(folder in frame.f_code.co_filename for folder in ("site-packages", "dist-packages"))


def _outside_comprehensions(frame: FrameType | None) -> FrameType | None:
    while frame is not None and frame.f_code.co_name in _COMPREHENSIONS:
        frame = frame.f_back
    return frame


def _has_returned(frame: FrameType) -> bool:
    """Return whether a frame's last instruction was a return, so that it is neither running nor cut off."""
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("RETURN_VALUE", "RETURN_CONST")


def _arguments(frame: FrameType) -> list[object]:
    code, variables = frame.f_code, frame.f_locals
    return [variables.get(name) for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]]


def _globals(frame: FrameType) -> list[object]:
    """Return the global values that a frame's code names, and the module attributes that it names."""
    names = frame.f_code.co_names
    values = [frame.f_globals[name] for name in names if name in frame.f_globals]
    modules = [vars(value) for value in values if type(value) is ModuleType]
    return values + [module[name] for module in modules for name in names if name in module]


def _outer_values(frame: FrameType) -> list[object]:
    """Return the values that a function has not created itself: arguments, enclosed values and globals.

    A list or a set of tasks only keeps them alive, so it is left out.
    """
    variables = frame.f_locals
    enclosed = [variables.get(name) for name in frame.f_code.co_freevars]
    return [
        value for value in _arguments(frame) + enclosed + _globals(frame) if type(value) not in _COLLECTIONS
    ]


def _tasks_and_queues_in(root: object) -> set[int] | None:
    """Return the ids of the tasks and queues that an object holds, or None if it is too large to search.

    The search runs none of the objects' code, so it wakes no proxy.
    """
    found: set[int] = set()
    seen: set[int] = set()
    level: list[Any] = list(vars(root).values()) if issubclass(type(root), type) else [root]
    for _ in range(SEARCH_DEPTH + 1):
        holders = []
        for value in filter(gc.is_tracked, level):
            kind = type(value)
            if issubclass(kind, (asyncio.Task, asyncio.Queue)):
                found.add(id(value))
            elif id(value) not in seen and not issubclass(kind, type):
                seen.add(id(value))
                package = str(kind.__module__).partition(".")[0]
                if kind is FunctionType:
                    holders += value.__closure__ or ()
                elif kind is dict or kind in _COLLECTIONS or package not in _UNSEARCHED_PACKAGES:
                    holders.append(value)
            if len(seen) > SEARCHED_MAX:
                return None
        level = gc.get_referents(*holders)
    return found
