"""Authentication and authorisation: roles, tokens, users and the principal of a request.

- Only the SHA-256 digest of a token is stored, never the token itself.
- A token is bound to one namespace, or to none for operators of the whole deployment.
- Access is denied by default: every action must be granted to a role.
- A user whom a proxy has signed in has the rights of one entry; entries are never merged.
- A waiting or streaming request ends when its token expires or is removed, or when its rights change.
"""

import asyncio
import hashlib
import hmac
import re
import secrets
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import Any, Final

import msgspec

from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.errors import InvalidInput, Unauthorized
from flowfabric.util.textfiles import line_of_table, read_toml, wrong_file

TOKEN_PREFIX: Final = "ff_"  # noqa: S105 - only the prefix of every token, not a secret
TOKEN_BYTES: Final = 32
TOKEN_CHARS_MAX: Final = 512
TOKENS_MAX: Final = 1_000
BEARER: Final = b"Bearer "
RECHECK_MS: Final = 5_000
"""How often a waiting request rechecks its token's expiry, since the wall clock can jump."""


class Role(StrEnum):
    """A permission that tokens grant and routes require."""

    READ = "read"
    SUBMIT = "submit"
    WORKER = "worker"
    SIGNAL = "signal"
    OPERATOR = "operator"
    ADMIN = "admin"


IMPLIED_ROLES: Final[dict[Role, frozenset[Role]]] = {
    Role.READ: frozenset({Role.READ}),
    Role.SUBMIT: frozenset({Role.SUBMIT, Role.READ}),
    Role.WORKER: frozenset({Role.WORKER, Role.READ}),
    Role.SIGNAL: frozenset({Role.SIGNAL}),
    Role.OPERATOR: frozenset({Role.OPERATOR, Role.SUBMIT, Role.SIGNAL, Role.READ}),
    Role.ADMIN: frozenset(Role),
}
"""The roles that each role includes. ``submit`` and ``worker`` include ``read``; ``signal`` does not."""


class Principal(msgspec.Struct, frozen=True):
    """The identity of a caller: its name for logs, the namespace that it is bound to, and its roles."""

    name: str
    namespace: str | None
    roles: frozenset[Role]
    is_user: bool = False
    """Whether a proxy has signed the caller in."""

    @property
    def noun(self) -> str:
        """The noun for the caller in error messages: ``token`` or ``user``."""
        return "user" if self.is_user else "token"

    def may(self, needed: frozenset[Role]) -> bool:
        """Return whether this principal has one of the needed roles, directly or through another role."""
        return not needed.isdisjoint(_effective_roles(self.roles))

    def require(self, needed: frozenset[Role]) -> None:
        """Raise ``Unauthorized`` unless this principal has one of the roles."""
        if not self.may(needed):
            roles = " or ".join(sorted(needed))
            raise Unauthorized(f"This operation needs a {self.noun} with the role {roles}.")


@cache
def _effective_roles(held: frozenset[Role]) -> frozenset[Role]:
    return frozenset(role for held_role in held for role in IMPLIED_ROLES[held_role])


ANYONE: Final = Principal("anonymous", None, frozenset({Role.ADMIN}))
"""The principal that is used for every request when the server has no tokens. It has full access."""
NOBODY: Final = Principal("nobody", None, frozenset())
"""The principal of an unauthenticated request to a server that has tokens configured.

This principal may only use the routes that require no token.
"""


class TokenEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A ``[[token]]`` entry of the tokens file."""

    name: str
    sha256: str
    roles: tuple[Role, ...] = (Role.READ,)
    namespace: str | None = None
    expires_at: int | None = None
    """The expiry time in milliseconds since the epoch, or None if the token never expires."""

    @property
    def principal(self) -> Principal:
        """The name, namespace and roles that this token grants."""
        return Principal(self.name, self.namespace, frozenset(self.roles))

    def is_valid(self, now_ms: int) -> bool:
        """Return whether the token is unexpired at ``now_ms``."""
        return self.expires_at is None or now_ms < self.expires_at


class UserEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A ``[[user]]`` entry of the tokens file: the rights of a user whom a proxy has signed in."""

    name: str
    roles: tuple[Role, ...] = (Role.READ,)
    namespace: str | None = None


class GroupEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A ``[[group]]`` entry of the tokens file: the rights of members without a user or earlier group."""

    name: str
    roles: tuple[Role, ...] = (Role.READ,)
    namespace: str | None = None


class User(msgspec.Struct, frozen=True):
    """A person whom a proxy has signed in."""

    name: str
    groups: frozenset[str]


class SignedInUser(msgspec.Struct, frozen=True):
    """A user, with the rights that applied when the request arrived."""

    user: User
    principal: Principal


class Grant(msgspec.Struct, frozen=True):
    """The token or user that a request was authenticated as, and the expiry of its web session, if any."""

    entry: TokenEntry | SignedInUser
    ends_at: int | None = None
    """The time at which the web session expires, in milliseconds since the epoch by this machine's clock."""


class Tokens:
    """The accepted tokens, users and groups, which can be replaced while requests are in progress."""

    def __init__(self, entries: Iterable[TokenEntry], users: Iterable[UserEntry | GroupEntry] = ()) -> None:
        self._entries: dict[bytes, TokenEntry] = {}
        self._users: tuple[UserEntry | GroupEntry, ...] = ()
        self._spellings: dict[str, str] = {}
        self._replaced = asyncio.Event()
        self.replace(entries, users)

    def __bool__(self) -> bool:
        return bool(self._entries or self._users)

    def replace(self, entries: Iterable[TokenEntry], users: Iterable[UserEntry | GroupEntry] = ()) -> bool:
        """Replace the accepted tokens, users and groups, and return whether they changed."""
        replacement: dict[bytes, TokenEntry] = {}
        for entry in entries:
            replacement.setdefault(bytes.fromhex(entry.sha256), entry)
        # The sort is stable, so groups keep their order, behind all users.
        by_precedence = tuple(sorted(users, key=lambda entry: isinstance(entry, GroupEntry)))
        assert replacement or by_precedence or not self, (
            "the new token set is empty, but a reload must never turn authentication off"
        )
        if (replacement, by_precedence) == (self._entries, self._users):
            return False
        self._entries, self._users = replacement, by_precedence
        self._spellings = {
            entry.name.casefold(): entry.name for entry in by_precedence if isinstance(entry, UserEntry)
        }
        self._replaced.set()
        self._replaced = asyncio.Event()
        return True

    def valid(self, now_ms: int) -> list[TokenEntry]:
        """Return the tokens that have not expired."""
        return [entry for entry in self._entries.values() if entry.is_valid(now_ms)]

    def entry_of(self, authorization: list[bytes], now_ms: int) -> TokenEntry | None:
        """Return the entry for the valid token in these ``Authorization`` headers, or None.

        The token is always compared with every entry, in constant time.
        """
        if len(authorization) != 1 or not authorization[0].startswith(BEARER):
            return None
        token = authorization[0].removeprefix(BEARER)
        digest = hashlib.sha256(token[:TOKEN_CHARS_MAX]).digest()
        matches = [entry for known, entry in self._entries.items() if hmac.compare_digest(known, digest)]
        return (
            matches[0] if matches and len(token) <= TOKEN_CHARS_MAX and matches[0].is_valid(now_ms) else None
        )

    def principal_of(self, authorization: list[bytes], now_ms: int) -> Principal | None:
        """Return the principal for these ``Authorization`` headers, or None without a valid token."""
        entry = self.entry_of(authorization, now_ms)
        return None if entry is None else entry.principal

    def principal_of_user(self, user: User) -> Principal | None:
        """Return a user's rights: those of their own entry, or else of the first of their groups, or None.

        A name that differs from an entry only in case gets none. It may be another person's, or that of the
        user whom the entry is meant to restrict.
        """
        for entry in self._users:
            if entry.name in (user.groups if isinstance(entry, GroupEntry) else (user.name,)):
                if isinstance(entry, GroupEntry) and self.listed_spelling(user.name) is not None:
                    return None
                return Principal(user.name, entry.namespace, frozenset(entry.roles), is_user=True)
        return None

    def listed_spelling(self, name: str) -> str | None:
        """Return the name of a ``[[user]]`` entry that equals ``name`` if case is ignored, or None."""
        return self._spellings.get(name.casefold())

    def holds(self, grant: Grant | None) -> bool:
        """Return whether the access that ``grant`` gave to a request is still valid.

        If ``grant`` is None, the request needed no token, so its access is always valid.
        """
        return grant is None or self._remaining_ms(grant) > 0

    async def until_ended(self, grant: Grant | None) -> None:
        """Wait until ``grant`` becomes invalid, for example because its token expires or is removed."""
        while self.holds(grant):
            with suppress(TimeoutError):
                async with asyncio.timeout(None if grant is None else self._remaining_ms(grant) / 1_000):
                    await self._replaced.wait()

    def _remaining_ms(self, grant: Grant) -> int:
        """Return how long ``grant`` is certain to stay valid, unless the accepted tokens are replaced."""
        if isinstance(grant.entry, SignedInUser):
            return RECHECK_MS if self.principal_of_user(grant.entry.user) == grant.entry.principal else 0
        entry = self._entries.get(bytes.fromhex(grant.entry.sha256))
        if entry is None or entry.principal != grant.entry.principal:
            return 0
        now_ms = wall_clock_ms()
        return min(
            [RECHECK_MS, *(end - now_ms for end in (entry.expires_at, grant.ends_at) if end is not None)]
        )


def wall_clock_ms() -> int:
    """Return this machine's time in milliseconds, which is used to check whether a token has expired."""
    return time.time_ns() // 1_000_000


def new_token() -> str:
    """Generate a token of 256 random bits. The server stores only its digest, so it cannot be recovered."""
    return TOKEN_PREFIX + secrets.token_urlsafe(TOKEN_BYTES)


def entry_for(
    token: str, name: str, roles: Iterable[Role], namespace: str | None, expires_at: int | None = None
) -> TokenEntry:
    """Return the tokens file entry for a token, which holds the token's digest instead of the token."""
    digest = hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest()
    return TokenEntry(
        name=name, sha256=digest, roles=tuple(roles), namespace=namespace, expires_at=expires_at
    )


def is_name(text: str) -> bool:
    """Return whether a text can be recorded as the name of an actor."""
    return 0 < len(text) <= NAME_CHARS_MAX and text.isprintable()


def require_token_name(name: str) -> None:
    """Raise ``InvalidInput`` for a name with which a token's actions could not be recorded."""
    if not (is_name(name) and name.strip()):
        rule = f"a name of 1 to {NAME_CHARS_MAX} printable characters"
        raise InvalidInput(
            f"A token needs {rule}, which is recorded with its actions", field="name", rule=rule
        )


def read_tokens(path: Path) -> list[TokenEntry]:
    """Read the tokens of a tokens file, which has one ``[[token]]`` table per token.

    Raises:
        InvalidInput: the file is missing, has no tokens, or has an unknown key or an invalid entry.
    """
    tokens, _ = read_tokens_and_users(path)
    if not tokens:  # A server that is given no tokens would be open to all.
        raise wrong_file(path, "has no table [[token]]. Read it with read_tokens_and_users")
    return list(tokens)


def read_tokens_and_users(path: Path) -> tuple[tuple[TokenEntry, ...], tuple[UserEntry | GroupEntry, ...]]:
    """Read a tokens file, and return its tokens, and its users and groups.

    Raises:
        InvalidInput: the file is missing, has no entries, or has an unknown key or an invalid entry.
    """
    document = read_toml(path)
    if (
        document.keys() - {"token", "user", "group"}
        or not all(isinstance(tables, list) and len(tables) <= TOKENS_MAX for tables in document.values())
        or not any(document.values())
    ):
        rule = f"must have 1 to {TOKENS_MAX} tables [[token]], [[user]] or [[group]] and nothing else"
        raise wrong_file(path, f"{rule}. `flowfabric new-token` prints such a table")
    tokens = tuple(_entry_of(table, path, number) for number, table in enumerate(document.get("token", [])))
    if len({entry.sha256.lower() for entry in tokens}) < len(tokens):
        raise wrong_file(path, "lists the same token twice. Remove the duplicate")
    users = _named_entries(document, path, "user", UserEntry)
    return tokens, (*users, *_named_entries(document, path, "group", GroupEntry))


def _named_entries[E: (UserEntry, GroupEntry)](
    document: dict[str, Any], path: Path, noun: str, kind: type[E]
) -> list[E]:
    entries: dict[str, E] = {}
    for number, table in enumerate(document.get(noun, [])):
        try:
            entry = msgspec.convert(table, kind)
            _check_entry(entry, is_repeated=entry.name in entries)
        except ValueError as error:
            raise wrong_file(line_of_table(path, noun, number), f"is not a valid {noun}: {error}") from error
        entries[entry.name] = entry
    return list(entries.values())


def _check_entry(entry: UserEntry | GroupEntry, *, is_repeated: bool) -> None:
    """Raise ``ValueError`` for an entry that could never apply, or that grants nothing."""
    if not is_name(entry.name) or entry.name != entry.name.strip(" "):
        raise ValueError(f"name needs 1 to {NAME_CHARS_MAX} printable characters, and no space at either end")
    if isinstance(entry, GroupEntry) and "," in entry.name:
        raise ValueError("name cannot have a comma, because commas separate the groups in the header")
    if is_repeated:
        raise ValueError(f"{entry.name!r} is listed twice, and entries are never merged. Remove one")
    if not entry.roles:
        raise ValueError("it has no roles")
    if entry.namespace == "":
        raise ValueError("namespace is empty. Name one, or leave it out for all namespaces")


def _entry_of(table: Any, path: Path, number: int) -> TokenEntry:
    fields = dict(table) if isinstance(table, dict) else {}
    try:
        if "expires_at" in fields:
            fields["expires_at"] = _instant_ms(fields["expires_at"])
        entry = msgspec.convert(fields, TokenEntry)
        require_token_name(entry.name)
    except ValueError as error:
        raise wrong_file(line_of_table(path, "token", number), f"is not a valid token: {error}") from error
    if not (entry.roles and re.fullmatch("[0-9a-fA-F]{64}", entry.sha256)):
        reason = "sha256 needs 64 hexadecimal digits" if entry.roles else "it has no roles"
        raise wrong_file(line_of_table(path, "token", number), f"is not a valid token: {reason}")
    return entry


def _instant_ms(value: Any) -> int:
    """Convert a TOML time with a zone to milliseconds. A number, whose unit is unknown, is a ValueError."""
    if not isinstance(value, datetime) or value.tzinfo is None:
        raise ValueError("expires_at: expected a time with a time zone, such as 2027-01-31T00:00:00Z")
    return int(value.timestamp() * 1_000)
