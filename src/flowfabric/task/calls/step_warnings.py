"""The warnings about a step's result."""

import logging
from collections.abc import Callable
from typing import Any

from flowfabric.codec.lost_types import first_change
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")


def warn_of_lost_type(step: str, function: Callable[..., Any], returned: Any, decoded: Any) -> None:
    """Warn if a step without a return type gives the handler another value than its function returned."""
    if (found := first_change(returned, decoded)) is None:
        return
    change = f"a {found.part} of the class {found.before} reaches the handler as {found.after}"
    # A step's name may contain its item, so the function identifies the place, unless it only runs another.
    code = getattr(function, "__code__", None)
    is_runner = str(getattr(function, "__module__", "")).startswith("asyncio.")
    name = step.rpartition(" > ")[2].partition(" (use ")[0]
    place = name if code is None or is_runner else f"{code.co_filename}:{code.co_firstlineno}"
    warn(
        log,
        Code.STEP_TYPE_LOST,
        f"the step {step} has no return type, so {change}",
        "Pass a function with a return annotation, which a lambda cannot have",
        place=f"{place} {change}",
    )


def warn_of_late_success(step: str) -> None:
    """Warn of a step whose effect no rollback will know of. ``step`` names it and its run."""
    warn(
        log,
        Code.STEP_AFTER_END,
        f"{step} has succeeded after the run was cancelled or had expired, so it is not recorded",
        "Unless an earlier compensation covers its effect, undo that by hand, and give the step shield=True",
    )
