"""Comparing a log record's original text with a log handler's output.

Formatters add fields, escape characters and lay tracebacks out in their own way, none of which masks
anything. So texts are compared by their words.
"""

import json
import logging
import re
import traceback
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Final, NamedTuple

from flowfabric.util.redaction import MASK

_WORD: Final = re.compile(r"\w+")
_COLOUR: Final = re.compile(r"\x1b\[[\d;]*m")
_ESCAPE: Final = re.compile(r"\\(?:(x[\da-fA-F]{2}|u[\da-fA-F]{4}|U000[\da-f]{5})|[bfnrt\\])")
_ENTITY: Final = re.compile(r"&(?:amp|lt|gt|quot|#x27|#3[49]);")
_TRACE_START: Final = re.compile(r"\n(?=[ +]*(?:Exception Group )?Traceback \(most recent call last\))")
_TRACE_HEADING: Final = re.compile(
    r"(Exception Group )?Traceback \(most|During handling of the above|The above exception was|[-+]+[ \d.]*-"
)
_ERROR_TYPE: Final = re.compile(r"^[\w.<>]+(: |$)")


class LogText(NamedTuple):
    """A message and its traceback, which may be empty."""

    message: str
    trace: str = ""

    @classmethod
    def of_line(cls, line: str) -> LogText:
        """Split a formatter's output where its traceback begins."""
        line = _without_colours(line)
        return cls(*_TRACE_START.split(line, maxsplit=1)) if "\n" in line else cls(line)


class OriginalText:
    """A record's text before any log handler has seen it. Filters and formatters may change the record."""

    def __init__(self, record: logging.LogRecord) -> None:
        self._record, self._msg, self._args, self._error = record, record.msg, record.args, _error_of(record)
        self.text = LogText(plain_message(record), record.exc_text or _trace_of(self._error))
        self._values: list[tuple[str, ...]] | None = None
        if type(record.msg) is not str and isinstance(record.msg, Mapping):
            # Such a message is laid out by the formatter, as structlog's are.
            with suppress(Exception):
                self._values = list(_spellings(record.msg))

    def text_of(self, record: logging.LogRecord) -> LogText:
        """Return the present text of the record, or of one that stands for it."""
        error = _error_of(record)
        trace = record.exc_text or (self.text.trace if error and error is self._error else _trace_of(error))
        is_same = record is self._record and record.msg is self._msg and record.args is self._args
        return LogText(self.text.message if is_same else plain_message(record), trace)

    def compare(self, written: LogText) -> tuple[LogText | None, bool]:
        """Return the text to store if ``written`` masks anything, and whether it has a traceback at all."""
        message, trace = map(_without_colours, self.text)
        written = LogText(*map(_without_colours, written))
        has_trace = trace in (written.trace, "") or json.dumps(trace)[1:-1] in written.message
        if has_trace and message in written.message:
            return None, bool(trace)
        line = _Line("\n".join(written))
        if self._values is None or message in line.text:
            has_message = message in line.text or all(map(line.has, message.splitlines()))
        else:
            has_message = all(any(map(line.has, spellings)) for spellings in self._values)
        is_trace_whole = all(map(line.has, _error_texts(trace, line)))
        # A line that only names the error has left the traceback out, and masks nothing of it.
        frames = (text for row in trace.splitlines() if (text := row.lstrip(" |")).startswith('File "'))
        has_trace = is_trace_whole or bool(written.trace) or any(map(line.has, frames))
        if not has_message:
            return written, has_trace
        if has_trace and not is_trace_whole:
            return (LogText(message, written.trace) if written.trace else written), True
        return None, has_trace

    def most_masked(self, texts: Sequence[LogText]) -> LogText:
        """Return the text that lacks most of the original, without the words that the others have masked."""
        original = _counted(self.text)
        counts = {text: _counted(text) for text in texts}
        chosen = max(counts, key=lambda text: (original - counts[text]).total())
        kept = original & counts[chosen]
        hidden: set[str] = set()
        for text, words in counts.items():
            # A text without a traceback says nothing about the traceback's words.
            judged = kept if text.trace else kept & _counted(LogText(self.text.message))
            hidden.update(judged - words)
        if not hidden:
            return chosen
        return LogText(
            *(
                _WORD.sub(lambda word: MASK if word[0].casefold() in hidden else word[0], one)
                for one in chosen
            )
        )


def plain_message(record: logging.LogRecord) -> str:
    """Return a record's message, or nothing if it cannot be formatted."""
    try:
        return str(record.getMessage())
    except Exception:  # noqa: BLE001 - the log handlers report arguments that do not fit the format
        return ""


class _Line:
    """The output of a formatter, in which a text can be found however it was escaped."""

    def __init__(self, text: str) -> None:
        self.text = text

    def has(self, part: str) -> bool:
        words = " ".join(_words(part))
        return not words or any(f" {words} " in reading for reading in self._readings)

    @cached_property
    def _readings(self) -> list[str]:
        texts = {self.text, _unescaped(self.text), _ENTITY.sub(" ", self.text)}
        return [f" {' '.join(_words(text))} " for text in texts]


def _error_texts(trace: str, line: _Line) -> Iterator[str]:
    """Yield a traceback's messages and notes, and the source code of those frames that ``line`` has."""
    frame_indent, is_frame_shown = None, False
    for row in trace.splitlines():
        text = row.lstrip(" |")
        indent = len(row) - len(text)
        if text.startswith('File "'):
            frame_indent, is_frame_shown = indent, line.has(text)
        elif frame_indent is not None and indent >= frame_indent:
            if is_frame_shown:
                yield text
        elif not _TRACE_HEADING.match(text.removeprefix("+ ")):
            frame_indent = None
            yield _ERROR_TYPE.sub("", text)


def _spellings(value: object) -> Iterator[tuple[str, ...]]:
    """Yield, for each value in a structured message, the ways in which a formatter may write it."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            if key != "exc_info" or isinstance(item, BaseException):
                yield from _spellings(item)
    elif isinstance(value, list | tuple | set | frozenset):
        for item in value:
            yield from _spellings(item)
    elif value is not None and not isinstance(value, bool):
        yield str(value), repr(value), getattr(value, "isoformat", value.__str__)()


def _without_colours(text: str) -> str:
    return _COLOUR.sub("", text) if "\x1b" in text else text


def _words(text: str) -> list[str]:
    return _WORD.findall(text.casefold())


def _counted(text: LogText) -> Counter[str]:
    whole = "\n".join(text)
    return Counter(_words(whole)) | Counter(_words(_unescaped(whole)))


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda found: chr(int(found[1][1:], 16)) if found[1] else " ", text)


def _error_of(record: logging.LogRecord) -> BaseException | None:
    return record.exc_info[1] if isinstance(record.exc_info, tuple) and record.exc_info[1:] else None


def _trace_of(error: BaseException | None) -> str:
    return "" if error is None else "".join(traceback.format_exception(error)).rstrip("\n")
