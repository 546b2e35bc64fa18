"""The text form of server-sent events."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable

END: Final = "end"
"""The place behind everything of a stream that is over."""


class Message(msgspec.Struct, frozen=True):
    """One thing to tell: its name, its content, and the place behind it."""

    name: str
    content: Any
    place: str


def encoded(messages: Iterable[Message]) -> bytes:
    """Messages as they are sent. JSON has no line breaks, so each content is one line.

    >>> encoded([Message("state", {"a": 1}, "7")]).decode().splitlines()
    ['id: 7', 'event: state', 'data: {"a":1}', '']
    """
    parts = []
    for message in messages:
        content = msgspec.json.encode(message.content)
        parts.append(
            b"id: %s\nevent: %s\ndata: %s\n\n" % (_line(message.place), _line(message.name), content)
        )
    return b"".join(parts)


def heartbeat(place: str) -> bytes:
    """A sign of life. It has no content, so clients take over the place and tell nobody."""
    return b": heartbeat\nid: %s\n\n" % _line(place)


def _line(text: str) -> bytes:
    assert "\n" not in text
    assert "\r" not in text
    return text.encode()
