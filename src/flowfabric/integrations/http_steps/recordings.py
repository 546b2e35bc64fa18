"""The stored form of a response: all that the server sent, except cookies and the request's credentials.

A credential that a successful response repeats is stored as a placeholder, and is put back from the request.
In an error response it is masked, because libraries quote such a response in their exceptions.
"""

import itertools
import uuid
import zlib
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric.integrations.http_steps.credentials import (
    ECHO_CHARS_MIN,
    ERROR_CHARS_MIN,
    Credentials,
    encoded,
)
from flowfabric.integrations.http_steps.slices import compressed, decompressed
from flowfabric.util.redaction import MASK

Headers = list[tuple[str, str]]

ERROR_BYTES_MAX: Final = 64 * 1024
"""The size at which the body of an error response is cut off, unless it is smaller when compressed."""


class Redirect(msgspec.Struct, frozen=True):
    """A response that the client has followed to another address."""

    status: int
    headers: Headers


class Recording(msgspec.Struct, frozen=True, omit_defaults=True):
    """A response in the journal. The body is compressed, since streams repeat most of each event.

    Attributes:
        compressed_body: the body without its content encoding, in the zlib format.
        address: the request's ``Identity.address``. Empty in store format 3, like the later fields.
        extensions: the HTTP version and the reason phrase.
        placeholders: the places of the request's credentials, by the texts that stand for them.
        encoding: the text encoding, if a response hook has set or used it.
        chunk_ends: where a stream's chunks end; see ``packed_ends``. If empty, the body is one chunk.
    """

    status: int
    headers: Headers
    compressed_body: bytes
    address: str = ""
    extensions: dict[str, str] = {}
    redirects: list[Redirect] = []
    placeholders: dict[str, str] = {}
    encoding: str = ""
    chunk_ends: bytes = b""


class FailedResponse(Exception):
    """The failure of a step whose response is an error or is incomplete.

    It is an exception so that the rules for failed steps apply: a re-run gets the same response if the
    handler has continued after it, and the next attempt repeats the request otherwise.

    Attributes:
        error_name: the name of the client library's exception for a reader that reaches the end of the body,
            or an empty string if the body is complete.
    """

    def __init__(self, message: str, recording: Recording, error_name: str = "") -> None:
        super().__init__(message)
        self.packed = zlib.compress(msgspec.msgpack.encode(recording))
        self.error_name = error_name

    @property
    def recording(self) -> Recording:
        """The response, as far as it was received."""
        packed = bytes(self.packed)  # holds the execution back if the response was too large to store
        return msgspec.msgpack.decode(zlib.decompress(packed), type=Recording)


def head_of(response: Any, address: str) -> Recording:
    """Return a response without its body. It may still contain credentials."""
    redirects: list[Redirect] = []
    for earlier in response.history:
        # The responses to an `auth` flow's own requests are left out.
        is_redirect = earlier.has_redirect_location
        redirects = [*redirects, Redirect(earlier.status_code, _headers_of(earlier))] if is_redirect else []
    extensions = {
        name: value.decode("latin-1")
        for name in ("http_version", "reason_phrase")
        if isinstance(value := response.extensions.get(name), bytes)
    }
    encoding = getattr(response, "_encoding", None) or ""  # The property would guess it without the body.
    return Recording(
        response.status_code, _headers_of(response), b"", address, extensions, redirects, encoding=encoding
    )


def sent_request_of(response: Any) -> Any:
    """Return the request as it was sent before any redirects, whose addresses are the server's data."""
    for earlier in reversed(response.history):
        if not earlier.has_redirect_location:
            break
        response = earlier
    return response.request


async def recording_of(response: Any, body: bytes, address: str, credentials: Credentials) -> Recording:
    """Return the stored form of a response."""
    head = head_of(response, address)
    chars_min = ERROR_CHARS_MIN if response.is_error else ECHO_CHARS_MIN
    places = {} if response.is_error else credentials.places
    headers = (head.headers, *(redirect.headers for redirect in head.redirects))
    values = [value for one in headers for _, value in one]
    found = {
        *credentials.found_in(body, chars_min),
        *credentials.found_in(encoded("\n".join(values)), chars_min),
    }
    texts = {
        value: uuid.uuid4().hex if value in places else MASK for value in sorted(found, key=len, reverse=True)
    }
    head, body = _with_replaced(head, body, texts)
    packed = await compressed(body)
    if response.is_error and len(packed) > ERROR_BYTES_MAX:
        packed = await compressed(body[:ERROR_BYTES_MAX])
    placeholders = {text: places[value] for value, text in texts.items() if value in places}
    return replace(head, compressed_body=packed, placeholders=placeholders)


def missing_places(recording: Recording, credentials: Credentials) -> list[str]:
    """Return the places of the credentials that a response has repeated, and that a request lacks."""
    return [place for place in recording.placeholders.values() if credentials.at(place) is None]


async def restored(recording: Recording, credentials: Credentials) -> tuple[Recording, bytes]:
    """Return a recording's head and body as the server has sent them. No place may be missing."""
    texts = {text: credentials.at(place) or MASK for text, place in recording.placeholders.items()}
    return _with_replaced(recording, await decompressed(recording.compressed_body), texts)


def packed_ends(chunks: list[bytes]) -> bytes:
    """Return the lengths of all chunks but the last. They are compressed, since a stream may have many."""
    lengths = [len(chunk) for chunk in chunks[:-1]]
    return zlib.compress(msgspec.msgpack.encode(lengths)) if lengths else b""


def chunks_of(recording: Recording, body: bytes) -> list[bytes]:
    """Split a restored body into the chunks that the reader got from the server."""
    if not recording.chunk_ends:
        return [body]
    lengths = msgspec.msgpack.decode(zlib.decompress(recording.chunk_ends), type=list[int])
    offsets = [0, *itertools.accumulate(lengths), len(body)]
    return [body[start:end] for start, end in itertools.pairwise(offsets)]


def _headers_of(response: Any) -> Headers:
    return [(name, value) for name, value in response.headers.multi_items() if name != "set-cookie"]


def _with_replaced(head: Recording, body: bytes, texts: dict[str, str]) -> tuple[Recording, bytes]:
    for old, new in texts.items():
        redirects = [replace(one, headers=_replaced(one.headers, old, new)) for one in head.redirects]
        head = replace(head, headers=_replaced(head.headers, old, new), redirects=redirects)
        body = body.replace(encoded(old), encoded(new))
    return head, body


def _replaced(headers: Headers, old: str, new: str) -> Headers:
    return [(name, value.replace(old, new)) for name, value in headers]
