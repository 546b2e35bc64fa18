"""Cursors for frame streams: ``start``, ``end`` or an entry id."""

import re
from typing import Final

import msgspec

from flowfabric.errors import InvalidInput

_ENTRY = re.compile(r"([0-9]+)(?:-([0-9]+))?")


class StreamCursorParseError(InvalidInput, code="stream_cursor_error"):
    """The stream cursor is malformed. Use start, end, <ms> or <ms>-<seq>."""

    def _describe(self) -> str:
        return _MESSAGES.get(self.rule, self.default_message).format(self.value)


_MESSAGES: Final = {
    "Empty": "stream cursor must not be empty",
    "BareMarkerRejected": "bare marker {} is not a valid stream cursor; use 'start' or 'end'",
    "Malformed": "invalid stream cursor {} (expected 'start', 'end', '<ms>', or '<ms>-<seq>')",
}
"""The error message for each parsing rule."""


class StreamCursor(msgspec.Struct, frozen=True):
    """A position in a frame stream, serialised as a bare string.

    Raises:
        StreamCursorParseError: the rule is ``Empty``, ``BareMarkerRejected`` or ``Malformed``.

    >>> str(StreamCursor("123-4")), StreamCursor("123-4").is_concrete
    ('123-4', True)
    """

    value: str

    def __post_init__(self) -> None:
        if self.value not in ("start", "end") and not _ENTRY.fullmatch(self.value):
            raise StreamCursorParseError(
                field="cursor", value=repr(self.value[:64]), rule=_violated_rule(self.value)
            )

    def __str__(self) -> str:
        return self.value

    @property
    def is_concrete(self) -> bool:
        """Whether the cursor is an entry id rather than ``start`` or ``end``.

        A stream can only be tailed from an entry id.
        """
        return self.value not in ("start", "end")

    @property
    def position(self) -> tuple[int, int]:
        """The entry id as ``(milliseconds, sequence)``. A missing sequence is 0."""
        entry = _ENTRY.fullmatch(self.value)
        assert entry is not None, "expected the cursor to be an entry id, but it is 'start' or 'end'"
        return int(entry[1]), int(entry[2] or 0)


START = StreamCursor("start")
END = StreamCursor("end")
BEGINNING = StreamCursor("0-0")
"""The cursor to pass in order to tail a stream from its first entry."""


def _violated_rule(text: str) -> str:
    if not text:
        return "Empty"
    return "BareMarkerRejected" if text in ("-", "+") else "Malformed"
