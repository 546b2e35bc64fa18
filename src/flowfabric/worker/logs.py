"""Capturing the log records of handlers while a worker runs.

The capture wraps ``Logger.callHandlers``. A log handler on the root logger would turn off ``basicConfig`` and
the handler of last resort, and would miss the loggers that do not propagate. The wrapper sees a record
as the logger's filters have left it, and watches what the log handlers make of it.
"""

import logging
import threading

from flowfabric.engine.outages import current_guard
from flowfabric.observability.log_watch import LogWatch, current, is_written_plainly, watching
from flowfabric.observability.log_wrappers import Method, as_part_of_logging, start_wrapping, stop_wrapping
from flowfabric.reruns.branches import Branch, active_branch
from flowfabric.reruns.calls import current_call
from flowfabric.reruns.loop.hooks import executor_caller
from flowfabric.reruns.sync.contexts import THREADS_INHERIT_CONTEXT, is_in_inherited_context
from flowfabric.task.leases.engine import LeasedEngine


def start_capture(user: object) -> None:
    """Capture log records until every user has called ``stop_capture``."""
    start_wrapping(user, _capturing)


def stop_capture(user: object) -> None:
    """End the capture for one user."""
    stop_wrapping(user)


def _capturing(inner: Method) -> Method:
    owner_of, state, is_plain = _owner, current, is_written_plainly
    new_watch, watching_only = LogWatch, watching

    def call_handlers(logger: logging.Logger, record: logging.LogRecord) -> None:
        leased, branch = owner_of()
        # A forked pool process may have this wrapper below its own.
        if leased is None and (state.watch is None or state.watch.record is record):
            inner(logger, record)
            return
        if leased is not None and leased.mutes_logs:
            return
        is_kept = leased is not None and branch is not None and leased.wants_log(record)
        with watching_only(watch := new_watch(record) if is_kept and not is_plain(logger) else None):
            inner(logger, record)
        if leased is not None and is_kept:
            leased.keep_log(watch or record, branch)

    return as_part_of_logging(call_handlers)


def _owner() -> tuple[LeasedEngine | None, Branch | None]:
    """Return the run in which the current code logs, and its branch if that code is the handler's own."""
    branch, guard = active_branch.get(), current_guard.get()
    # Inside a call of `Task`, only the engine's code and its drivers are running.
    is_in_call = current_call.get() is not None
    if branch is None or (THREADS_INHERIT_CONTEXT and is_in_inherited_context()):
        thread_id, context = executor_caller.get() or (None, None)
        branch = None
        if context is not None and thread_id == threading.get_ident():
            branch, guard, is_in_call = context.get(active_branch), context.get(current_guard), False
    is_own = branch is not None and not (branch.run.is_over or is_in_call)
    return guard if isinstance(guard, LeasedEngine) else None, branch if is_own else None
