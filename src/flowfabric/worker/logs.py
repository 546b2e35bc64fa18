"""Capturing the log records of handlers while a worker runs.

The capture wraps ``Logger.callHandlers``. A log handler on the root logger would turn off ``basicConfig`` and
the handler of last resort, and would miss the loggers that do not propagate. The wrapper runs last, so it
sees a record as the application's filters have left it.
"""

import logging
import threading
from collections.abc import Callable
from types import FunctionType
from typing import Any, Final

from flowfabric.engine.outages import current_guard
from flowfabric.reruns.branches import Branch, active_branch
from flowfabric.reruns.calls import current_call
from flowfabric.reruns.loop.hooks import executor_caller
from flowfabric.reruns.sync.contexts import THREADS_INHERIT_CONTEXT, is_in_inherited_context
from flowfabric.task.leases.engine import LeasedEngine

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
    owner_of = _owner

    def call_handlers(logger: logging.Logger, record: logging.LogRecord) -> None:
        leased, branch = owner_of()
        if leased is None or not leased.mutes_logs:
            inner(logger, record)
            if leased is not None and branch is not None:
                leased.keep_log(record, branch)

    # Log handlers such as loguru's take the first frame outside `logging` for the record's origin. So this
    # frame has the file and the globals of that module.
    code = call_handlers.__code__.replace(co_filename=logging.__file__)
    return FunctionType(code, vars(logging), closure=call_handlers.__closure__)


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
