"""Logs for people and for machines, with what a line belongs to beside it.

Inside a handler every line knows its execution, attempt, lane and worker; inside a request, its
request id. ``FieldsFilter`` brings that to a logging configuration of your own.

- A secret that strays into a line is struck out before it is written.
- Users' text stays text: control characters are escaped, and no message or exception starts a line that
  could be taken for an entry. For our own loggers that holds under any logging configuration.
"""

from __future__ import annotations

import json
import logging
import re
import sys
import traceback
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from types import MappingProxyType
from typing import IO, TYPE_CHECKING, Any, Final

from flowfabric.util.escapes import escape_json, escape_line, escape_lines

if TYPE_CHECKING:
    from collections.abc import Mapping


_NONE: Final[Mapping[str, str | int]] = MappingProxyType({})
_FIELDS: Final[ContextVar[Mapping[str, str | int]]] = ContextVar("flowfabric_log_fields", default=_NONE)

_SECRETS: Final = re.compile(
    r"(?P<before>://[^\s/:@]*:)[^\s/@]+(?=@)"  # the password of a URL
    r"|(?P<option>[?&]\w*password=)[^\s&'\"]+"  # a password among its options
    r"|(?P<bearer>\b[Bb]earer\s+)[\w.~+/=-]+"
    r"|(?P<kid>\b[\w.-]{1,64}:)[0-9a-f]{64}\b"  # a waitpoint token
    r"|\bff_[A-Za-z0-9_-]{40,}"  # a token of a server
    r"|(?P<link>/w/#)[A-Za-z0-9_-]{40,}"  # a waitpoint token in a link
)
STRUCK_OUT: Final = "<redacted>"
CONTINUED: Final = "  | "
"""Begins the further lines of an exception's message, and its notes."""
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
"""A filter does not pass from a logger to those below it, so each is named."""


class bound:  # noqa: N801 - used like a function; a generator would cost each request more
    """Give these fields to every line that is logged inside, in tasks and handlers' threads too."""

    def __init__(self, **fields: str | int) -> None:
        self._fields = fields

    def __enter__(self) -> None:
        self._before = _FIELDS.set({**before, **self._fields} if (before := _FIELDS.get()) else self._fields)

    def __exit__(self, *_: object) -> None:
        _FIELDS.reset(self._before)


def bind(**fields: str | int) -> None:
    """Give these fields to every line that this asyncio task, and what it starts, logs from now on."""
    _FIELDS.set({**before, **fields} if (before := _FIELDS.get()) else fields)


def bound_fields() -> Mapping[str, str | int]:
    """What lines logged here belong to."""
    return _FIELDS.get()


def without_secrets(text: str) -> str:
    """The text with everything struck out that looks like a token or a password.

    >>> without_secrets("cannot reach postgresql://ana:hunter2@db/work")
    'cannot reach postgresql://ana:<redacted>@db/work'
    >>> without_secrets("valkey+sentinel://one?sentinel_password=hunter2&primary=main")
    'valkey+sentinel://one?sentinel_password=<redacted>&primary=main'
    """
    return _SECRETS.sub(rf"\g<before>\g<option>\g<bearer>\g<kid>\g<link>{STRUCK_OUT}", text)


class FieldsFilter(logging.Filter):
    """Adds ``record.fields``, for handlers of your own."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the fields; let everything through."""
        record.fields = dict(_FIELDS.get())
        return True


class EscapedTracebacks(logging.Formatter):
    """Formats tracebacks as Python does, except that an exception's text cannot pass for anything else."""

    def formatException(self, ei: Any) -> str:  # noqa: N802 - the library's name
        """The traceback."""
        lines, in_message = [], False
        for part in traceback.format_exception(*ei):
            if part.startswith("\n") and part.strip():  # Python's sentence between two chained exceptions
                lines += part.splitlines()
                in_message = False
                continue
            for line in without_secrets(part).removesuffix("\n").split("\n"):
                is_frame = not in_message and part.startswith((" ", "Traceback (most recent call last)"))
                is_continued = in_message or (is_frame and part.startswith(" ") and line[:1].strip())
                lines.append(f"{CONTINUED if is_continued else ''}{escape_line(line)}")
                in_message = not is_frame
        return "\n".join(lines)


class TextLines(EscapedTracebacks):
    """One line for people: time, level, logger, message, and the fields in brackets."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - the library's name
        """The message with its fields."""
        line = super().formatMessage(record)
        fields = " ".join(f"{name}={value}" for name, value in fields_of(record).items())
        return escape_line(without_secrets(f"{line} [{fields}]" if fields else line))

    def format(self, record: logging.LogRecord) -> str:
        """The whole entry."""
        if record.exc_info:
            record.exc_text = None  # another handler may have left its own
        return escape_lines(without_secrets(super().format(record)))


class JsonLines(logging.Formatter):
    """One JSON object in each line."""

    def format(self, record: logging.LogRecord) -> str:
        """The whole entry."""
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        entry: dict[str, Any] = {
            "time": at.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": without_secrets(record.getMessage()),
            **fields_of(record),
        }
        if record.exc_info:
            entry["exception"] = without_secrets(self.formatException(record.exc_info))
        elif record.exc_text:  # the record comes from another process
            entry["exception"] = without_secrets(record.exc_text)
        return escape_json(json.dumps(entry, ensure_ascii=False, separators=(",", ":"), default=str))


def fields_of(record: logging.LogRecord) -> dict[str, str | int]:
    """What a line belongs to. A handler in another thread has it from the filter."""
    fields: dict[str, str | int] = getattr(record, "fields", None) or dict(_FIELDS.get())
    return fields


def configure_logging(form: str = "text", level: str = "info", stream: IO[str] | None = None) -> None:
    """Write what this process logs to standard error, unless logging is configured already.

    Args:
        form: ``text`` or ``json``.
        level: the least severe lines that are written.
        stream: where to write instead.
    """
    if logging.root.handlers:
        return
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(JsonLines() if form == "json" else TextLines())
    handler.addFilter(FieldsFilter())
    logging.root.addHandler(handler)
    logging.root.setLevel(level.upper())


def _escape_record(record: logging.LogRecord) -> bool:
    """Escape a record of ours before any handler gets it, since those may be the application's."""
    with suppress(Exception):  # a handler reports a record that cannot be formatted; a filter would raise
        message = record.getMessage()
        if escape_line(message) != message:
            record.msg, record.args = escape_line(without_secrets(message)), ()
        if record.exc_info:
            record.exc_text = EscapedTracebacks().formatException(record.exc_info)
    return True


for _name in OWN_LOGGERS:
    logging.getLogger(_name).addFilter(_escape_record)
