"""The credentials with which a request authenticates, found by their places in its headers and address."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final
from urllib.parse import quote

from flowfabric.util.redaction import MASK, is_secret_name

ECHO_CHARS_MIN: Final = 16
"""Shorter keys are left in successful responses: they are placeholders that may occur in ordinary text."""
ERROR_CHARS_MIN: Final = 8
AMBIGUOUS_PARAMETERS: Final = ("key", "token")
"""The query parameters that hold a credential in some APIs, and select the content in others."""
_ESCAPED: Final = " escaped"


def is_credential_parameter(name: str) -> bool:
    """Return whether a query parameter may hold a credential."""
    return name.lower() in AMBIGUOUS_PARAMETERS or is_secret_name(name)


class Credentials:
    """The credentials of one request.

    Attributes:
        given: the request's own credentials by their places, such as ``header x-api-key``. A re-run has
            them too, so they can be put back into a recorded response.
    """

    def __init__(self, request: Any) -> None:
        self.given = dict(_credentials_of(request))
        self._all = set(self.given.values())

    def add(self, request: Any) -> None:
        """Add the credentials that the client's ``auth`` has put into a request while sending it."""
        self._all.update(value for _, value in _credentials_of(request))

    def at(self, place: str) -> str:
        """Return the request's own credential at a place, or asterisks if it has none there."""
        # A credential that needs no escaping is listed only under its plain place.
        return self.given.get(place) or self.given.get(place.removesuffix(_ESCAPED), MASK)

    def found_in(self, data: bytes, chars_min: int) -> list[str]:
        """Return the credentials that occur in data, longest first."""
        found = (value for value in self._all if len(value) >= chars_min and encoded(value) in data)
        return sorted(found, key=len, reverse=True)

    def mask_error(self, error: BaseException) -> None:
        """Mask the credentials in an exception and its causes. The error for an invalid header quotes it."""
        link: BaseException | None = error
        seen = set()
        while link is not None and id(link) not in seen:
            seen.add(id(link))
            link.args = tuple(self.masked(part) if type(part) is str else part for part in link.args)
            link = link.__cause__ or link.__context__

    def masked(self, text: str) -> str:
        """Return a text with asterisks in place of the credentials."""
        for value in self.found_in(encoded(text), ERROR_CHARS_MIN):
            text = text.replace(value, MASK)
        return text


def encoded(text: str) -> bytes:
    """Return a text as UTF-8."""
    return text.encode(errors="replace")


def _credentials_of(request: Any) -> Iterator[tuple[str, str]]:
    """Yield each credential with its place, both plain and as an address would contain it."""
    for place, value in _plain_credentials_of(request):
        yield place, value
        if (escaped := quote(encoded(value), safe="")) != value:
            yield place + _ESCAPED, escaped


def _plain_credentials_of(request: Any) -> Iterator[tuple[str, str]]:
    url = request.url
    yield "password", url.password or url.username
    for name, value in url.params.multi_items():
        if is_credential_parameter(name):
            yield f"parameter {name}", value
    for name, value in request.headers.multi_items():
        if name == "cookie":
            pairs = (pair.strip().partition("=") for pair in value.split(";"))
            yield from ((f"cookie {cookie}", text) for cookie, _, text in pairs)
        elif name.endswith("authorization"):
            scheme, _, token = value.strip().partition(" ")
            yield f"header {name}", token.strip() or scheme
            if scheme.lower() == "basic":
                with suppress(ValueError):
                    user, _, password = base64.b64decode(token).decode().partition(":")
                    yield f"header {name} password", password or user
        elif is_secret_name(name):
            yield f"header {name}", value.strip()
