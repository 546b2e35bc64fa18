"""The stored forms of requests and responses, which contain no credentials and no cookies."""

from __future__ import annotations

import hashlib
import re
import zlib
from typing import Any, Final

import msgspec

from flowfabric.task.journal.failures import reasons_of
from flowfabric.util.redaction import MASK, Redactor, is_secret_name

Headers = list[tuple[str, str]]

ERROR_BYTES_MAX: Final = 64 * 1024
"""The size at which the body of an error response is cut off."""
ECHO_CHARS_MIN: Final = 16
"""Shorter keys are left in successful responses: they are placeholders that may occur in ordinary text."""

_DROPPED_HEADERS: Final = ("set-cookie", "content-encoding", "content-length", "transfer-encoding")
_OPERATION: Final = re.compile(r"[/:]([a-z_]{1,20}(?:[A-Z][a-z]{2,10}){0,3})/?$")


class Recording(msgspec.Struct, frozen=True):
    """A response in the journal. The body is compressed, since streams repeat most of each event."""

    status: int
    headers: Headers
    compressed_body: bytes

    @property
    def body(self) -> bytes:
        """The body, without its content encoding."""
        return zlib.decompress(self.compressed_body)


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


class Recorder:
    """The source of everything that is stored about one request."""

    def __init__(self, request: Any) -> None:
        self._request = request
        self._redactor = Redactor()
        self.note_credentials(request)

    def note_credentials(self, request: Any) -> None:
        """Remember the credentials in a request's URL and headers, to mask them wherever they reappear."""
        self._redactor.mask(str(request.url))
        for name, value in request.headers.multi_items():
            self._redactor.is_secret_item(name, value.strip())

    def step_name(self) -> str:
        """Return a name such as ``POST completions``. Other parts of a path may be secret, as in webhooks."""
        operation = _OPERATION.search(self._request.url.path)
        return f"{self._request.method} {self._redactor.mask(operation[1]) if operation else 'request'}"

    def digest(self) -> str:
        """Return a digest of the request's path, query and body, which is the same in every run."""
        request = self._request
        text = f"{request.url.raw_path.decode()} {request.content.decode(errors='replace')}"
        if boundary := request.headers.get("content-type", "").partition("boundary=")[2]:
            text = text.replace(boundary, "")
        return hashlib.blake2b(self._redactor.mask(text).encode(), digest_size=8).hexdigest()

    def headers(self, response: Any) -> Headers:
        """Return the response headers that may be stored, and that still apply to the decoded body."""
        return [
            (name, self._redactor.mask(value))
            for name, value in response.headers.multi_items()
            if name not in _DROPPED_HEADERS and not is_secret_name(name)
        ]

    def recording(self, response: Any, body: bytes) -> Recording:
        """Return the stored form of a response."""
        if response.is_error:
            text = body[:ERROR_BYTES_MAX].decode(errors="surrogateescape")
            body = self._redactor.mask(text).encode(errors="surrogateescape")
        for credential in self._redactor.seen:
            if len(credential) >= ECHO_CHARS_MIN:
                body = body.replace(credential.encode(errors="replace"), MASK.encode())
        return Recording(response.status_code, self.headers(response), zlib.compress(body))

    def mask_error(self, error: BaseException) -> None:
        """Mask credentials in an exception and its causes. The error for an invalid header quotes it."""
        for reason in reasons_of(error, ()):
            reason.args = tuple(self._redactor.mask(arg) if type(arg) is str else arg for arg in reason.args)
