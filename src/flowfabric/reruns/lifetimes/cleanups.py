"""Detecting whether a suspended asyncio task has cleanup code pending, such as a ``finally`` block.

Python has no public API for this, so the module follows the path that an interrupt would take through each
frame's exception table. A frame has no cleanup only if that path consists of known, inert instructions and of
``except`` clauses for subclasses of ``Exception``. Any other instruction counts as cleanup, so an unknown
Python version can only make the answer more cautious.
"""

import asyncio
import dis
import gc
import sys
from collections import ChainMap
from collections.abc import Iterator
from functools import lru_cache
from types import AsyncGeneratorType, CellType, CodeType, CoroutineType, FrameType, GeneratorType, ModuleType
from typing import Any, Final

from flowfabric.reruns.awaits import GENERATOR_STEPS
from flowfabric.reruns.branches import Branch, BranchingRun, CoroutineWrapper
from flowfabric.reruns.lifetimes.blocks import (
    EXIT_METHODS,
    finally_lines,
    frames_by_step,
    frames_of_caller,
    frames_of_task,
    frames_of_thread,
    frames_outside_steps,
    is_in_block,
    is_unwinding,
    own_frames,
)

DottedName = tuple[str, ...]

_TRUSTED: Final = (
    "asyncio.",
    "flowfabric.client.",
    "flowfabric.handlers.",
    "flowfabric.reruns.",
    "flowfabric.task.",
    "flowfabric.worker.",
)
"""The packages whose cleanup code releases no resource of the handler."""
_DEPTH_MAX: Final = 8
_ITEMS_MAX: Final = 64
"""The limits of the search for a generator behind other iterators. One that it misses stays open longer."""

_PADDING: Final = frozenset({"EXTENDED_ARG", "NOP", "NOT_TAKEN"})
_RAISES_AGAIN: Final = frozenset({"RERAISE", "CLEANUP_THROW", "END_ASYNC_FOR"})
_INERT: Final = frozenset(
    {"CALL_INTRINSIC_1", "COPY", "LOAD_COMMON_CONSTANT", "LOAD_CONST", "POP_EXCEPT", "POP_TOP", "SWAP"}
    | {"DELETE_DEREF", "DELETE_FAST", "STORE_DEREF", "STORE_FAST", "STORE_FAST_STORE_FAST"}
)
"""The instructions of the exception handlers that the compiler adds, for example to unbind ``as error``."""
_LOADS: Final = frozenset({"LOAD_DEREF", "LOAD_FAST", "LOAD_FAST_BORROW", "LOAD_FAST_CHECK", "LOAD_GLOBAL"})


def has_cleanup(task: asyncio.Task[Any]) -> bool:
    """Return whether interrupting a suspended task may run code that releases a resource.

    That is the case inside ``with``, ``async with`` and ``try`` with ``finally``, and inside a ``try`` that
    catches more than ``Exception``. Unfinished generators that the task's frames hold are checked too.
    """
    return bool(cleanup_place_in([task.get_coro()]))


def cleanup_place(run: BranchingRun) -> str:
    """Return where interrupting a handler whose tasks and threads are blocked may run its code, or ``""``.

    Of a thread's generators, only those in variables can be seen; ``thread_generators`` has the others.
    """
    pending: list[Any] = [task.get_coro() for task in run.tasks()]
    for frame in _thread_frames(run):
        if frame.f_globals.get("__name__") not in ("threading", "queue"):
            if _intercepts_interrupts(frame):
                return _place_of(frame)
            pending += _generators_in(list(frame.f_locals.values()))
    return cleanup_place_in(pending)


def _place_of(frame: FrameType) -> str:
    return f"{frame.f_code.co_qualname} ({frame.f_code.co_filename}:{frame.f_lineno})"


def cleanup_place_in(pending: list[Any]) -> str:
    """Return where closing these coroutines and generators may run cleanup code, or ``""``."""
    seen: set[int] = set()
    while pending:
        match suspended := pending.pop():
            case CoroutineWrapper():
                pending.append(suspended.wrapped)
                continue
            case CoroutineType():
                frame, awaited = suspended.cr_frame, suspended.cr_await
            case AsyncGeneratorType():
                frame, awaited = suspended.ag_frame, suspended.ag_await
            case GeneratorType():
                frame, awaited = suspended.gi_frame, suspended.gi_yieldfrom
            case _ if type(suspended).__name__ in GENERATOR_STEPS:
                pending += gc.get_referents(suspended)[:1]
                continue
            case _ if type(suspended).__name__ == "FutureIter":
                continue
            case _:
                return f"an object of the class {type(suspended).__name__}"
        if frame is None or id(suspended) in seen:
            continue
        seen.add(id(suspended))
        # The exception table does not cover the calls that enter and leave an `async with` block.
        is_at_boundary = frame.f_code.co_name in ("__aenter__", "__aexit__")
        is_trusted = str(frame.f_globals.get("__name__")).startswith(_TRUSTED)
        if is_at_boundary or (not is_trusted and _intercepts_interrupts(frame)):
            return _place_of(frame)
        pending += [] if is_trusted else _generators_in(suspended)
        pending += [] if awaited is None else [awaited]
    return ""


def is_cleaning_up(run: BranchingRun) -> bool:
    """Return whether such a handler is blocked in a ``finally`` block or the exit of a context manager."""
    # The exit of a task group only waits for its tasks, so an exit counts if it has made the call itself.
    return is_in_block(_thread_frames(run)) or any(
        is_in_block([frame])
        for task in run.tasks()
        for frame in frames_of_task(task)
        if run.waiting[task] or frame.f_code.co_name not in EXIT_METHODS
    )


def has_block_ahead(frame: FrameType) -> bool:
    """Return whether a thread's frame is in a block, or may enter one after a step that is still running."""
    has_finally = bool(finally_lines(frame.f_code))
    return has_finally or frame.f_code.co_name in ("__enter__", "__exit__") or _intercepts_interrupts(frame)


def has_cleanup_in_steps(branch: Branch) -> bool:
    """Return whether cancelling a waiting branch may run code of the steps around it."""
    callers = {one.calling_thread or one.caller: one for one in branch.lineage()}
    return any(
        _intercepts_interrupts(frame) or is_in_block([frame])
        for caller, outermost in callers.items()
        if isinstance(caller, (int, asyncio.Task))
        for part in frames_by_step(caller)[not outermost.is_in_step :]
        for frame in part
    )


def is_in_cleanup_step(run: BranchingRun) -> bool:
    """Return whether a step is running while the handler is in a clean-up block."""
    # The exit of AnyIO's task group only waits for its tasks.
    return run.has_busy_steps() and is_in_block(
        frame
        for task in run.tasks()
        if task is run.task or not run.own_branches()[task].is_in_step
        for frame in frames_outside_steps(task)
        if not str(frame.f_globals.get("__name__")).startswith("anyio.")
    )


def is_cleanup_call(branch: Branch) -> bool:
    """Return whether a branch makes its current call in a clean-up block, or while it unwinds."""
    thread = branch.calling_thread
    if branch.spared or is_unwinding(sys.exception() or branch.exception):
        return True
    if branch.is_in_step:
        return is_in_block(frames_of_caller(thread))
    return is_in_block(own_frames(sys._getframe()) if thread is None else frames_of_thread(thread))  # noqa: SLF001 - it is documented


def has_thread_in_block(run: BranchingRun) -> bool:
    """Return whether a thread of the handler, apart from its steps, is in a block or before a ``finally``.

    An open ``with`` statement does not count, because it mostly holds a file or a client.
    """
    callers = {run.caller, *(branch.caller for branch in run.threads if not branch.is_in_step)}
    return any(
        frame.f_code.co_name in EXIT_METHODS or max(finally_lines(frame.f_code), default=0) >= frame.f_lineno
        for thread in callers
        if isinstance(thread, int)
        for frame in frames_by_step(thread)[0]
    )


def _thread_frames(run: BranchingRun) -> Iterator[FrameType]:
    for caller in {run.caller, *(branch.caller for branch in run.threads)}:
        if isinstance(caller, int):
            yield from frames_of_thread(caller)


def _generators_in(holder: object, depth: int = 0) -> Iterator[object]:
    """Yield the generators that a frame holds directly or through iterators, such as ``zip``."""
    for value in gc.get_referents(holder):
        kind = type(value)
        if kind in (GeneratorType, AsyncGeneratorType):
            yield value
        elif depth < _DEPTH_MAX and (
            kind is CellType
            or hasattr(kind, "__next__")
            or hasattr(kind, "__anext__")
            or (depth and kind in (tuple, dict) and len(value) <= _ITEMS_MAX and type(holder) is not kind)
        ):
            yield from _generators_in(value, depth + 1)


def _intercepts_interrupts(frame: FrameType) -> bool:
    names = caught_at(frame.f_code, frame.f_lasti)
    if names is None:
        return True
    for first, *attributes in names:
        caught = ChainMap(dict(frame.f_locals), frame.f_globals, frame.f_builtins).get(first)
        for attribute in attributes:
            # An attribute of any other object may be a property, which must not be run here.
            caught = getattr(caught, attribute, None) if isinstance(caught, (ModuleType, type)) else None
        classes = caught if isinstance(caught, tuple) else (caught,)
        if not all(isinstance(one, type) and issubclass(one, Exception) for one in classes):
            return True
    return False


@lru_cache(maxsize=1_024)
def caught_at(code: CodeType, offset: int) -> tuple[DottedName, ...] | None:
    """Return the names in the ``except`` clauses around an instruction, or None if other code may run."""
    bytecode = dis.Bytecode(code)
    table = getattr(bytecode, "exception_entries", None)
    if table is None:
        return None
    instructions = [instruction for instruction in bytecode if instruction.opname not in _PADDING]

    def starting_at(target: int) -> Iterator[dis.Instruction]:
        return (instruction for instruction in instructions if instruction.offset >= target)

    names: list[DottedName] = []
    for _ in range(len(table) + 1):
        target = next((entry.target for entry in table if entry.start <= offset < entry.end), None)
        if target is None:
            return tuple(names)
        rest = starting_at(target)
        instruction = next(rest)
        if instruction.opname == "PUSH_EXC_INFO":
            # Each clause loads its classes, compares them, and jumps to the next clause if none matches.
            while True:
                clause = _clause(rest)
                if not clause or not (jump := next(rest)).opname.endswith("IF_FALSE"):
                    return None
                names += clause
                if (instruction := next(starting_at(jump.argval))).opname == "RERAISE":
                    break
                rest = starting_at(jump.argval)
        while instruction.opname in _INERT:
            instruction = next(rest)
        if instruction.opname not in _RAISES_AGAIN:
            return None
        offset = instruction.offset
    return None


def _clause(instructions: Iterator[dis.Instruction]) -> list[DottedName] | None:
    """Read the names of one ``except`` clause, or return None if the instructions are of another kind."""
    names: list[DottedName] = []
    for instruction in instructions:
        if instruction.opname == "CHECK_EXC_MATCH":
            return names
        if instruction.opname in _LOADS:
            names.append((instruction.argval,))
        elif instruction.opname == "LOAD_ATTR" and names:
            names[-1] += (instruction.argval,)
        elif instruction.opname != "BUILD_TUPLE":
            break
    return None
