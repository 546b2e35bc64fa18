"""The credentials with which a request authenticates, found by their places in its headers and address."""

import base64
import hashlib
import re
from collections.abc import Container, Iterator
from contextlib import suppress
from typing import Any, Final
from urllib.parse import quote

from flowfabric.util.redaction import MASK, is_secret_name

ECHO_CHARS_MIN: Final = 16
"""Shorter keys are left in successful responses: they are placeholders that may occur in ordinary text."""
ERROR_CHARS_MIN: Final = 8
AMBIGUOUS_PARAMETERS: Final = ("key", "token")
"""The query parameters that hold a credential in some APIs, and select the content in others."""
ROUTING_COOKIES: Final = frozenset(
    {"__cf_bm", "_cfuvid", "__cflb", "AWSALB", "AWSALBCORS", "ARRAffinity", "ARRAffinitySameSite", "GCLB"}
)
"""The cookies that Cloudflare and load balancers add to responses. No session depends on them."""
_LOGIN_COOKIE: Final = re.compile(r"sess|sid\Z|auth|jwt|(?:access|refresh|id).?token|\Atoken", re.IGNORECASE)
_ESCAPED: Final = " escaped"


def is_credential_parameter(name: str) -> bool:
    """Return whether a query parameter may hold a credential."""
    return name.lower() in AMBIGUOUS_PARAMETERS or is_secret_name(name)


class Credentials:
    """The credentials of one request.

    Args:
        request: the request.
        plain_cookies: the values of the cookies that are data; see ``plain_cookies_of``.

    Attributes:
        places: the place of each credential, such as ``header x-api-key``. A re-run puts the value that it
            has at this place back into a recorded response.
    """

    def __init__(self, request: Any, plain_cookies: Container[str] = ()) -> None:
        self.places: dict[str, str] = {}
        self._values: dict[str, str] = {}
        self._plain_cookies = plain_cookies
        self.add(request)

    def add(self, request: Any) -> None:
        """Add the credentials of a later form of the request, such as those from the client's ``auth``."""
        for name, value in _credentials_of(request):
            if not value or (name.startswith("cookie ") and value in self._plain_cookies):
                continue
            place = name
            while self._values.setdefault(place, value) != value:
                place += " again"
            self.places.setdefault(value, place)
            self.places.setdefault(_escaped(value), place + _ESCAPED)

    def at(self, place: str) -> str | None:
        """Return the credential at a place, or None if the request has none there."""
        value = self._values.get(place.removesuffix(_ESCAPED))
        return _escaped(value) if value and place.endswith(_ESCAPED) else value

    def found_in(self, data: bytes, chars_min: int) -> list[str]:
        """Return the credentials that occur in data, longest first."""
        found = (value for value in self.places if len(value) >= chars_min and encoded(value) in data)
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


def cookies_of(request: Any) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each cookie in a request."""
    # `http.cookies` drops a whole line for one value such as `{"a":1}`, and would leave its secrets unmasked.
    for line in request.headers.get_list("cookie"):
        for pair in line.split(";"):
            name, _, value = pair.strip().partition("=")
            yield name, value


def plain_cookies_of(lines: list[str]) -> Iterator[str]:
    """Yield the values in ``Set-Cookie`` lines that are data: not ``HttpOnly``, and not named as a login."""
    for line in lines:
        pair, *attributes = (part.strip() for part in line.split(";"))
        name, _, value = pair.partition("=")
        if "httponly" not in map(str.lower, attributes) and not _LOGIN_COOKIE.search(name):
            yield value


def routing_cookies_of(lines: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the names and values in ``Set-Cookie`` lines, except for those that are named as a login."""
    for line in lines:
        name, _, value = line.partition(";")[0].strip().partition("=")
        if not _LOGIN_COOKIE.search(name):
            yield name, value


def basic_login(header: str) -> tuple[str, str] | None:
    """Return the user and the password in a header of Basic authentication, or None for any other header."""
    scheme, _, token = header.strip().partition(" ")
    if scheme.lower() == "basic":
        with suppress(ValueError):
            user, _, password = base64.b64decode(token).decode().partition(":")
            return user, password
    return None


def _escaped(value: str) -> str:
    return quote(encoded(value), safe="")


def _credentials_of(request: Any) -> Iterator[tuple[str, str]]:
    """Yield each credential with its place."""
    url = request.url
    yield "password", url.password or url.username
    for name, value in request.headers.multi_items():
        if name.endswith("authorization"):
            scheme, _, token = value.strip().partition(" ")
            yield f"header {name}", token.strip() or scheme
            if login := basic_login(value):
                yield f"header {name} password", login[1] or login[0]
        elif name != "cookie" and is_secret_name(name):
            yield f"header {name}", value.strip()
    for name, value in url.params.multi_items():
        if name.lower() in AMBIGUOUS_PARAMETERS:
            # It may be data, so another value must not take its place in a re-run.
            yield f"parameter {name} {hashlib.blake2b(encoded(value), digest_size=4).hexdigest()}", value
        elif is_secret_name(name):
            yield f"parameter {name}", value
    for name, value in cookies_of(request):
        yield f"cookie {name}", value
