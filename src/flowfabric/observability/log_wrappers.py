"""The wrappers around log handlers' methods, which report their filters and output to a ``LogWatch``.

Subclasses override ``format`` and the like, so a class is wrapped when one of its instances first gets a
watched record. That also covers the handlers that an app adds later.
"""

import logging
import queue
import sys
import threading
from collections.abc import Callable
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from types import FunctionType
from typing import Any, Final

from flowfabric.observability.log_texts import LogText
from flowfabric.observability.log_watch import (
    LogWatch,
    current,
    queued,
    running_listener,
    targets_of,
    watching,
)

type Method = Callable[..., Any]
type Wrapping = Callable[[Method], Method]

_lock: Final = threading.RLock()
_users: Final[set[object]] = set()
_wrappers: Final[dict[tuple[type, str, Wrapping], tuple[Method, Method]]] = {}
"""Each installed wrapper and the method that it has replaced, oldest first."""
_covered: Final[set[tuple[type, str]]] = set()
"""The methods that are known to be wrapped, be it in a base class."""


def start_wrapping(user: object, calling_handlers: Wrapping) -> None:
    """Wrap ``Logger.callHandlers``, which begins a record's watch, until all users have stopped."""
    with _lock:
        _users.add(user)
        _install(logging.Logger, "callHandlers", calling_handlers)
        _install(logging.Handler, "handle", _handling)


def stop_wrapping(user: object) -> None:
    """Remove the wrappers after their last user, except those that other code has since wrapped."""
    with _lock:
        _users.discard(user)
        if _users:
            return
        _covered.clear()
        for (owner, name, wrapping), (wrapper, inner) in reversed(list(_wrappers.items())):
            if vars(owner).get(name) is wrapper:
                setattr(owner, name, inner)
                del _wrappers[owner, name, wrapping]


def as_part_of_logging(wrapper: Method) -> Method:
    """Give a wrapper, which may use no global name, the file and the globals of ``logging``.

    Log handlers such as loguru's take the first frame outside that module for the record's origin.
    """
    code = wrapper.__code__.replace(co_filename=logging.__file__)
    return FunctionType(code, vars(logging), closure=wrapper.__closure__)


def _install(owner: type, name: str, wrapping: Wrapping) -> None:
    if (owner, name, wrapping) not in _wrappers:
        inner = getattr(owner, name)
        _wrappers[owner, name, wrapping] = (wrapper := wrapping(inner)), inner
        setattr(owner, name, wrapper)


def _cover(kind: type, name: str, wrapping: Wrapping) -> None:
    """Wrap a method in the class that defines it."""
    if (kind, name) not in _covered:
        with _lock:
            owner = next((one for one in kind.__mro__ if name in vars(one)), None)
            if _users and owner is not None and isinstance(vars(owner)[name], FunctionType):
                _install(owner, name, wrapping)
            if _users:
                _covered.add((kind, name))


def _handling(inner: Method) -> Method:
    state, begin, end, watching_only = current, _begin_handling, _end_handling, watching

    def handle(handler: logging.Handler, record: logging.LogRecord) -> Any:
        if (watch := state.watch) is None:
            return inner(handler, record)
        if type(handler).__module__.startswith(
            "sentry_sdk."
        ):  # It gets every record, past the app's handlers.
            with watching_only(None):
                return inner(handler, record)
        outputs = watch.findings.outputs
        with watching_only(begin(watch, handler)):
            passed = inner(handler, record)
        end(watch, handler, passed, outputs)
        return passed

    return as_part_of_logging(handle)


def _begin_handling(watch: LogWatch, handler: logging.Handler) -> LogWatch | None:
    """Wrap a handler's methods, and return the watch that they are to tell."""
    _cover(type(handler), "format", _formatting)
    if isinstance(handler, QueueHandler):
        _cover(type(handler), "enqueue", _enqueuing)
    if loguru := getattr(sys.modules.get("loguru._handler"), "Handler", None):
        _cover(loguru, "emit", _emitting_in_loguru)
    # A buffer that is flushed gives its target other records too.
    return None if isinstance(handler, MemoryHandler) else watch


def _end_handling(watch: LogWatch, handler: logging.Handler, passed: object, outputs: int) -> None:
    """Note what a handler's filters have returned. ``outputs`` is the count from before the handler."""
    if not passed:
        watch.findings.is_filtered = True
        return
    record = passed if isinstance(passed, logging.LogRecord) else watch.record
    if watch.findings.outputs > outputs:
        # A handler that formats a copy of its own, as Django's for mail does, writes the traceback itself.
        if watch.formatted is not record and not targets_of(handler):
            watch.findings.has_trace |= bool(record.exc_info)
    elif not (targets := targets_of(handler)):
        # A handler that has formatted nothing has sent the record itself somewhere.
        watch.note(watch.original.text_of(record), is_output=True)
    elif isinstance(handler, MemoryHandler):
        watch.try_out(targets, record)


def _formatting(inner: Method) -> Method:
    def format_record(handler: logging.Handler, record: logging.LogRecord, *args: Any, **kwargs: Any) -> Any:
        if (watch := current.watch) is None:
            return inner(handler, record, *args, **kwargs)
        with watching(None):  # Only the outermost override counts.
            line = inner(handler, record, *args, **kwargs)
        # What a queue's handler has formatted is judged when the listener's handlers write it.
        if not (isinstance(handler, QueueHandler) and targets_of(handler)):
            watch.note_format(handler, record, line)
        return line

    return format_record


def _enqueuing(inner: Method) -> Method:
    def enqueue(handler: QueueHandler, record: logging.LogRecord) -> Any:
        if (watch := current.watch) is not None:
            listener, targets = running_listener(handler), targets_of(handler)
            # Any other queue may pickle the record, which could then not be recognised.
            is_local = isinstance(handler.queue, queue.Queue | queue.SimpleQueue)
            if listener is not None and is_local and any(record.levelno >= one.level for one in targets):
                _cover(type(listener), "handle", _listening)
                watch.expect(listener, record)
            else:
                watch.try_out(targets, record)
        with watching(None):
            return inner(handler, record)

    return enqueue


def _listening(inner: Method) -> Method:
    def handle(listener: QueueListener, record: logging.LogRecord) -> Any:
        if (watch := queued.pop(id(record), None)) is None:
            return inner(listener, record)
        try:
            with watching(watch):
                return inner(listener, record)
        finally:
            watch.note_handled(record)

    return handle


def _emitting_in_loguru(inner: Method) -> Method:
    def emit(handler: object, record: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        result = inner(handler, record, *args, **kwargs)
        if (watch := current.watch) is not None:
            # A log handler has passed the record to loguru, whose patchers and filters may have masked it.
            trace = watch.original.text.trace if record["exception"] else ""
            watch.note(LogText(str(record["message"]), trace), is_output=False)
        return result

    return emit
