"""Text and JSON log formats, with context fields on every line.

Inside a handler, each line carries its execution, attempt, lane and worker; inside a request, its
request id. ``FieldsFilter`` adds these fields to your own logging configuration.

- Secrets that end up in a line are masked before it is written.
- User text cannot forge log entries: control characters are escaped, and no message or exception can start
  a line that looks like an entry. For FlowFabric's loggers, this holds under any logging configuration.
"""

import json
import logging
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import IO, Any, Final

from flowfabric.util.escapes import escape_json, escape_line, escape_lines
from flowfabric.util.redaction import Redactor, mask

_NONE: Final[Mapping[str, str | int]] = frozendict()
_FIELDS: Final[ContextVar[Mapping[str, str | int]]] = ContextVar("flowfabric_log_fields", default=_NONE)
_BESIDE_OWN_FIELDS: Final = "_flowfabric_fields"
"""The attribute for the context fields of a record on which the application has set ``fields``."""

CONTINUED: Final = "  | "
"""The prefix for the second and later lines of an exception's message, and for the exception's notes."""
OWN_LOGGERS: Final = (
    "flowfabric",
    *(
        f"flowfabric.{name}"
        for name in (
            "access",
            "cli",
            "engine",
            "metrics",
            "remote",
            "retention",
            "scanners",
            "server",
            "stores",
            "worker",
        )
    ),
)
"""The names of all the package's loggers. Each is listed because child loggers do not inherit filters."""


class bound:  # noqa: N801 - used like a function; a generator would add overhead to each request
    """Add fields to every line logged inside the block.

    The fields also apply to asyncio tasks and handler threads that the block starts.
    """

    def __init__(self, **fields: str | int) -> None:
        self._fields = fields

    def __enter__(self) -> None:
        self._before = _FIELDS.set({**before, **self._fields} if (before := _FIELDS.get()) else self._fields)

    def __exit__(self, *_: object) -> None:
        _FIELDS.reset(self._before)


def bind(**fields: str | int) -> None:
    """Add fields to every line that this asyncio task, and any task it starts, logs from now on."""
    _FIELDS.set({**before, **fields} if (before := _FIELDS.get()) else fields)


def bound_fields() -> Mapping[str, str | int]:
    """Return the log fields of the current context."""
    return _FIELDS.get()


def message_of(record: logging.LogRecord, size: int, redact: Callable[[str], str] = str) -> str:
    """Return a record's message and traceback without secrets, in at most ``size`` bytes of UTF-8.

    A long traceback loses its start, because its end names the error. ``redact`` gets each of the two whole.
    """
    try:
        message = record.getMessage()
    except Exception as error:  # noqa: BLE001 - arguments may not fit the format, or fail in `__str__`
        message = f"{record.msg!r} cannot be formatted: {type(error).__name__}"
    trace = record.exc_text or ""
    if record.exc_info and record.exc_info[1] is not None and not trace:
        trace = "".join(traceback.format_exception(record.exc_info[1])).rstrip("\n")
    redactor = Redactor()
    message = redactor.mask(redact(message), end=size)
    trace = trace and redactor.mask(redact(trace), start=-size)
    head, tail = (text.replace("\0", "\\x00").encode(errors="backslashreplace") for text in (message, trace))
    tail = tail and b"\n" + tail[-max(size // 2, size - len(head) - 1) :]
    return (head[: size - len(tail)] + tail).decode(errors="ignore")


class FieldsFilter(logging.Filter):
    """A logging filter that adds the context fields as ``record.fields``, for your own log handlers."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Attach the context fields to the record. No record is dropped or loses its own ``fields``."""
        setattr(record, _BESIDE_OWN_FIELDS if hasattr(record, "fields") else "fields", dict(_FIELDS.get()))
        return True


class EscapedTracebacks(logging.Formatter):
    """Formats tracebacks as Python does, but escapes exception messages so that they cannot forge lines."""

    def formatException(self, ei: Any) -> str:  # noqa: N802 - overrides `logging.Formatter`
        lines, in_message = [], False
        for part in traceback.format_exception(*ei):
            if part.startswith("\n") and part.strip():
                # This part is the sentence that Python prints between two chained exceptions.
                lines += part.splitlines()
                in_message = False
                continue
            for line in mask(part).removesuffix("\n").split("\n"):
                is_frame = not in_message and part.startswith((" ", "Traceback (most recent call last)"))
                is_continued = in_message or (is_frame and part.startswith(" ") and line[:1].strip())
                lines.append(f"{CONTINUED if is_continued else ''}{escape_line(line)}")
                in_message = not is_frame
        return "\n".join(lines)


class TextLines(EscapedTracebacks):
    """A human-readable log format: time, level, logger, message, and the context fields in brackets."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - overrides `logging.Formatter`
        """Format the first line of an entry, with its context fields."""
        line = super().formatMessage(record)
        fields = " ".join(f"{name}={value}" for name, value in fields_of(record).items())
        return escape_line(mask(f"{line} [{fields}]" if fields else line))

    def format(self, record: logging.LogRecord) -> str:
        """Format a complete entry, including any traceback."""
        if record.exc_info:
            # Discard the cached traceback text, which another log handler may have formatted differently.
            record.exc_text = None
        return escape_lines(mask(super().format(record)))


class JsonLines(logging.Formatter):
    """A log format with one JSON object per line."""

    def format(self, record: logging.LogRecord) -> str:
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        entry: dict[str, Any] = {
            "time": at.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": mask(record.getMessage()),
            **{
                name: mask(value) if isinstance(value, str) else value
                for name, value in fields_of(record).items()
            },
        }
        if record.exc_info:
            entry["exception"] = mask(self.formatException(record.exc_info))
        elif record.exc_text:
            # A record from another process has its traceback only as text.
            entry["exception"] = mask(record.exc_text)
        if record.stack_info:
            entry["stack"] = mask(self.formatStack(record.stack_info))
        return escape_json(json.dumps(entry, ensure_ascii=False, separators=(",", ":"), default=str))


def fields_of(record: logging.LogRecord) -> dict[str, str | int]:
    """Return the context fields of a log record.

    They come from ``FieldsFilter`` if it has processed the record, and otherwise from the current context. A
    log handler that runs in another thread therefore needs that filter.
    """
    fields = getattr(record, _BESIDE_OWN_FIELDS, getattr(record, "fields", None))
    return dict(fields if fields and isinstance(fields, Mapping) else _FIELDS.get())


def configure_logging(form: str = "text", level: str = "info", stream: IO[str] | None = None) -> None:
    """Send this process's logs to standard error, unless logging is already configured.

    Args:
        form: the log format, ``text`` or ``json``.
        level: the minimum level to log.
        stream: a stream to write to instead of standard error.
    """
    if logging.root.handlers:
        return
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(JsonLines() if form == "json" else TextLines())
    handler.addFilter(FieldsFilter())
    logging.root.addHandler(handler)
    logging.root.setLevel(level.upper())


def configured_form() -> str | None:
    """Return the format that ``configure_logging`` has set up, or None if logging is configured otherwise."""
    forms: dict[type, str] = {TextLines: "text", JsonLines: "json"}
    own = (one for one in logging.root.handlers if getattr(one, "stream", None) is sys.stderr)
    return next((forms[type(one.formatter)] for one in own if type(one.formatter) in forms), None)


def remove_djangos_console() -> None:
    """Remove Django's default log handler for ``DEBUG``, if ours writes the same lines to the same stream.

    Ours is kept because it adds the time and the run's id, and masks secrets.
    """
    logger = logging.getLogger("django")
    streams = [
        handler.stream
        for handler in logging.root.handlers
        if isinstance(handler, logging.StreamHandler) and isinstance(handler.formatter, TextLines | JsonLines)
    ]
    for handler in list(logger.handlers):
        filters = [type(one).__name__ for one in handler.filters]
        is_default = filters == ["RequireDebugTrue"] and handler.formatter is None
        if is_default and logger.propagate and getattr(handler, "stream", None) in streams:
            logger.removeHandler(handler)


def _escape_record(record: logging.LogRecord) -> bool:
    """Mask and escape a FlowFabric log record before it reaches any log handler, even the application's."""
    # Ignore formatting errors and let the log handler report them. An exception raised in a filter would
    # propagate to the caller of the logging function.
    with suppress(Exception):
        message = record.getMessage()
        if (safe := escape_line(mask(message))) != message:
            record.msg, record.args = safe, ()
        if record.exc_info:
            record.exc_text = EscapedTracebacks().formatException(record.exc_info)
    return True


for _name in OWN_LOGGERS:
    logging.getLogger(_name).addFilter(_escape_record)
