"""Noticing a coroutine that a handler drops outside its steps without having awaited it.

Python calls ``warnings._warn_unawaited_coroutine`` at that moment, so an awaited call costs nothing.

A coroutine that an exception or a cancellation leaves behind does not count. A handler without the parameter
``task`` is not held back, because each new try would repeat its effects.
"""

import dis
import gc
import sys
import threading
import warnings
from types import CoroutineType, FrameType, TracebackType
from typing import Any, Final

from flowfabric.reruns.branches import active_branch
from flowfabric.reruns.calls import current_call

HOOK: Final = "_warn_unawaited_coroutine"

_UNPACKING: Final = ("CALL_FUNCTION_EX", "LIST_EXTEND")
_warn: Final = getattr(warnings, HOOK, lambda _: None)
_collecting: Final[set[int]] = set()
"""The threads in which the garbage collector is running, which frees the coroutines of any run."""


def watch_collector() -> None:
    """Keep track of the garbage collector from now on."""
    if _note_collection not in gc.callbacks:
        gc.callbacks.append(_note_collection)


def _note_collection(phase: str, _: object) -> None:
    if phase == "start":
        _collecting.add(threading.get_ident())
    else:
        _collecting.clear()


def note_dropped(coroutine: CoroutineType[Any, Any, Any]) -> None:
    """Store the first such coroutine in ``BranchingRun.dropped``, and let Python show its warning."""
    branch = None if threading.get_ident() in _collecting else active_branch.get()
    if branch is not None:
        run = branch.run
        if coroutine.cr_code is probe.__code__:
            run.dropped = "probe"
            return
        if run.abandoned and id(coroutine) in run.abandoned:
            run.abandoned.remove(id(coroutine))  # The next coroutine may get its id.
        elif not (run.dropped or branch.is_in_step or branch.is_shared or current_call.get() is not None):
            frame = sys._getframe().f_back  # noqa: SLF001 - it is documented
            place = frame and (id(frame), frame.f_lasti)
            if frame is not None and (place == run.unwound_at or _is_unwinding(frame)):
                run.unwound_at = place  # A list may hold thousands of them.
            else:
                run.dropped = name_of(coroutine)
    _warn(coroutine)


def name_of(coroutine: CoroutineType[Any, Any, Any]) -> str:
    """Return the name of a coroutine's call, as the handler has written it."""
    frame, name = coroutine.cr_frame, coroutine.__qualname__
    if frame is None or not str(frame.f_globals.get("__name__")).startswith("flowfabric."):
        return f"{name}()"
    if journal_key := frame.f_locals.get("journal_key"):
        return repr(journal_key[0])
    return f"task.{name.rpartition('.')[2]}()" if name.startswith(("Task.", "Group.")) else f"{name}()"


def _is_unwinding(frame: FrameType) -> bool:
    """Return whether an exception interrupts a frame's instruction, which drops the operands built so far."""
    code, before = frame.f_code.co_code, frame.f_lasti - 2
    if dis.opname[code[frame.f_lasti]] in _UNPACKING:
        return True  # The frame gets its traceback only afterwards.
    # A comprehension has an exception handler that drops its list.
    if dis.opname[code[before]] == "SWAP" and any(
        entry.target == before for entry in getattr(dis.Bytecode(frame.f_code), "exception_entries", ())
    ):
        return True
    return any(
        type(one) is TracebackType and one.tb_lasti == frame.f_lasti for one in gc.get_referrers(frame)
    )


async def probe() -> None:
    """Do nothing. The start-up check drops this coroutine, without a warning."""
