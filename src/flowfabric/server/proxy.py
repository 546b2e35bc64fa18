"""Sign-in through a proxy, which names the user in a header and proves itself with a shared secret.

A request with the right secret and a non-empty user header is made by that user. Only the secret's digest is
kept, and no error repeats a value that could be the secret.

A valid token, or a route that needs none, makes the server ignore the proxy's headers. Otherwise a repeated
user, groups or secret header gets 400. Entries are never merged, and a name that differs from a ``[[user]]``
only in case is refused, whatever its groups.
"""

import hashlib
import hmac
import re
from collections.abc import Iterable
from typing import Final

from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.errors import InvalidInput
from flowfabric.server.auth import User, is_name
from flowfabric.server.problems import refused

SECRET_HEADER: Final = b"x-flowfabric-proxy-secret"
SECRET_CHARS_MIN: Final = 32
GROUPS_SHOWN_MAX: Final = 100
_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9_-]+")
_CREDENTIAL_HEADERS: Final = frozenset({SECRET_HEADER, b"authorization", b"cookie"})
"""The headers that must not be read as names, because names are logged."""


class SignInProxy:
    """A proxy that signs users in, and names them in a header.

    The proxy must remove the client's user and groups headers on every route, and add the secret only where
    it has signed someone in.

    Args:
        user_header: the header with the user's name, as in ``FF_USER_HEADER``.
        secret: the value that the proxy sends in ``X-FlowFabric-Proxy-Secret``, as in ``FF_PROXY_SECRET``.
        groups_header: the header with the user's groups, separated by commas, as in ``FF_GROUPS_HEADER``.

    Raises:
        InvalidInput: a header's name is invalid, or the secret is not 32 or more printable ASCII characters.
    """

    def __init__(self, *, user_header: str, secret: str, groups_header: str | None = None) -> None:
        self._user_header = _header_name(user_header, "FF_USER_HEADER")
        self._groups_header = None
        if groups_header is not None:
            self._groups_header = _header_name(groups_header, "FF_GROUPS_HEADER")
        if self._groups_header == self._user_header:
            raise InvalidInput(field="FF_GROUPS_HEADER", rule="another header than FF_USER_HEADER")
        secret = secret.strip()  # A file ends with a line break, which no header can hold.
        if len(secret) < SECRET_CHARS_MIN or not (secret.isascii() and secret.isprintable()):
            rule = f"{SECRET_CHARS_MIN} or more printable ASCII characters, as from `openssl rand -hex 32`"
            raise InvalidInput(field="FF_PROXY_SECRET", rule=rule)
        self._digest = hashlib.sha256(secret.encode()).digest()

    @property
    def has_groups(self) -> bool:
        """Whether the proxy also names a user's groups."""
        return self._groups_header is not None

    def user_of(self, headers: Iterable[tuple[bytes, bytes]]) -> User | None:
        """Return the user that a request's headers name, or None without a name or the right secret.

        Raises:
            Refused: one of the proxy's headers is repeated, or the name could not be recorded.
        """
        sent: dict[bytes | None, bytes] = {}
        for header, value in headers:
            if header in (SECRET_HEADER, self._user_header, self._groups_header):
                # A proxy that adds its header to the client's leaves two, and either could be the forged one.
                if header in sent:
                    raise refused(400, f"invalid headers: send {header.decode()} at most once")
                sent[header] = value.strip(b" \t")
        digest = hashlib.sha256(sent.get(SECRET_HEADER, b"")).digest()
        if not (hmac.compare_digest(digest, self._digest) and sent.get(self._user_header)):
            return None
        name = _text(sent[self._user_header])
        if not is_name(name):
            rule = f"at most {NAME_CHARS_MAX} printable characters in UTF-8"
            raise refused(400, f"invalid headers: {self._user_header.decode()} must be {rule}")
        groups = sent.get(self._groups_header, b"").split(b",")
        return User(name, frozenset(_text(group.strip(b" \t")) for group in groups))

    def describe_groups(self, user: User) -> str:
        """Return a sentence that lists the groups which arrived for a user, for a refusal."""
        if not self.has_groups:
            return "No groups were read, because FF_GROUPS_HEADER is not set."
        if not (groups := sorted(user.groups - {""})):
            return "The proxy sent no groups."
        more = f" and {len(groups) - GROUPS_SHOWN_MAX} more" if len(groups) > GROUPS_SHOWN_MAX else ""
        return f"The proxy sent these groups: {', '.join(map(repr, groups[:GROUPS_SHOWN_MAX]))}{more}."


def _text(value: bytes) -> str:
    """Decode UTF-8. Invalid bytes become unprintable characters, which match no entry."""
    return value.decode(errors="surrogateescape")


def _header_name(text: str, setting: str) -> bytes:
    if not _HEADER_NAME.fullmatch(text) or (name := text.lower().encode()) in _CREDENTIAL_HEADERS:
        rule = "the name of a header that holds no credential, such as X-Forwarded-Email"
        raise InvalidInput(field=setting, rule=rule)
    return name
