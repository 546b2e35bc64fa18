"""Who may do what: roles, tokens and the principal behind a request.

- A token is kept as the SHA-256 digest of its bytes; what was handed out is never stored.
- A token is bound to one namespace, or to none, which is for operators of the whole deployment.
- What no role is named for, nobody may do.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from datetime import datetime
from enum import StrEnum
from functools import cache
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric.errors import Unauthorized
from flowfabric.textfiles import line_of_table, read_toml, wrong_file

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

TOKEN_PREFIX: Final = "ff_"  # noqa: S105 - the beginning of every token, which is no secret
TOKEN_BYTES: Final = 32
TOKEN_CHARS_MAX: Final = 512
TOKENS_MAX: Final = 1_000
BEARER: Final = b"Bearer "
SECONDS_MAX: Final = 100_000_000_000
"""Instants below this are in seconds, which it reaches in the year 5138; milliseconds did in 1973."""


class Role(StrEnum):
    """What a request needs, and what a token gives."""

    READ = "read"
    SUBMIT = "submit"
    WORKER = "worker"
    SIGNAL = "signal"
    OPERATOR = "operator"
    ADMIN = "admin"


GIVES: Final[dict[Role, frozenset[Role]]] = {
    Role.READ: frozenset({Role.READ}),
    Role.SUBMIT: frozenset({Role.SUBMIT, Role.READ}),
    Role.WORKER: frozenset({Role.WORKER, Role.READ}),
    Role.SIGNAL: frozenset({Role.SIGNAL}),
    Role.OPERATOR: frozenset({Role.OPERATOR, Role.SUBMIT, Role.SIGNAL, Role.READ}),
    Role.ADMIN: frozenset(Role),
}
"""Whoever submits or works may also look; a token that only signals may do nothing else."""


class Principal(msgspec.Struct, frozen=True):
    """Who asks: the name for the record, the bounds, and the roles."""

    name: str
    namespace: str | None
    roles: frozenset[Role]

    def may(self, needed: frozenset[Role]) -> bool:
        """Whether what this principal holds gives one of the roles that are needed."""
        return not needed.isdisjoint(_given_by(self.roles))

    def require(self, needed: frozenset[Role]) -> None:
        """Raise ``Unauthorized`` unless this principal has one of the roles."""
        if not self.may(needed):
            raise Unauthorized(f"This needs a token with the role {' or '.join(sorted(needed))}.")


@cache
def _given_by(held: frozenset[Role]) -> frozenset[Role]:
    return frozenset(role for one in held for role in GIVES[one])


ANYONE: Final = Principal("anonymous", None, frozenset({Role.ADMIN}))
"""Everybody, where no tokens are set."""
NOBODY: Final = Principal("nobody", None, frozenset())
"""Whoever comes without a token where tokens are set; open routes answer, and nothing else does."""


class TokenEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One token of the tokens file."""

    name: str
    sha256: str
    roles: tuple[Role, ...] = (Role.READ,)
    namespace: str | None = None
    expires_at: int | None = None
    """Milliseconds since the epoch."""


class Tokens:
    """The tokens that are let in."""

    def __init__(self, entries: Iterable[TokenEntry]) -> None:
        self._entries = [(bytes.fromhex(entry.sha256), entry) for entry in entries]

    def __bool__(self) -> bool:
        return bool(self._entries)

    def principal_of(self, authorization: list[bytes], now_ms: int) -> Principal | None:
        """Who sent these ``Authorization`` headers; None if it is nobody known.

        Every entry is compared, in constant time, whatever the token is.
        """
        if len(authorization) != 1 or not authorization[0].startswith(BEARER):
            return None
        token = authorization[0].removeprefix(BEARER)
        digest = hashlib.sha256(token[:TOKEN_CHARS_MAX]).digest()
        found = [entry for known, entry in self._entries if hmac.compare_digest(known, digest)]
        if not found or len(token) > TOKEN_CHARS_MAX:
            return None
        entry = found[0]
        if entry.expires_at is not None and entry.expires_at <= now_ms:
            return None
        return Principal(entry.name, entry.namespace, frozenset(entry.roles))


def new_token() -> str:
    """Make a token of 256 random bits. It is shown once and then known to its holder only."""
    return TOKEN_PREFIX + secrets.token_urlsafe(TOKEN_BYTES)


def entry_for(
    token: str, name: str, roles: Iterable[Role], namespace: str | None, expires_at: int | None = None
) -> TokenEntry:
    """What the tokens file keeps of a token."""
    digest = hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest()
    return TokenEntry(
        name=name, sha256=digest, roles=tuple(roles), namespace=namespace, expires_at=expires_at
    )


def read_tokens(path: Path) -> list[TokenEntry]:
    """Read a tokens file: one ``[[token]]`` table for each token.

    Raises:
        InvalidInput: the file is not there, has no token, or says something unknown.
    """
    told = read_toml(path)
    tables = told.get("token", [])
    if told.keys() - {"token"} or not isinstance(tables, list) or not 0 < len(tables) <= TOKENS_MAX:
        what = f"must have 1 to {TOKENS_MAX} tables [[token]] and nothing else"
        raise wrong_file(path, f"{what}. `flowfabric new-token` prints such a table")
    entries = [_entry_of(table, path, number) for number, table in enumerate(tables)]
    if len({entry.sha256.lower() for entry in entries}) < len(entries):
        raise wrong_file(path, "has a token twice. Remove one of the two")
    return entries


def _entry_of(table: Any, path: Path, number: int) -> TokenEntry:
    told = dict(table) if isinstance(table, dict) else {}
    try:
        if "expires_at" in told:
            told["expires_at"] = _instant_ms(told["expires_at"])
        entry = msgspec.convert(told, TokenEntry)
    except ValueError as error:
        raise wrong_file(line_of_table(path, "token", number), f"is no token: {error}") from error
    if not (entry.roles and re.fullmatch("[0-9a-fA-F]{64}", entry.sha256)):
        why = "sha256 needs 64 hexadecimal digits" if entry.roles else "it has no roles"
        raise wrong_file(line_of_table(path, "token", number), f"is no token: {why}")
    return entry


def _instant_ms(told: Any) -> int:
    """An instant as people write it: with its zone, or in seconds or milliseconds since the epoch.

    >>> _instant_ms(1_798_675_200) == _instant_ms(1_798_675_200_000)
    True

    Raises:
        ValueError: it is none.
    """
    if isinstance(told, datetime) and told.tzinfo is not None:
        return int(told.timestamp() * 1_000)
    if type(told) is not int or told < 0:
        raise ValueError("expires_at: an instant with its zone, such as 2027-01-31T00:00:00Z")
    return told * 1_000 if told < SECONDS_MAX else told
