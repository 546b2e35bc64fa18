"""Deciding whether the other tasks of a handler may still make calls while its function waits.

Such tasks keep the handler on its worker, just as they do while the function awaits them. Only a task that
is known to make no call is left out, such as a heartbeat:

- it is in no step and in no task group;
- and nothing that its code can reach names a method of ``Task`` other than those that only report, or is
  another object of FlowFabric, such as the app.

A task that outlives the suspension (``services``) can still call other runs, so only ``Task`` counts for it.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import inspect
import sys
from collections import deque
from contextvars import Context, ContextVar
from types import CellType, CodeType, CoroutineType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final, cast

from flowfabric.reruns.awaits import context_of, frames_of
from flowfabric.reruns.services import TASK_MODULES, OwnTasks

if TYPE_CHECKING:
    from collections.abc import Iterator

    from flowfabric.reruns.branches import Branch, BranchingRun

SEARCHED_MAX: Final = 2_000
"""How many objects are searched for one task. A task of the handler's that reaches more counts as busy."""

_REPORTS: Final = frozenset({"emit", "note", "progress", "set_tags", "sleep"})
"""The methods of ``Task`` that lose nothing if a re-run calls them later. ``asyncio`` has a ``sleep`` too."""
_CONTAINERS: Final = (dict, list, tuple, set, frozenset, deque)
_HOLDERS: Final = (*_CONTAINERS, CellType, MethodType, functools.partial, property, staticmethod, classmethod)


def busy_branch_names(run: BranchingRun) -> list[str]:
    """Return the function names of the busy branches that keep a handler on its worker."""
    is_awaiting_branches = run.caller is run.task and not run.waiting[run.caller]
    return run.busy_branch_names(with_background=is_awaiting_branches or has_background_calls(run))


def has_background_calls(run: BranchingRun) -> bool:
    """Return whether a task outside steps may make a call, although the handler does not await it."""
    if run.caller is not run.task or not run.own_branches():
        return False
    own = OwnTasks(run)
    for task, branch in cast("dict[asyncio.Task[Any], Branch]", run.own_branches()).items():
        if not (branch.is_in_step or run.waiting[task] or run.is_in_call(task)):
            branch.may_call = branch.may_call or branch.is_member or _may_call(task, is_own=branch in own)
            if branch.may_call:
                return True
    return False


def _may_call(task: asyncio.Task[Any], *, is_own: bool) -> bool:
    """Search the objects and the code that a task can reach, without running any of it."""
    names: set[str] = set()
    pending: deque[object] = deque()
    for frame in frames_of(task):
        module = str(frame.f_globals.get("__name__"))
        if module.startswith("flowfabric."):
            if frame.f_code.co_name in _REPORTS:
                break
            return is_own
        if _is_application(module):
            pending += [*frame.f_locals.values(), *_named(frame.f_code, frame.f_globals, names)]

    seen: dict[int, object] = {}
    methods: set[str] = set()
    while pending and len(seen) < SEARCHED_MAX:
        value = pending.popleft()
        value = (context_of(task) or Context()).get(value) if type(value) is ContextVar else value
        if id(value) in seen or not gc.is_tracked(value):
            continue
        seen[id(value)] = value
        kind: Any = type(value)
        module = str(
            cast("Any", value).__module__ if issubclass(kind, (type, FunctionType)) else kind.__module__
        )
        if kind.__module__ in TASK_MODULES:
            methods = _calls_of(kind)
        elif module.startswith("flowfabric.") and not (
            module == "flowfabric.errors" or issubclass(kind, type)
        ):
            if is_own or module.startswith("flowfabric.integrations."):
                return True
        elif kind in _CONTAINERS and len(cast("Any", value)) > SEARCHED_MAX:
            if is_own:
                return True
        else:
            pending += _parts(value, module, names)
    return not methods.isdisjoint(names) or (is_own and bool(pending))


def _parts(value: Any, module: str, names: set[str]) -> list[object]:
    """Return the objects that code can reach through an object, and add the names that its code uses."""
    kind = type(value)
    if kind is FunctionType:
        parts = [*(value.__closure__ or ()), value.__defaults__, value.__kwdefaults__]
        return parts + (
            list(_named(value.__code__, value.__globals__, names)) if _is_application(module) else []
        )
    if kind is ModuleType:
        return list(vars(value).values()) if _is_application(value.__name__) else []
    if issubclass(kind, type):
        return [*vars(value).values(), *value.__bases__] if _is_application(module) else []
    if kind is CoroutineType:
        frame = value.cr_frame
        return (
            [] if frame is None else [*frame.f_locals.values(), *_named(frame.f_code, frame.f_globals, names)]
        )
    if issubclass(kind, _HOLDERS) or module == "types" or _is_application(module):
        return gc.get_referents(value)
    return []


def _named(code: CodeType, variables: dict[str, Any], names: set[str]) -> Iterator[object]:
    """Yield the global values that some code names, and add all its names to ``names``."""
    names.update(code.co_names)
    yield from (variables[name] for name in code.co_names if name in variables)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _named(constant, variables, names)


def _is_application(module: str) -> bool:
    """Return whether a module may have calls of ``Task`` in its code, which the standard library has not."""
    package = module.partition(".")[0]
    return package == "__main__" or not (package in sys.stdlib_module_names or package == "anyio")


@functools.cache
def _calls_of(kind: type) -> set[str]:
    methods = {name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}
    return methods - _REPORTS
