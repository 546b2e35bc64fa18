"""Calls that ignore the options of ``with_options``, which apply only to steps."""

# ruff: noqa: SLF001 - the underscores hide a task's state from handlers

import logging

from flowfabric.task.base import TaskBase
from flowfabric.task.calls.groups import is_handler
from flowfabric.task.journal.slips import Slip
from flowfabric.task.journal.step_options import NO_OPTIONS
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")


def check_group(task: TaskBase, method: str) -> None:
    """Warn of ignored options, unless this copy also serves steps, and so stands for the whole task."""
    if task._has_unused_options:
        _warn(method, "Give them to the steps in its branches")


def check_wait(task: TaskBase, method: str, *, has_own_limit: bool) -> None:
    """Hold the run back if only the ignored options would end a wait, or else warn as for a group."""
    if task._has_unused_options:
        remedy = "Call it on the task itself" + ("" if has_own_limit else ", with its own timeout=")
        if not has_own_limit:
            _require_no_limit(task, method, remedy)
        _warn(method, remedy)


def check_approval(task: TaskBase, timeout: object, notify: object) -> None:
    """Check an approval as a wait, unless the options serve the steps of its ``notify``."""
    if notify is None:
        check_wait(task, "wait_for_approval", has_own_limit=timeout is not None)


def check_map(task: TaskBase, function_or_handler: object) -> None:
    """Check a map of a handler as its children, or else take note that the options serve steps."""
    if is_handler(function_or_handler):
        check_children(task, "map")
    else:
        task._has_unused_options = False


def check_children(task: TaskBase, method: str, *, has_own_limit: bool = False) -> None:
    """Hold the run back if children would lack the options' time limit, or else warn."""
    if task._options is not NO_OPTIONS and task._options != NO_OPTIONS:
        method, remedy = f"{method} of a handler", "Set them on the child's handler instead"
        if not has_own_limit:
            _require_no_limit(task, method, remedy)
        _warn(method, remedy)


def _require_no_limit(task: TaskBase, method: str, remedy: str) -> None:
    """Hold the run back if a copy that has served no step has a time limit."""
    options = task._options
    if task._has_unused_options and (options.timeout_ms or options.deadline_ms):
        reason = f"task.{method} would ignore the time limit of with_options, which applies only to steps"
        task._runtime.journal.refuse_call(Slip(f"{reason}. {remedy}", "the call has no such time limit"))


def _warn(method: str, remedy: str) -> None:
    problem = f"task.{method} ignores the options of with_options, which apply only to steps"
    warn(log, Code.OPTIONS_IGNORED, problem, remedy)
