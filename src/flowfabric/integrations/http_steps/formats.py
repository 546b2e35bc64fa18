"""The response formats of model providers: token usage, and the events that end a stream."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import msgspec

_DONE: Final = b"[DONE]"
_LAST_EVENTS: Final = ("message_stop", "response.completed", "response.incomplete")
_ERROR_EVENTS: Final = ("error", "response.failed")
_TOTALS: Final = ("total_tokens", "totalTokenCount")
_PARTS: Final = (
    ("prompt_tokens", "completion_tokens"),
    ("input_tokens", "output_tokens", "cache_creation_input_tokens", "cache_read_input_tokens"),
)


def token_usage(response: Any) -> dict[str, int] | None:
    """Return the tokens that a response of OpenAI, Anthropic or Gemini reports, or None if it has none."""
    if is_event_stream(response.headers.get("content-type", "")):
        documents = [_parsed(data) for data in _event_data(response.content) if b'"usage' in data]
    else:
        document = _parsed(response.content)
        documents = document if isinstance(document, list) else [document]

    # Counts in a stream are cumulative, so a later count replaces an earlier one.
    counts: dict[str, int] = {}
    for document in documents:
        for holder in (document, _member(document, "message"), _member(document, "response")):
            usage = _member(holder, "usage") or _member(holder, "usageMetadata")
            if isinstance(usage, dict):
                counts |= {name: count for name, count in usage.items() if type(count) is int and count >= 0}
    for names in (*zip(_TOTALS), *_PARTS):
        if any(name in counts for name in names):
            return {"tokens": sum(counts.get(name, 0) for name in names)}
    return None


def is_event_stream(content_type: str) -> bool:
    """Return whether a content type is that of server-sent events."""
    return content_type.lower().startswith("text/event-stream")


def has_last_event(body: bytes) -> bool:
    """Return whether server-sent events end with the event that completes an answer."""
    return any(
        data == _DONE or _member(_parsed(data), "type") in _LAST_EVENTS for data in _event_data(body)[-1:]
    )


def has_error_event(body: bytes) -> bool:
    """Return whether server-sent events end with an error, as they do if a provider fails in mid-answer."""
    documents = map(_parsed, _event_data(body)[-2:])  # `[DONE]` may follow the error
    return any(_member(event, "error") or _member(event, "type") in _ERROR_EVENTS for event in documents)


def _event_data(body: bytes) -> list[bytes]:
    """Return the data of each complete event."""
    events = body.replace(b"\r\n", b"\n").split(b"\n\n")[:-1]
    lines = ([line[5:].strip() for line in event.split(b"\n") if line[:5] == b"data:"] for event in events)
    return [b"\n".join(data) for data in lines if data]


def _parsed(data: bytes) -> Any:
    with suppress(ValueError, msgspec.DecodeError):
        return msgspec.json.decode(data)
    return None


def _member(document: Any, name: str) -> Any:
    return document.get(name) if isinstance(document, dict) else None
