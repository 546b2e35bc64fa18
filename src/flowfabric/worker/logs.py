"""Capturing the log records of handlers while a worker runs.

The capture wraps ``Logger.callHandlers``. A log handler on the root logger would turn off ``basicConfig`` and
the handler of last resort, and would miss the loggers that do not propagate. The wrapper runs last, so it
sees a record as the application's filters have left it.
"""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, Any, Final

from flowfabric.engine.outages import current_guard
from flowfabric.reruns.branches import active_branch
from flowfabric.reruns.calls import current_call
from flowfabric.reruns.hooks import executor_caller
from flowfabric.task.leases.engine import LeasedEngine

if TYPE_CHECKING:
    from collections.abc import Callable

_lock: Final = threading.Lock()
_users: Final[set[object]] = set()
_wrappers: Final[list[tuple[Any, Any]]] = []
"""The installed wrapper and the method that it has replaced, if there is one."""


def start_capture(user: object) -> None:
    """Capture log records until every user has called ``stop_capture``."""
    with _lock:
        _users.add(user)
        if not _wrappers:
            inner = logging.Logger.callHandlers
            _wrappers.append((wrapper := _capturing(inner), inner))
            setattr(logging.Logger, "callHandlers", wrapper)  # noqa: B010 - type checkers forbid assigning it


def stop_capture(user: object) -> None:
    """Remove the wrapper after its last user, unless other code has since wrapped it."""
    with _lock:
        _users.discard(user)
        if _wrappers and not _users and logging.Logger.callHandlers is _wrappers[0][0]:
            setattr(logging.Logger, "callHandlers", _wrappers.pop()[1])  # noqa: B010


def _capturing(inner: Callable[[logging.Logger, logging.LogRecord], None]) -> Callable[..., None]:
    def call_handlers(logger: logging.Logger, record: logging.LogRecord) -> None:
        inner(logger, record)
        branch, guard = active_branch.get(), current_guard.get()
        if branch is None and (context := executor_caller.get()) is not None:
            branch, guard = context.get(active_branch), context.get(current_guard)
        # Inside a call of `Task`, only the engine's code and its drivers are running.
        is_handler_code = branch is not None and not branch.run.is_over and current_call.get() is None
        if is_handler_code and isinstance(guard, LeasedEngine):
            guard.keep_log(record, branch)

    return call_handlers
