"""Telling an interrupted handler's own asyncio tasks from those that may serve the whole process.

The handler's own tasks are cancelled; see ``unwinding``. Cancelling a task that other runs use would break
those runs, while sparing a task only lets it run on. So a task is the handler's own only if:

- it has got an interrupt from a call, it is a member of a group such as ``task.gather``, or its function has
  the handler's ``task``;
- or *handler code* has started it: the handler function, a function inside it, or one that has its ``task``.
  A task that any other function starts, such as ``batcher.start()`` or a library, is spared.

Handler code may start a service too. So the second reason does not apply to a method, to a task that uses a
queue from outside, to one that is stored outside the handler's own variables, or to the tasks that
these start. Neither reason applies in a finished step, or in a task group outside the handler.
"""

import asyncio
import gc
import inspect
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from types import CodeType, CoroutineType, FrameType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final
from weakref import ref

lazy from flowfabric.reruns.branches import Branch, BranchingRun

SEARCH_DEPTH: Final = 4
"""How many attributes and keys are followed from a variable, as in ``app.state.tasks[key]``."""
NEWEST_ENTRIES: Final = 1_000
"""How many of a container's entries are searched for a task that handler code has just stored."""
OBJECTS_MAX: Final = 1_000
"""How many shared objects are opened, nearest first. A task beyond them counts as not stored."""

_GROUP_MODULES: Final = ("asyncio.taskgroups", "anyio._backends._asyncio")
_COMPREHENSIONS: Final = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>")
_UNSEARCHED_PACKAGES: Final = ("builtins", "flowfabric", "asyncio", "_asyncio")
_SCHEDULERS: Final = ("flowfabric", "asyncio", "_asyncio", "anyio", "uvloop")  # They only run a task.
_WAITING_MODULES: Final = ("asyncio.tasks", "asyncio.locks", "asyncio.queues", "flowfabric.")
TASK_MODULES: Final = ("flowfabric.task.task", "flowfabric.task.sync")


def note_start(
    branch: Branch, coroutine: object, creator: FrameType | None, wrappers: tuple[str, ...]
) -> None:
    """Record where a new branch comes from, which only the stack at its creation shows.

    Args:
        branch: the new branch.
        coroutine: its coroutine.
        creator: the frame that has called the task factory.
        wrappers: the modules that have wrapped the coroutine, whose frames are passed over.
    """
    while creator is not None and (module := module_of(creator)).startswith(
        ("asyncio.", "anyio.", *wrappers)
    ):
        if creator.f_code.co_qualname == "Handle._run":
            return  # A callback has started it. The outer frames only run the event loop.
        host = host_of(creator.f_locals.get("self")) if module in _GROUP_MODULES else None
        if host is not None:
            branch.group = creator.f_locals["self"]
            branch.may_call = branch.run.has_task(host)  # The group awaits it, so it is no mere heartbeat.
            branch.is_shared |= not branch.may_call
        creator = creator.f_back
    if (starter := _outside_comprehensions(creator)) is not None:
        branch.start = starter, coroutine


class OwnTasks:
    """The branches that end with an interrupted handler. An instance serves one look at them."""

    def __init__(self, run: BranchingRun, *, with_stored: bool = False) -> None:
        self._run, self._with_stored = run, with_stored
        self._shared_ids: set[int] = set()
        self._roots: set[tuple[int, CodeType]] = set()
        self._found: dict[tuple[int, CodeType, int], tuple[object, set[int]]] = {}  # It keeps its ids in use.

    def __contains__(self, branch: Branch) -> bool:
        if branch.is_shared or self._run.is_left_behind(branch):
            return False
        if branch.is_unwinding or branch.is_member:
            return True
        starters = [outer for outer in branch.lineage() if outer.start is not None and not outer.is_unwinding]
        return branch.is_own or (branch.start is not None and all(map(self._is_started_for_run, starters)))

    def _is_started_for_run(self, branch: Branch) -> bool:
        """Return whether handler code has started a branch, and has not offered it to other runs."""
        assert branch.start is not None
        starter, coroutine = branch.start
        frame: FrameType | None = getattr(coroutine, "cr_frame", None)
        if frame is not None and _has_task(frame):
            return True
        is_helper = any(value is coroutine for value in _arguments(starter))
        if is_helper and not _is_method(starter.f_code.co_qualname):
            # A function such as `spawn(coroutine)` starts the task on behalf of its caller.
            starter = _outside_comprehensions(starter.f_back) or starter
        if not self._is_handler_code(starter) or (not self._with_stored and self._is_stored(branch, starter)):
            return False

        # A local variable may refer to a shared object too, so only the task itself does not count.
        code, variables = starter.f_code, _without_tasks(starter.f_locals.values())
        if id(branch.caller) in self._tasks_and_queues([*variables, *_globals(starter)], code):
            return False
        if frame is None or module_of(frame).startswith(_WAITING_MODULES):
            return True
        if _is_method(getattr(coroutine, "__qualname__", "")):
            return False
        used = _without_tasks([*frame.f_locals.values(), *_globals(frame)])
        queues = self._tasks_and_queues(used, frame.f_code)
        creates_queues = any(name.endswith("Queue") for name in code.co_names + frame.f_code.co_names)
        outside = self._tasks_and_queues([*_given(starter), *_globals(starter)], code)
        outside |= self._tasks_and_queues([*_globals(frame)], frame.f_code)
        enclosed = [name for name in frame.f_code.co_freevars if name not in code.co_cellvars]
        outside |= self._tasks_and_queues(map(frame.f_locals.get, enclosed), frame.f_code)
        return not queues or (creates_queues and queues.isdisjoint(outside))

    def _is_handler_code(self, frame: FrameType) -> bool:
        handler, code = getattr(inspect.unwrap(self._run.function), "__code__", None), frame.f_code
        if handler is not None and code.co_filename == handler.co_filename:
            name = handler.co_qualname
            if code.co_qualname == name or code.co_qualname.startswith(f"{name}.<locals>."):
                return True
        return _has_task(frame)

    def _is_stored(self, branch: Branch, starter: FrameType) -> bool:
        """Return whether the starter's globals, arguments or outer closure lead to a branch's task."""
        handler, code = inspect.unwrap(self._run.function), starter.f_code
        outer = getattr(handler, "__code__", code)
        # In the closure of a function inside the handler, only the handler's arguments need a search.
        kept = outer.co_varnames if code.co_qualname.startswith(f"{outer.co_qualname}.") else code.co_freevars
        enclosed = [starter.f_locals.get(name) for name in code.co_freevars if name in kept]
        names = [name for one in (code, *code.co_consts) if type(one) is CodeType for name in one.co_names]
        roots = [*_arguments(starter), *enclosed, *map(starter.f_globals.get, names), handler]
        pending = [(root, code) for root in roots if (id(root), code) not in self._roots]
        self._roots.update((id(root), code) for root in roots)
        for value, user in islice(pending, OBJECTS_MAX):
            with suppress(Exception):  # Another thread may be changing the value.
                naming = value.__code__ if type(value) is FunctionType else user
                parts = filter(gc.is_tracked, _held_by(value, naming, self._run.own_branches()))
                new = [part for part in parts if id(part) not in self._shared_ids or type(part) is ModuleType]
                self._shared_ids.update(map(id, new))
                pending += [(part, naming) for part in new[: OBJECTS_MAX // 20]]
        return id(branch.caller) in self._shared_ids

    def _tasks_and_queues(self, values: Iterable[object], code: CodeType, depth: int = 0) -> set[int]:
        """Return the ids of the tasks and queues that some code can reach from these values."""
        found: set[int] = set()
        lists = (list, tuple) if depth else ()  # A variable's list counts only if `_is_stored` finds it.
        for value in values:
            is_object = str(type(value).__module__).partition(".")[0] not in _UNSEARCHED_PACKAGES
            if _is_a(value, asyncio.Task, asyncio.Queue):
                found.add(id(value))
            elif depth < SEARCH_DEPTH and (is_object or _is_a(value, dict, ModuleType, type, *lists)):
                if (key := (id(value), code, depth)) not in self._found:
                    self._found[key] = value, self._tasks_and_queues(_parts(value, code), code, depth + 1)
                found |= self._found[key][1]
        return found


def module_of(frame: FrameType) -> str:
    """Return the name of the module whose code a frame runs."""
    return str(frame.f_globals.get("__name__"))


def host_of(group: Any) -> object:
    """Return the asyncio task that has entered a task group of asyncio or AnyIO, or None."""
    scope = getattr(group, "cancel_scope", None)
    return getattr(group, "_parent_task", None) or getattr(scope, "_host_task", None)


def _outside_comprehensions(frame: FrameType | None) -> FrameType | None:
    while frame is not None and frame.f_code.co_name in _COMPREHENSIONS:
        frame = frame.f_back
    return frame


def _has_task(frame: FrameType) -> bool:
    """Return whether a function was given a ``Task`` or a ``SyncTask``."""
    return any(type(value).__module__ in TASK_MODULES for value in _given(frame))


def _is_method(qualified_name: str) -> bool:
    *outer, _ = qualified_name.split(".")
    return bool(outer) and outer[-1] != "<locals>"


def _without_tasks(values: Iterable[object]) -> list[object]:
    return [value for value in values if not _is_a(value, asyncio.Task)]


def _given(frame: FrameType) -> list[object]:
    """Return a function's arguments and the values of its closure."""
    return [*_arguments(frame), *map(frame.f_locals.get, frame.f_code.co_freevars)]


def _arguments(frame: FrameType) -> list[object]:
    code, variables = frame.f_code, frame.f_locals
    return [variables.get(name) for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]]


def _globals(frame: FrameType) -> list[object]:
    return [frame.f_globals[name] for name in frame.f_code.co_names if name in frame.f_globals]


def _is_a(value: object, *kinds: type) -> bool:
    """Act as ``isinstance``, but without asking a proxy for its class."""
    return issubclass(type(value), kinds)


def _held_by(value: Any, code: CodeType, tasks: Iterable[object]) -> Iterable[object]:
    """Return an object's members or a function's variables. In a set, ``tasks`` are looked up too."""
    package = str((value if type(value) is FunctionType else type(value)).__module__).partition(".")[0]
    if (package in _SCHEDULERS and not _is_a(value, asyncio.Queue)) or _is_a(value, FrameType, CoroutineType):
        return getattr(value, "_children", ()) if package == "asyncio" else ()  # The members of a `gather`.
    if type(value) is FunctionType:
        return [value.__closure__, value.__defaults__, *map(value.__globals__.get, code.co_names)]
    if _is_a(value, set):
        return [*set.intersection(value, tasks), *islice(set.__iter__(value), NEWEST_ENTRIES)]
    if _is_a(value, dict):
        return [*_parts(value, code), *islice(dict.__reversed__(value), NEWEST_ENTRIES)]
    if type(value) in (list, tuple, deque, ModuleType):
        return _parts(value, code) if type(value) is ModuleType else islice(reversed(value), NEWEST_ENTRIES)
    return [ref.__call__(value)] if _is_a(value, ref) else gc.get_referents(value)[:NEWEST_ENTRIES]


def _parts(value: Any, code: CodeType) -> list[object]:
    """Return a container's newest values, or the attributes that some code names. No proxy is woken."""
    if _is_a(value, dict):
        return list(islice(reversed(dict.values(value)), NEWEST_ENTRIES))
    if _is_a(value, list, tuple):
        return list(value[-NEWEST_ENTRIES:])
    parts = []
    for name in code.co_names:
        with suppress(AttributeError, TypeError):
            part = inspect.getattr_static(value, name)
            parts.append(part.__get__(value) if type(part) is MemberDescriptorType else part)
    return parts
