"""Deciding whether the other tasks of a handler may still make calls while its function waits.

Such tasks keep the handler on its worker, just as they do while the function awaits them. Only a task that
is known to make no call is left out, such as a heartbeat:

- it is in no step and in no task group;
- and nothing that its code can reach names a method of ``Task`` other than those that only report or read,
  or is a declared step or another object of FlowFabric, such as the app.

A task that outlives the suspension (``services``) can still call other runs, so only ``Task`` and
declared steps count for it.

This is a guess. A wrong "may call" keeps a worker slot for some minutes. A wrong "makes no call" delays the
task's call until the handler's wait has ended, when the re-run starts the task again.
"""

import asyncio
import dis
import functools
import gc
import inspect
import sys
from collections import deque
from collections.abc import Iterator
from contextvars import Context, ContextVar
from itertools import islice
from types import (
    AsyncGeneratorType,
    CellType,
    CodeType,
    CoroutineType,
    FrameType,
    FunctionType,
    GeneratorType,
    MethodType,
    ModuleType,
)
from typing import Any, Final, cast

from flowfabric.reruns.awaits import context_of, frames_of
from flowfabric.reruns.lifetimes.services import TASK_MODULES, OwnTasks, module_of
from flowfabric.util.libraries import library_folders
lazy from flowfabric.reruns.branches import Branch, BranchingRun

SEARCHED_MAX: Final = 2_000
"""How many objects are searched for a task. One that reaches more of the application's counts as busy."""
ENTRIES_MAX: Final = 100
"""How many of a container's entries are searched. The others are taken to be more of the same."""

_REPORTS: Final = frozenset(
    {"emit", "note", "progress", "set_tags", "sleep", "now", "state", "inputs", "resume_signals"}
)
"""The methods of ``Task`` that lose nothing if a re-run calls them later. ``asyncio`` has a ``sleep`` too."""
_TASK_NAMES: Final = frozenset({"task", "_task"})
"""The variables and attributes for which the code of an installed package is searched."""
_CONTAINERS: Final = (dict, list, tuple, set, frozenset, deque)
_HOLDERS: Final = (*_CONTAINERS, CellType, MethodType, property, staticmethod, classmethod)
_HOLDER_MODULES: Final = ("types", "functools", "collections", "contextlib", "queue", "asyncio.queues")
"""The standard library's modules whose objects keep the application's values for later use."""
_FRAME_ATTRIBUTES: Final = {
    CoroutineType: "cr_frame",
    AsyncGeneratorType: "ag_frame",
    GeneratorType: "gi_frame",
}
_PASSIVE_MODULES: Final = ("flowfabric.errors", "flowfabric.reruns.", "flowfabric.testing.simulation.crashes")
"""FlowFabric's modules whose objects make no call, such as the task factory that a tracer has wrapped."""
_CALLING_MODULES: Final = ("flowfabric.integrations.", "flowfabric.task.step_definitions")
"""FlowFabric's modules whose objects make calls of ``Task`` for their caller."""
_INSTALLED: Final = library_folders()


def busy_branch_names(run: BranchingRun) -> list[str]:
    """Return the function names of the busy branches that keep a handler on its worker."""
    is_awaiting_branches = run.caller is run.task and not run.waiting[run.caller]
    return run.busy_branch_names(with_background=is_awaiting_branches or has_background_calls(run))


def has_background_calls(run: BranchingRun) -> bool:
    """Return whether a task outside steps may make a call, although the handler does not await it."""
    if run.caller is not run.task or not run.own_branches():
        return False
    branches = {
        task: branch
        for task, branch in cast("dict[asyncio.Task[Any], Branch]", run.own_branches()).items()
        if not (branch.is_in_step or run.waiting[task] or run.is_in_call(task))
    }
    if any(branch.may_call or branch.is_member for branch in branches.values()):
        return True
    own = OwnTasks(run, with_stored=True)  # A task in a shared list may still work for this run alone.
    for task, branch in branches.items():
        if _may_call(task, run.package, is_own=branch in own):
            branch.may_call = True
            return True
    return False


def _may_call(task: asyncio.Task[Any], package: str, *, is_own: bool) -> bool:
    """Search the objects and the code that a task can reach, without running any of it."""
    reach = _Reach(package)
    pending: deque[object] = deque()
    in_packages: deque[object] = deque()  # These come last, and need not be searched to the end.
    for frame in frames_of(task):
        if module_of(frame).startswith("flowfabric."):
            if frame.f_code.co_name in _REPORTS:
                break
            return is_own
        if not _is_standard(module_of(frame)):
            (pending if reach.is_application(frame.f_globals) else in_packages).extend(
                reach.from_frame(frame)
            )

    seen: dict[int, object] = {}
    methods: set[str] = set()
    while (source := pending or in_packages) and len(seen) < SEARCHED_MAX:
        value: Any = source.popleft()
        value = (context_of(task) or Context()).get(value) if type(value) is ContextVar else value
        if id(value) in seen or not gc.is_tracked(value):
            continue
        seen[id(value)] = value
        kind: Any = type(value)
        module = str(value.__module__ if issubclass(kind, (type, FunctionType)) else kind.__module__)
        owner: Any = type(value.__self__) if kind is MethodType else kind
        if kind is MethodType and owner.__module__ in TASK_MODULES:
            methods |= _calls_of(owner) & {value.__name__}
            reach.names.add(value.__name__)
        elif kind.__module__ in TASK_MODULES:
            methods |= _calls_of(kind)
        elif not module.startswith("flowfabric."):
            if not _is_standard(module):
                source = pending if reach.is_application(_globals_of(module)) else in_packages
            source += reach.from_object(value, module)
        elif not (module.startswith(_PASSIVE_MODULES) or issubclass(kind, type)) and (
            is_own or module.startswith(_CALLING_MODULES)
        ):
            return True
    is_named = bool(methods) if reach.has_unseen_code else not methods.isdisjoint(reach.names)
    return is_named or (is_own and bool(pending))


class _Reach:
    """The steps of one search. Each method returns the objects that code can reach next.

    All of the application's code is searched. An installed package, such as an HTTP client, is too large for
    that, and uses common words such as ``call``. So only its data counts, and its code that has a ``task``.

    Attributes:
        names: the global and attribute names in the code that was searched.
        has_unseen_code: whether that code imports a module that cannot be searched before it runs.
    """

    has_unseen_code = False

    def __init__(self, package: str) -> None:
        self.names: set[str] = set()
        self._package = package

    def from_frame(self, frame: FrameType) -> list[object]:
        values = list(frame.f_locals.values())
        has_task = any(type(value).__module__ in TASK_MODULES for value in values)
        if has_task or self._is_searched(frame.f_code, frame.f_globals):
            values += self._named(frame.f_code, frame.f_globals)
        return values

    def from_object(self, value: Any, module: str) -> list[object]:
        kind: Any = type(value)
        if kind is FunctionType:
            parts: list[object] = [*(value.__closure__ or ()), value.__defaults__, value.__kwdefaults__]
            if self._is_searched(value.__code__, value.__globals__):
                parts += self._named(value.__code__, value.__globals__)
            return parts
        if kind in _FRAME_ATTRIBUTES:
            frame = getattr(value, _FRAME_ATTRIBUTES[kind])
            return [] if frame is None else self.from_frame(frame)
        if issubclass(kind, ModuleType):
            return list(vars(value).values()) if self.is_application(vars(value)) else []
        if issubclass(kind, type):
            return [] if _is_standard(module) else [*self._members(value, module), *value.__bases__]
        if kind in _CONTAINERS and len(value) > ENTRIES_MAX:
            entries = reversed(value.values()) if kind is dict else value
            return list(islice(entries, ENTRIES_MAX))
        is_holder = issubclass(kind, _HOLDERS) or module in _HOLDER_MODULES or not _is_standard(module)
        # The event loop leads to every task of the process.
        return (
            gc.get_referents(value) if is_holder and not issubclass(kind, asyncio.AbstractEventLoop) else []
        )

    def _members(self, kind: type, module: str) -> list[object]:
        """Return a class's methods and, in the application, its attributes except generated schemas."""
        members = vars(kind).items()
        if self.is_application(_globals_of(module)):
            return [one for name, one in members if type(one) is FunctionType or not name.startswith("__")]
        return [one for _, one in members if type(one) is FunctionType and _has_task_name(one.__code__)]

    def _named(self, code: CodeType, variables: dict[str, Any]) -> Iterator[object]:
        """Yield the global values that some code names, also inside modules, and note all its names."""
        self.names.update(code.co_names)
        imported = [sys.modules.get(name) for name in _imports_of(code) if not _is_standard(name)]
        self.has_unseen_code |= None in imported
        spaces = [variables, *(vars(module) for module in imported if module is not None)]
        for space in spaces:
            for value in [space[name] for name in code.co_names if name in space]:
                if type(value) is not ModuleType:
                    yield value
                elif not _is_standard(value.__name__) and all(vars(value) is not known for known in spaces):
                    spaces.append(vars(value))
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                yield from self._named(constant, variables)

    def _is_searched(self, code: CodeType, variables: dict[str, Any]) -> bool:
        is_standard = _is_standard(str(variables.get("__name__")))
        return not is_standard and (self.is_application(variables) or _has_task_name(code))

    def is_application(self, variables: dict[str, Any]) -> bool:
        """Return whether these are the globals of the handler's package, or of one that is not installed."""
        module = str(variables.get("__name__"))
        is_library = _is_standard(module) or str(variables.get("__file__")).startswith(_INSTALLED)
        return module.partition(".")[0] == self._package or not is_library


@functools.lru_cache(1_024)
def _imports_of(code: CodeType) -> list[str]:
    """Return the modules that the ``import`` statements of a function name."""
    if dis.opmap["IMPORT_NAME"] not in code.co_code[::2]:
        return []
    return [one.argval for one in dis.get_instructions(code) if one.opname == "IMPORT_NAME"]


def _globals_of(module: str) -> dict[str, Any]:
    return getattr(sys.modules.get(module), "__dict__", {})


def _has_task_name(code: CodeType) -> bool:
    return not _TASK_NAMES.isdisjoint(
        (*code.co_varnames, *code.co_cellvars, *code.co_freevars, *code.co_names)
    )


def _is_standard(module: str) -> bool:
    """Return whether a module belongs to the standard library or AnyIO, which have no calls of ``Task``."""
    package = module.partition(".")[0]
    return package != "__main__" and (package in sys.stdlib_module_names or package == "anyio")


@functools.cache
def _calls_of(kind: type) -> set[str]:
    methods = {name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}
    return methods - _REPORTS
