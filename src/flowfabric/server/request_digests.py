"""The digest of an HTTP request, which tells a repetition under one ``Idempotency-Key`` from another request.

It covers what the client sent, not the command that the server builds: that has fresh ids, times and
ciphertext, and may depend on state that the first request has changed.

Other request ids are not compared: a handler's call must get its first answer in a re-run, whatever it sends.
"""

import base64
import json
from contextlib import suppress
from typing import Any, Final

import msgspec

from flowfabric.contracts.executions import TRACE_TAGS
from flowfabric.core.digests import content_digest
from flowfabric.core.payloads.coded_payloads import MARKER, header_of

UNCOMPARED: Final = frozenset({
    "now", "created_at", "requested_at", "delay_until", "execution_deadline_at", "expires_at", "timeout_at",
    "signal_id",
})  # fmt: skip
"""The members that a client may derive from its clock, or generate, each time that it sends a request."""

_USER_DATA: Final = frozenset({"input", "arguments", "payload", "tags", "notes", "members"})
_CODED_BASE64: Final = base64.b64encode(MARKER[: len(MARKER) // 3 * 3]).decode()


def request_digest(target: object, body: bytes, *, is_msgpack: bool = False) -> bytes:
    """Return a digest of a request's target and body, whatever its whitespace and the order of its members.

    >>> request_digest("/", b'{"a": 1, "b": 2, "now": 3}') == request_digest("/", b'{"b":2,"a":1,"now":4}')
    True
    """
    try:
        # A number is kept as the bytes of its text, so that no digit is lost.
        parsed = (
            msgspec.msgpack.decode(body)
            if is_msgpack
            else json.loads(body or b"{}", parse_int=str.encode, parse_float=str.encode)
        )
        return content_digest((target, _compared(parsed)))
    except ValueError, TypeError, RecursionError:
        return content_digest((target, body))


def _compared(value: Any) -> Any:
    """Return a document without its uncompared members, and with the digests of its coded payloads."""
    if isinstance(value, dict):
        members: dict[str, Any] = {
            name: part if name in _USER_DATA and isinstance(part, (dict, list)) else _compared(part)
            for name, part in value.items()
            if name not in UNCOMPARED
        }
        for tag in TRACE_TAGS.values() if isinstance(members.get("tags"), dict) else ():
            members["tags"].pop(tag, None)
        return members
    if isinstance(value, list):
        return [_compared(item) if isinstance(item, dict) else item for item in value]
    if isinstance(value, str) and value.startswith(_CODED_BASE64):
        with suppress(ValueError):
            value = base64.b64decode(value)
    header = header_of(value) if isinstance(value, bytes) else None
    return header.digest if header and header.digest else value
