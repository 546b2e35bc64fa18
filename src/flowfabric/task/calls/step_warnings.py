"""The warnings about a step's result and options."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

from flowfabric.codec.lost_types import first_change
from flowfabric.handlers.exceptions import Retry
from flowfabric.task.journal.failures import leaves
from flowfabric.task.journal.step_options import NO_OPTIONS, StepOptions
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("flowfabric.worker")

TRANSIENT: Final = Retry().category
"""The category of a ``Retry`` that states none."""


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


def warn_of_unlisted_retry(error: BaseException, subject: str, *, place: str) -> None:
    """Warn if an error that ``retry_on`` does not list is, or contains, a ``Retry`` without a category."""
    if any(isinstance(leaf, Retry) and leaf.category == TRANSIENT for leaf in leaves(error)):
        warn(
            log,
            Code.RETRY_NOT_LISTED,
            f"{subject} has raised Retry and has retries left, but its retry_on does not list Retry, so it "
            "is not retried",
            "Add Retry to retry_on, or to give_up_on if this is intended",
            place=place,
        )


def check_child_options(method: str, options: StepOptions) -> None:
    """Warn if children are submitted through a task that has options for steps."""
    if options is not NO_OPTIONS and options != NO_OPTIONS:
        warn_of_ignored_options(f"task.{method} of a handler", "Set them on the child's handler instead")


def warn_of_ignored_options(method: str, remedy: str) -> None:
    """Warn that a method of a task from ``with_options`` does not use those options."""
    warn(
        log,
        Code.OPTIONS_IGNORED,
        f"{method} ignores the options of with_options, which apply only to steps",
        remedy,
    )
