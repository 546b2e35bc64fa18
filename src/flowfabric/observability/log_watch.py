"""The watch of a log record: it collects the log handlers' masks and drops, which the store then applies.

Each filter and formatter is observed as it runs; see ``log_wrappers``. Where a handler does not get the
record in time, because of its level, a buffer or a busy queue, they are tried on a copy instead.
"""

import copy
import logging
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from typing import Final
from weakref import WeakKeyDictionary, WeakValueDictionary, ref

from flowfabric.observability.log_texts import LogText, OriginalText, plain_message
from flowfabric.observability.logs import FieldsFilter, JsonLines, TextLines

LISTENER_PATIENCE_S: Final = 0.25
"""How long a record may wait for a ``QueueListener`` before the listener's handlers are tried on a copy."""
_PLAIN_FORMATTERS: Final = (type(None), logging.Formatter, TextLines, JsonLines)
"""The formatters that mask nothing which the store would keep."""
_PLAIN_HANDLERS: Final = (logging.StreamHandler, logging.FileHandler, logging.NullHandler)


class _Current(threading.local):
    watch: LogWatch | None = None


current: Final = _Current()
"""The watch of the record that this thread's log handlers are handling."""
queued: Final[WeakValueDictionary[int, LogWatch]] = WeakValueDictionary()
"""The watches that await a listener, by the ``id`` of the record in its queue."""
_listeners: Final[WeakKeyDictionary[QueueHandler, ref[threading.Thread]]] = WeakKeyDictionary()
"""The thread in which each handler's listener was last found."""


class watching:  # noqa: N801 - used like a function; a generator would add overhead to each record
    """Tell a watch, or none, what this thread's log handlers do inside the block."""

    def __init__(self, watch: LogWatch | None) -> None:
        self._watch = watch

    def __enter__(self) -> None:
        self._before, current.watch = current.watch, self._watch

    def __exit__(self, *_: object) -> None:
        current.watch = self._before


@dataclass
class Findings:
    """What the log handlers have done with a record.

    Attributes:
        masked: the texts that lack something of the record.
        outputs: the number of texts that handlers have written or passed on.
        is_filtered: whether a handler's filter has dropped the record.
        has_trace: whether an output has its traceback.
    """

    masked: list[LogText] = field(default_factory=list)
    outputs: int = 0
    is_filtered: bool = False
    has_trace: bool = False


class LogWatch:
    """One record on its way through the log handlers.

    Args:
        record: the record, which no handler of this process has seen yet.
        findings: what the handlers of a pool process have done with it.
    """

    def __init__(self, record: logging.LogRecord, findings: Findings | None = None) -> None:
        self.record, self.findings = record, findings or Findings()
        self.original = OriginalText(record)
        self._awaited: dict[int, tuple[QueueListener, logging.LogRecord, threading.Event]] = {}
        self._deadline = 0.0
        self.formatted: logging.LogRecord | None = None
        """The record that a handler has last passed to its ``format``."""

    @property
    def is_pending(self) -> bool:
        """Whether a listener has yet to handle the record, and still has time to."""
        return bool(self._awaited) and time.monotonic() < self._deadline

    def wait(self, *, only_for_filters: bool = False) -> None:
        """Block while the record is pending. Unlike a filter, a formatter can safely be tried on a copy."""
        for listener, _, handled in list(self._awaited.values()):
            if not only_for_filters or any(handler.filters for handler in listener.handlers):
                handled.wait(self._deadline - time.monotonic())

    def conclude(self) -> Findings:
        """Return the findings, without waiting for any listener."""
        for key, (listener, record, _) in list(self._awaited.items()):
            queued.pop(key, None)
            self.try_out(listener.handlers, record)
        self._awaited.clear()
        return self.findings

    def result(self) -> logging.LogRecord | None:
        """Return the record itself, a copy with the text that the handlers wrote, or None if all drop it."""
        found = self.conclude()
        if not (found.outputs or found.is_filtered):
            # A record below the levels of all handlers is stored, so their masks must apply to it.
            level = self.record.levelno
            handlers = (one for logger in loggers_of(self.record) for one in logger.handlers)
            self.try_out([handler for handler in handlers if level < handler.level], self.record)
        elif not found.outputs:
            return None
        if found.masked:
            text = self.original.most_masked(found.masked)
        elif found.outputs and self.original.text.trace and not found.has_trace:
            text = LogText(plain_message(self.record))
        else:
            return self.record
        record = copy.copy(self.record)
        record.msg, record.args, record.stack_info = text.message, (), None
        record.exc_info, record.exc_text = None, text.trace if found.has_trace else None
        return record

    def note(self, text: LogText, *, is_output: bool) -> None:
        """Note a text that a handler has written, or has only had on the way to that."""
        masked, has_trace = self.original.compare(text)
        if masked is not None:
            self.findings.masked.append(masked)
        if is_output:
            self.findings.outputs += 1
            self.findings.has_trace |= has_trace

    def note_format(self, handler: logging.Handler, record: logging.LogRecord, line: object) -> None:
        """Compare the line from a handler's ``format`` with the record's original text."""
        self.formatted = record
        is_plain = type(handler.formatter) in _PLAIN_FORMATTERS
        is_plain &= type(handler).format is logging.Handler.format
        self.note(self.original.text_of(record), is_output=is_plain)
        if not is_plain:
            text = line.decode(errors="replace") if isinstance(line, bytes) else str(line)
            self.note(LogText.of_line(text), is_output=True)

    def try_out(self, handlers: Iterable[logging.Handler], record: logging.LogRecord) -> None:
        """Note what handlers would write. Their filters are copied, because some count the records."""
        for handler in handlers:
            # A filter or a formatter that raises leaves nothing to compare.
            with suppress(Exception), watching(None):
                filters = logging.Filterer()
                filters.filters = list(map(copy.copy, handler.filters))
                passed: object = filters.filter(copy.copy(record))
                if not isinstance(passed, logging.LogRecord):
                    self.findings.is_filtered = True
                elif targets := targets_of(handler):
                    self.try_out(
                        targets, handler.prepare(passed) if isinstance(handler, QueueHandler) else passed
                    )
                elif not isinstance(handler, logging.NullHandler):
                    self.note_format(handler, passed, handler.format(passed))

    def expect(self, listener: QueueListener, record: logging.LogRecord) -> None:
        """Note that a listener's thread is going to handle a record that stands for this one."""
        self._deadline = time.monotonic() + LISTENER_PATIENCE_S
        self._awaited[id(record)] = listener, record, threading.Event()
        queued[id(record)] = self

    def note_handled(self, record: logging.LogRecord) -> None:
        """Note that a listener has handled the record that was expected."""
        if awaited := self._awaited.pop(id(record), None):
            awaited[2].set()


def is_written_plainly(logger: logging.Logger) -> bool:
    """Return whether a logger has only standard handlers that mask and drop nothing, and need no watch."""
    found: logging.Logger | None = logger
    while found is not None:
        for handler in found.handlers:
            if type(handler) not in _PLAIN_HANDLERS or type(handler.formatter) not in _PLAIN_FORMATTERS:
                return False
            if any(type(one) is not FieldsFilter for one in handler.filters):
                return False
        found = found.parent if found.propagate else None
    return True


def loggers_of(record: logging.LogRecord) -> Iterator[logging.Logger]:
    """Yield the record's logger and the ancestors that it propagates to."""
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        yield logger
        logger = logger.parent if logger.propagate else None


def targets_of(handler: logging.Handler) -> tuple[logging.Handler, ...]:
    """Return the handlers to which a queue or a buffer passes its records later."""
    if isinstance(handler, MemoryHandler):
        return () if handler.target is None else (handler.target,)
    if isinstance(handler, QueueHandler):
        listener = running_listener(handler) or getattr(handler, "listener", None)
        return tuple(getattr(listener, "handlers", ()))
    return ()


def running_listener(handler: QueueHandler) -> QueueListener | None:
    """Return the listener that reads a handler's queue in this process. Only ``dictConfig`` links the two."""
    known = found() if (found := _listeners.get(handler)) else None
    for thread in (known,) if known is not None and known.is_alive() else threading.enumerate():
        listener = getattr(getattr(thread, "_target", None), "__self__", None)
        if isinstance(listener, QueueListener) and listener.queue is handler.queue:
            _listeners[handler] = ref(thread)
            return listener
    return None
