"""Clean-up blocks: the bodies of ``finally`` clauses and the exit methods of context managers.

A block that is entered without an exception looks like any other code at run time. But the compiler makes a
second copy of a ``finally`` body for exceptions, and the exception table shows which lines that copy has.
"""

import asyncio
import dis
import sys
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any, Final

from flowfabric.reruns.awaits import frames_of

EXIT_METHODS: Final = ("__exit__", "__aexit__")

_OWN: Final = ("asyncio.", "flowfabric.")
_CALLERS_OF_BRANCHES: Final = ("flowfabric.worker.", "asyncio.events")
_CALLERS_OF_STEPS: Final = ("Tries._call_function", "CallingThread.invoke.<locals>.call")
_MATCHES: Final = ("CHECK_EXC_MATCH", "CHECK_EG_MATCH")


def own_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames of a stack that belong to the handler's branch and its libraries, innermost first."""
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        is_resumption = module == "flowfabric.reruns.branches" and frame.f_code.co_name == "_resume"
        if is_resumption or module.startswith(_CALLERS_OF_BRANCHES):
            return
        if not module.startswith(_OWN):
            yield frame
        frame = frame.f_back


def frames_of_thread(ident: int) -> Iterator[FrameType]:
    """Yield the ``own_frames`` of a thread."""
    return own_frames(sys._current_frames().get(ident))  # noqa: SLF001 - it is documented


def frames_of_caller(thread: int | None) -> Iterator[FrameType]:
    """Yield the ``own_frames`` of the code that makes the current call, up to the step that encloses it.

    ``thread`` is the id of that code's thread, or None if it runs in the event loop.
    """
    for frame in own_frames(sys._getframe()) if thread is None else frames_of_thread(thread):  # noqa: SLF001 - it is documented
        yield frame
        if frame.f_back is None or _is_own(frame.f_back):
            return


def frames_of_task(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Yield the frames of the coroutines that a blocked asyncio task awaits, except FlowFabric's own."""
    return (frame for frame in frames_of(task) if not _is_own(frame))


def frames_outside_steps(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Yield the ``frames_of_task`` up to the first step."""
    for frame in frames_of(task):
        if not _is_own(frame):
            yield frame
        elif frame.f_code.co_name == "run_step":
            return


def frames_by_step(caller: asyncio.Task[Any] | int) -> list[list[FrameType]]:
    """Return the handler's frames in a blocked task or a thread, with a new list for each step's function.

    The outermost come first.
    """
    if isinstance(caller, int):
        innermost = sys._current_frames().get(caller)  # noqa: SLF001 - it is documented
        stack = [] if innermost is None else [innermost]
        while stack and stack[-1].f_back is not None:
            stack.append(stack[-1].f_back)
        stack.reverse()
    else:
        stack = frames_of(caller)
    parts: list[list[FrameType]] = [[]]
    for frame in stack:
        if frame.f_code.co_qualname in _CALLERS_OF_STEPS:
            parts.append([])
        elif not (_is_own(frame) or frame.f_globals.get("__name__") in ("threading", "queue")):
            parts[-1].append(frame)
    return parts


def _is_own(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith(_OWN)


def is_in_block(frames: Iterable[FrameType]) -> bool:
    """Return whether one of the frames is running a clean-up block."""
    return any(
        frame.f_code.co_name in EXIT_METHODS or frame.f_lineno in finally_lines(frame.f_code)
        for frame in frames
    )


def is_unwinding(handled: BaseException | None) -> bool:
    """Return whether an exception is a cancellation or an interrupt, or was raised while one was handled."""
    seen: set[int] = set()
    while isinstance(handled, Exception) and id(handled) not in seen:
        seen.add(id(handled))
        # `asyncio.timeout` raises its error from the cancellation, which has then been dealt with.
        handled = None if handled.__suppress_context__ else handled.__context__
    return handled is not None and not isinstance(handled, Exception)


@lru_cache(maxsize=4_096)
def finally_lines(code: CodeType) -> frozenset[int]:
    """Return the lines of a function that are in the body of a ``finally`` clause."""
    if not code.co_exceptiontable:
        return frozenset()
    bytecode = dis.Bytecode(code)
    table = getattr(bytecode, "exception_entries", ())
    instructions = [one for one in bytecode if one.opname not in ("NOP", "EXTENDED_ARG")]
    handlers = {offset: entry.target for entry in table for offset in range(entry.start, entry.end, 2)}

    def targets_of(offset: int) -> list[int]:
        """Return the exception handlers around an instruction, innermost first."""
        targets: list[int] = []
        while offset in handlers and len(targets) < len(table):
            targets.append(offset := handlers[offset])
        return targets

    around = [(one, targets_of(one.offset)) for one in instructions]
    lines: set[int] = set()
    for (first, targets), (second, _) in pairwise(around):
        # A `with` statement and a bare `except` begin with these instructions.
        if first.opname != "PUSH_EXC_INFO" or second.opname in ("WITH_EXCEPT_START", "POP_TOP"):
            continue
        # Each clause has a handler of its own around it, which restores the outer exception.
        own = targets[0]
        if not any(one.opname in _MATCHES for one, its in around if its[:1] == [own]):
            body = (one for one, its in around if own in its and first.offset not in (one.offset, *its))
            lines.update(one.positions.lineno for one in body if one.positions and one.positions.lineno)
    return frozenset(lines)
