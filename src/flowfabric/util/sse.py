"""The wire format of server-sent events."""

from collections.abc import Iterable
from typing import Any, Final

import msgspec

END: Final = "end"
"""The cursor that marks the end of a finished stream."""


class Message(msgspec.Struct, frozen=True):
    """A server-sent event: its name, its data, and the cursor that resumes the stream after this event."""

    name: str
    content: Any
    cursor: str


def encoded(messages: Iterable[Message]) -> bytes:
    """Encode messages for sending. Compact JSON has no line breaks, so each message has one data line.

    >>> encoded([Message("state", {"a": 1}, "7")]).decode().splitlines()
    ['id: 7', 'event: state', 'data: {"a":1}', '']
    """
    parts = []
    for message in messages:
        content = msgspec.json.encode(message.content)
        parts.append(
            b"id: %s\nevent: %s\ndata: %s\n\n" % (_line(message.cursor), _line(message.name), content)
        )
    return b"".join(parts)


def heartbeat(cursor: str) -> bytes:
    """Encode a keep-alive. It has no data, so clients update their cursor without dispatching an event."""
    return b": heartbeat\nid: %s\n\n" % _line(cursor)


def _line(text: str) -> bytes:
    assert "\n" not in text
    assert "\r" not in text
    return text.encode()
