"""Recognising the asyncio tasks that may serve the whole process, although a handler has started them.

An interrupted handler's tasks are cancelled; see ``unwinding``. Cancelling a task that other runs use would
break those runs, while sparing a task only lets it run on. So a task is spared if:

- a step that has ended started it;
- an installed library runs it for itself, as a connection pool does;
- it belongs to a task group outside the handler, such as that of a worker-scoped dependency;
- other runs can find it: it is kept by its own object, in a global variable or in a global dictionary;
- it uses an ``asyncio.Queue`` that exists outside the handler;
- or one of these tasks started it.

A list or a set of tasks only keeps them alive, so it does not count.
"""

from __future__ import annotations

import asyncio
import inspect
from contextlib import suppress
from itertools import islice
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

    from flowfabric.reruns.branches import Branch

NEWEST_ENTRIES: Final = 1_000
"""How many of a global dictionary's entries are searched for a task that the handler has just stored."""

_GROUP_MODULES: Final = ("asyncio.taskgroups", "anyio._backends._asyncio")


def note_start(branch: Branch, frame: FrameType | None, creator: FrameType | None) -> None:
    """Record where a new branch comes from, which only the stack at its creation shows.

    Args:
        branch: the new branch.
        frame: the frame of its coroutine.
        creator: the frame that has called the task factory.
    """
    run = branch.run
    while creator is not None and (module := module_of(creator)).startswith(("asyncio.", "anyio.")):
        host = _host_of(creator.f_locals.get("self")) if module in _GROUP_MODULES else None
        branch.is_shared |= host is not None and not run.has_task(host)
        creator = creator.f_back
    branch.creator_globals = None if creator is None else creator.f_globals
    if frame is not None and _is_library(creator, run.package):
        branch.is_shared |= module_of(frame).startswith("asyncio.") or _is_library(frame, run.package)


def serves_process(branch: Branch) -> bool:
    """Return whether a branch of an interrupted handler is spared."""
    run = branch.run
    if branch.is_shared or run.is_left_behind(branch):
        return True
    # A branch that was interrupted in a call works for this run, wherever its task is kept.
    return not branch.is_unwinding and any(
        _is_available_to_others(outer.caller, outer)
        for outer in branch.lineage()
        if isinstance(outer.caller, asyncio.Task) and outer.caller is not run.task and not outer.is_unwinding
    )


def module_of(frame: FrameType) -> str:
    """Return the name of the module whose code a frame runs."""
    return str(frame.f_globals.get("__name__"))


def _host_of(group: Any) -> object:
    """Return the asyncio task that has entered a task group of asyncio or AnyIO, or None."""
    scope = getattr(group, "cancel_scope", None)
    return getattr(group, "_parent_task", None) or getattr(scope, "_host_task", None)


def _is_library(frame: FrameType | None, own_package: str) -> bool:
    """Return whether a frame runs the code of an installed package other than the handler's and ours.

    Other packages of an installed application count too.
    """
    if frame is None or module_of(frame).partition(".")[0] in (own_package, "flowfabric"):
        return False
    return any(folder in frame.f_code.co_filename for folder in ("site-packages", "dist-packages"))


def _is_available_to_others(task: asyncio.Task[Any], branch: Branch) -> bool:
    """Return whether other runs can find a task, or send it work through a queue."""
    frame = getattr(task.get_coro(), "cr_frame", None)
    if frame is None:
        return False
    handler, variables = inspect.unwrap(branch.run.function), frame.f_locals
    modules = (frame.f_globals, branch.creator_globals or {}, getattr(handler, "__globals__", {}))
    global_values = [value for module in modules for value in list(module.values())]
    places = [global_values, getattr(variables.get("self"), "__dict__", {}).values()]
    places += [
        list(islice(reversed(one.values()), NEWEST_ENTRIES)) for one in global_values if type(one) is dict
    ]
    if any(value is task for place in places for value in place):
        return True

    used = [*variables.values(), *map(frame.f_globals.get, frame.f_code.co_names)]
    queues = {id(value) for value in used if issubclass(type(value), asyncio.Queue)}
    enclosed = list(_enclosed_values(handler))
    enclosed += [value for function in enclosed for value in _enclosed_values(function)]
    return not queues.isdisjoint(map(id, global_values + enclosed))


def _enclosed_values(function: object) -> Iterator[object]:
    """Yield the values of a function's closure."""
    for cell in (function.__closure__ or ()) if type(function) is FunctionType else ():
        with suppress(ValueError):  # The variable has no value yet.
            yield cell.cell_contents
