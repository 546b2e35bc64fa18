"""Logging in the processes of a worker's process pool.

A spawned process has only the logging configuration that it sets up. Its log records are therefore sent
to the worker and written by the worker's log handlers. If a logger also has handlers in the pool process, the
worker skips that logger's handlers, so that no record is written twice. Likewise, it applies only those of
the logger's filters that the pool process lacks.
"""

import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from flowfabric.observability.log_watch import Findings, LogWatch, current, loggers_of, watching
from flowfabric.observability.log_wrappers import Method, as_part_of_logging, start_wrapping, stop_wrapping
from flowfabric.observability.logs import EscapedTracebacks, bound, bound_fields

_SCALARS: Final = (str, int, float, bool, type(None))
_FORMATTER: Final = EscapedTracebacks()
_repeated: Final[WeakSet[logging.Handler]] = WeakSet()


@contextmanager
def repeated_in_pool() -> Iterator[None]:
    """Mark the log handlers that the block adds, because the worker and a pool process each run that block.

    Such a handler in a process stands in only for its counterpart, not for all of that logger's handlers.
    """
    before = _all_handlers()
    yield
    _repeated.update(_all_handlers() - before)


@dataclass(frozen=True)
class SentRecord:
    """A log record sent from a pool process to the worker.

    Attributes:
        attributes: the record's attributes, as built-in types.
        handled_by: the loggers whose handlers have already processed the record in the pool process.
        filtered_by: the names of the logger's filters in the pool process.
        has_repeated: whether the process has its own handlers of ``repeated_in_pool``.
        findings: what the handlers in the process have done with the record.
    """

    attributes: dict[str, Any]
    handled_by: frozenset[str]
    filtered_by: tuple[str, ...]
    has_repeated: bool
    findings: Findings

    def write(self) -> LogWatch | None:
        """Pass the record to the worker's log handlers, and return its watch, unless its logger drops it."""
        record = logging.makeLogRecord(self.attributes)
        applied, remaining = list(self.filtered_by), logging.Filterer()
        for one in logging.getLogger(record.name).filters:
            if (name := _filter_name(one)) in applied:
                applied.remove(name)
            else:
                remaining.addFilter(one)
        passed: object = remaining.filter(record)
        if not passed:
            return None
        if isinstance(passed, logging.LogRecord):  # A filter may replace the record.
            record = passed
        loggers = list(loggers_of(record))
        handlers = [
            target for logger in loggers if logger.name not in self.handled_by for target in logger.handlers
        ]
        if not (handlers or self.handled_by) and logging.lastResort is not None:
            handlers = [logging.lastResort]
        with watching(watch := LogWatch(record, self.findings)):
            for handler in handlers:
                if record.levelno >= handler.level and not (self.has_repeated and handler in _repeated):
                    handler.handle(record)
        return watch


class LogContext(NamedTuple):
    """The settings that make a pool process log as the worker would.

    Attributes:
        fields: the context fields to add to each line.
        levels: the levels that are set explicitly, by logger name.
        disabled: the level that was passed to ``logging.disable``.
    """

    fields: Mapping[str, str | int]
    levels: Mapping[str, int]
    disabled: int

    @classmethod
    def current(cls) -> LogContext:
        """Capture the logging settings of the calling code."""
        levels = {logger.name: logger.level for logger in _named_loggers() if logger.level}
        return cls(dict(bound_fields()), levels | {"": logging.root.level}, logging.root.manager.disable)

    @contextmanager
    def applied(self, send: Callable[[SentRecord], None]) -> Iterator[None]:
        """Log with these fields and levels, and send every record to the worker."""
        for name, level in self.levels.items():
            if (logger := logging.getLogger(name)).level != level:  # A change visits every logger.
                logger.setLevel(level)
        if logging.root.manager.disable != self.disabled:
            logging.disable(self.disabled)
        logging.root.addHandler(sender := _Sender(send))
        start_wrapping(sender, _watching_all)
        try:
            with bound(**self.fields):
                yield
        finally:
            stop_wrapping(sender)
            logging.root.removeHandler(sender)


def _watching_all(inner: Method) -> Method:
    new_watch, watching_only = LogWatch, watching

    def call_handlers(logger: logging.Logger, record: logging.LogRecord) -> None:
        with watching_only(new_watch(record)):
            inner(logger, record)

    return as_part_of_logging(call_handlers)


class _Sender(logging.Handler):
    def __init__(self, send: Callable[[SentRecord], None]) -> None:
        super().__init__()
        self.setFormatter(_FORMATTER)
        self._send = send
        self._pid = os.getpid()

    def handle(self, record: logging.LogRecord) -> bool:
        """Send a record. This is none of the app's handlers, so the watch is not told of it."""
        watch, findings = current.watch, Findings()
        if watch is not None:
            watch.wait(only_for_filters=True)
            findings = watch.conclude()
        assert self.lock is not None
        with watching(None), self.lock:
            self._emit(record, findings)
        return True

    def _emit(self, record: logging.LogRecord, findings: Findings) -> None:
        handled_by = frozenset(
            logger.name
            for logger in loggers_of(record)
            if any(
                not isinstance(one, (_Sender, logging.NullHandler)) and one not in _repeated
                for one in logger.handlers
            )
        )
        try:
            if os.getpid() == self._pid:
                # Format the record in order to set its `message` and `exc_text` attributes.
                self.format(record)
                attributes = {name: _to_builtins(value) for name, value in vars(record).items()}
                attributes["exc_info"] = None
                # The worker's filters may change the message, or its arguments if they arrive unchanged.
                del attributes["message"]
                args = record.args if type(record.args) is tuple else (record.args,)
                if any(type(part) not in _SCALARS for part in (record.msg, *args)):
                    attributes |= {"msg": record.message, "args": ()}
                filtered_by = tuple(map(_filter_name, logging.getLogger(record.name).filters))
                self._send(SentRecord(attributes, handled_by, filtered_by, bool(_repeated), findings))
            elif not handled_by and logging.lastResort and record.levelno >= logging.lastResort.level:
                # This process was forked from a pool process, so it must not write to that process's pipe to
                # the worker.
                logging.lastResort.handle(record)
        except Exception:  # noqa: BLE001 - like any log handler, report the error instead of raising it
            self.handleError(record)


def _named_loggers() -> list[logging.Logger]:
    return [one for one in list(logging.root.manager.loggerDict.values()) if isinstance(one, logging.Logger)]


def _all_handlers() -> set[logging.Handler]:
    return {handler for logger in (logging.root, *_named_loggers()) for handler in logger.handlers}


def _filter_name(log_filter: Any) -> str:
    named = log_filter if hasattr(log_filter, "__qualname__") else type(log_filter)
    # A pool process imports the main module under another name.
    return f"{named.__module__}.{named.__qualname__}".replace("__mp_main__", "__main__")


def _to_builtins(value: Any) -> Any:
    if type(value) is dict:
        return {str(key): _to_builtins(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_to_builtins, value))
    return value if type(value) in _SCALARS else str(value)
