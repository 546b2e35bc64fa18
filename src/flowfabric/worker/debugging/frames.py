"""The frames of a handler's own code, for a traceback or a debugger."""

import asyncio
import sys
from collections.abc import Iterable, Iterator
from traceback import walk_stack, walk_tb
from types import FrameType, TracebackType
from typing import Any, Final

lazy from flowfabric.reruns.branches import Branch

_PLUMBING: Final = ("flowfabric", "asyncio", "threading", "concurrent", "contextlib", "queue")


def stack_of(branch: Branch) -> TracebackType | None:
    """Return the lines at which a branch and its ancestors are waiting, outermost first."""
    callers: list[object] = [branch.run.task, branch.run.caller]
    for one in reversed(list(branch.lineage())):
        callers += one.calling_thread, one.caller
    frames = dict.fromkeys(frame for caller in callers for frame in _frames_of(caller))
    return _own((frame, frame.f_lineno) for frame in frames)


def stack_of_error(error: BaseException) -> TracebackType | None:
    """Return the lines that an exception has passed, or those of a group's first member."""
    lines = list(walk_tb(error.__traceback__))
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
        lines += walk_tb(error.__traceback__)
    return _own(lines)


def is_at_breakpoint() -> bool:
    """Return whether pdb or an editor's debugger has paused a thread."""
    return any(
        frame.f_globals.get("__name__") == "bdb" or frame.f_code.co_name == "do_wait_suspend"
        for top in sys._current_frames().values()  # noqa: SLF001 - documented
        for frame, _ in walk_stack(top)
    )


def _frames_of(caller: object) -> Iterator[FrameType]:
    if isinstance(caller, asyncio.Task):
        awaited: Any = caller.get_coro()
        while frame := getattr(awaited, "cr_frame", None):
            yield frame
            awaited = awaited.cr_await
    elif isinstance(caller, int) and (top := sys._current_frames().get(caller)):  # noqa: SLF001
        yield from reversed([frame for frame, _ in walk_stack(top)])


def _own(lines: Iterable[tuple[FrameType, int]]) -> TracebackType | None:
    stack = None
    for frame, line in reversed(list(lines)):
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _PLUMBING:
            stack = TracebackType(stack, frame, frame.f_lasti if line == frame.f_lineno else -1, line)
    return stack
