"""The warning about a step's plain function that holds up the event loop, at once or in many calls."""

import inspect
import logging
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakKeyDictionary

from flowfabric.handlers.signatures import underlying_function
from flowfabric.util.user_warnings import WarningLog, current_log, warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

COUNTED_S: Final = 0.02
"""The duration above which a call counts."""
AT_ONCE_S: Final = 0.25
IN_ALL_S: Final = 1.0

_totals: Final[WeakKeyDictionary[WarningLog, defaultdict[str, float]]] = WeakKeyDictionary()
"""For each app, the seconds of the counted calls by the definition of their function."""


def count_blocking_call(function: Callable[..., Any], seconds: float, step: str) -> None:
    """Add a call of over ``COUNTED_S`` to its function's total, and warn once at either limit."""
    written = inspect.unwrap(underlying_function(function))
    if inspect.iscoroutinefunction(written):
        return  # The call has only created a coroutine, so the whole process was paused.
    name, code = getattr(written, "__qualname__", type(written).__name__), getattr(written, "__code__", None)
    place = name if code is None else f"{name} ({code.co_filename}:{code.co_firstlineno})"
    totals = _totals.setdefault(current_log(), defaultdict(float))
    totals[place] += seconds
    if seconds >= AT_ONCE_S or totals[place] >= IN_ALL_S:
        span = f"{seconds:.2f} s" if seconds >= AT_ONCE_S else f"{totals[place]:.1f} s in all"
        warn(
            log,
            Code.STEP_BLOCKS_LOOP,
            f"the plain function {place} has held up the event loop, and with it all runs of this worker, "
            f"for {span}, last as {step}",
            "Declare it with @step, which runs it in a thread, or use task.step(name, asyncio.to_thread, "
            "function, ...), or write the handler with `def`",
            place=place,
            handler=place,  # once, even if several handlers use it
        )
