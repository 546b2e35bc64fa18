"""Who may do what: roles, tokens and the principal behind a request.

- A token is kept as the SHA-256 digest of its bytes; what was handed out is never stored.
- A token is bound to one namespace, or to none, which is for operators of the whole deployment.
- What no role is named for, nobody may do.
- A request that waits or streams ends when its token expires, is removed, or gets other rights.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import re
import secrets
import time
from contextlib import suppress
from datetime import datetime
from enum import StrEnum
from functools import cache
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric.errors import Unauthorized
from flowfabric.util.textfiles import line_of_table, read_toml, wrong_file

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

TOKEN_PREFIX: Final = "ff_"  # noqa: S105 - the beginning of every token, which is no secret
TOKEN_BYTES: Final = 32
TOKEN_CHARS_MAX: Final = 512
TOKENS_MAX: Final = 1_000
BEARER: Final = b"Bearer "
RECHECK_MS: Final = 5_000
"""The wall clock can jump, so a waiting request compares it with its token's expiry this often."""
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

    @property
    def principal(self) -> Principal:
        """The name, namespace and roles that this token grants."""
        return Principal(self.name, self.namespace, frozenset(self.roles))

    def is_valid(self, now_ms: int) -> bool:
        """Whether the token has not expired."""
        return self.expires_at is None or now_ms < self.expires_at


class Grant(msgspec.Struct, frozen=True):
    """The token that a request was admitted with."""

    entry: TokenEntry
    ends_at: int | None = None
    """The end of its session, in milliseconds of this machine's clock."""


class Tokens:
    """The tokens that are let in. They can be replaced while requests are open."""

    def __init__(self, entries: Iterable[TokenEntry]) -> None:
        self._entries: dict[bytes, TokenEntry] = {}
        self._replaced = asyncio.Event()
        self.replace(entries)

    def __bool__(self) -> bool:
        return bool(self._entries)

    def replace(self, entries: Iterable[TokenEntry]) -> bool:
        """Let these tokens in from now on, and no others. Returns whether that changes anything."""
        replacement: dict[bytes, TokenEntry] = {}
        for entry in entries:
            replacement.setdefault(bytes.fromhex(entry.sha256), entry)
        assert replacement or not self._entries, "reloading must never turn authentication off"
        if replacement == self._entries:
            return False
        self._entries = replacement
        self._replaced.set()
        self._replaced = asyncio.Event()
        return True

    def valid(self, now_ms: int) -> list[TokenEntry]:
        """Return the tokens that have not expired."""
        return [entry for entry in self._entries.values() if entry.is_valid(now_ms)]

    def entry_of(self, authorization: list[bytes], now_ms: int) -> TokenEntry | None:
        """Return the valid token in these ``Authorization`` headers, or None.

        Every entry is compared, in constant time, whatever the token is.
        """
        if len(authorization) != 1 or not authorization[0].startswith(BEARER):
            return None
        token = authorization[0].removeprefix(BEARER)
        digest = hashlib.sha256(token[:TOKEN_CHARS_MAX]).digest()
        found = [entry for known, entry in self._entries.items() if hmac.compare_digest(known, digest)]
        return found[0] if found and len(token) <= TOKEN_CHARS_MAX and found[0].is_valid(now_ms) else None

    def principal_of(self, authorization: list[bytes], now_ms: int) -> Principal | None:
        """Return the principal of these ``Authorization`` headers; None without a valid token."""
        entry = self.entry_of(authorization, now_ms)
        return None if entry is None else entry.principal

    def holds(self, grant: Grant | None) -> bool:
        """Whether a request may go on. One without a grant needed no token."""
        return grant is None or self._remaining_ms(grant) > 0

    async def until_ended(self, grant: Grant | None) -> None:
        """Wait until a grant no longer holds."""
        while self.holds(grant):
            with suppress(TimeoutError):
                async with asyncio.timeout(None if grant is None else self._remaining_ms(grant) / 1_000):
                    await self._replaced.wait()

    def _remaining_ms(self, grant: Grant) -> int:
        """How long a grant holds for certain, unless the tokens are replaced."""
        entry = self._entries.get(bytes.fromhex(grant.entry.sha256))
        if entry is None or entry.principal != grant.entry.principal:
            return 0
        now_ms = wall_clock_ms()
        return min(
            [RECHECK_MS, *(end - now_ms for end in (entry.expires_at, grant.ends_at) if end is not None)]
        )


def wall_clock_ms() -> int:
    """This machine's time, by which bearer tokens expire."""
    return time.time_ns() // 1_000_000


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
        raise wrong_file(path, "has a token twice. Remove the duplicate")
    return entries


def _entry_of(table: Any, path: Path, number: int) -> TokenEntry:
    told = dict(table) if isinstance(table, dict) else {}
    try:
        if "expires_at" in told:
            told["expires_at"] = _instant_ms(told["expires_at"])
        entry = msgspec.convert(told, TokenEntry)
    except ValueError as error:
        raise wrong_file(line_of_table(path, "token", number), f"is not a valid token:  {error}") from error
    if not (entry.roles and re.fullmatch("[0-9a-fA-F]{64}", entry.sha256)):
        why = "sha256 needs 64 hexadecimal digits" if entry.roles else "it has no roles"
        raise wrong_file(line_of_table(path, "token", number), f"is not a valid token:  {why}")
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
        raise ValueError("expires_at: expected a time with a time zone, such as 2027-01-31T00:00:00Z")
    return told * 1_000 if told < SECONDS_MAX else told
