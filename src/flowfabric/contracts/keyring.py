"""Waitpoint tokens, which are redacted when printed, and commands that manage their signing keys."""

import re
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import Amount, TimestampMs
from flowfabric.contracts.limits import NAME_CHARS_MAX, SAFE_INTEGER_MAX
from flowfabric.contracts.partitions import PartitionIndex
from flowfabric.errors import InvalidGraceMs, InvalidKid, InvalidSecretHex

HASH_SEED_MAX: Final = 2**32 - 1
"""The largest ``PYTHONHASHSEED`` that Python accepts."""

_HEX_PAIRS = re.compile(r"(?:[0-9a-fA-F]{2})+")
_SEED_HEX_DIGITS = 64
_TOKEN_CHARS_MAX = 1024
_FINGERPRINT_DIGITS = 16


class Secret:
    """Marks a field whose value must not appear in an error message."""


SecretHex: TypeAlias = Annotated[str, Secret]


class WaitpointToken(msgspec.Struct, frozen=True):
    """A token that authorises signals to one waitpoint: ``<kid>:<hex>``. Printing redacts the digits.

    >>> WaitpointToken("k1:0123456789abcdef0123")
    WaitpointToken(k1:<REDACTED:len=20>)
    """

    value: Annotated[str, Meta(max_length=_TOKEN_CHARS_MAX), Secret]

    def __str__(self) -> str:
        return f"{self.kid}:<REDACTED:len={len(self.mac)}>"

    def __repr__(self) -> str:
        return f"WaitpointToken({self})"

    @property
    def kid(self) -> str:
        """The id of the key that signed the token."""
        head, colon, _ = self.value.partition(":")
        return head if colon else ""

    @property
    def mac(self) -> str:
        """The signature in hexadecimal, or the whole token if it has no key id."""
        return self.value.rpartition(":")[2] if self.kid else self.value

    @property
    def fingerprint(self) -> str:
        """The first 16 digits of the signature, which are safe to display and log."""
        return self.mac[:_FINGERPRINT_DIGITS]


class SecretRotated(Outcome, tag="Rotated"):
    """The new key now signs tokens. ``gc_count`` is the number of old keys that were removed."""

    previous_kid: str | None = None
    new_kid: str
    gc_count: Amount


class SecretUnchanged(Outcome, tag="Noop"):
    """The same key id and secret were already installed."""

    kid: str


RotateWaitpointHmacSecretOutcome: TypeAlias = SecretRotated | SecretUnchanged


class RotateWaitpointHmacSecretArgs(Command[RotateWaitpointHmacSecretOutcome]):
    """Install a new signing key. The previous key remains valid for verification for ``grace_ms``."""

    new_kid: str
    new_secret_hex: SecretHex
    grace_ms: int

    def validate(self) -> None:
        """Validate the key id, the secret and the grace period, in that order."""
        _check_rotation(self.new_kid, self.new_secret_hex, self.grace_ms)

    def __repr__(self) -> str:
        return f"{type(self).__name__}(new_kid={self.new_kid!r}, grace_ms={self.grace_ms})"


class RotateWaitpointHmacSecretAllEntry(Value):
    """The result of a key rotation in one partition, or the error code if it failed there."""

    partition: PartitionIndex
    result: RotateWaitpointHmacSecretOutcome | None = None
    error_code: str | None = None


class RotateWaitpointHmacSecretAllResult(Value):
    """The rotation result for each key ring. There is a single key ring, in partition 0."""

    entries: tuple[RotateWaitpointHmacSecretAllEntry, ...]


class RotateWaitpointHmacSecretAllArgs(Command[RotateWaitpointHmacSecretAllResult]):
    """Install a new signing key in all partitions. The previous key remains valid for ``grace_ms``."""

    new_kid: str
    new_secret_hex: SecretHex
    grace_ms: int

    def validate(self) -> None:
        """Validate the key id, the secret and the grace period, in that order."""
        _check_rotation(self.new_kid, self.new_secret_hex, self.grace_ms)

    def __repr__(self) -> str:
        return f"{type(self).__name__}(new_kid={self.new_kid!r}, grace_ms={self.grace_ms})"


class SecretSeeded(Outcome, tag="Seeded"):
    """The first signing key was installed."""

    kid: str


class SecretAlreadySeeded(Outcome, tag="AlreadySeeded"):
    """A signing key already exists. ``same_secret`` is true if its secret matches the request's."""

    kid: str
    same_secret: bool


SeedOutcome: TypeAlias = SecretSeeded | SecretAlreadySeeded


class SeedWaitpointHmacSecretArgs(Command[SeedOutcome]):
    """Install the first signing key. The command is idempotent."""

    kid: str
    secret_hex: SecretHex
    hash_seed: Annotated[int, Meta(ge=1, le=HASH_SEED_MAX)] | None = None
    """The store's hash seed, if this key is the first. By default, the seed follows from the key."""

    def validate(self) -> None:
        """Check the key id, and that the secret has 64 digits."""
        _check_kid(self.kid, "kid")
        _check_secret(self.secret_hex, "secret_hex")
        if len(self.secret_hex) != _SEED_HEX_DIGITS:
            raise InvalidSecretHex(field="secret_hex", rule="exactly 64 hexadecimal digits")

    def __repr__(self) -> str:
        return f"{type(self).__name__}(kid={self.kid!r})"


class VerifyingKid(Value):
    """A previous signing key that is still accepted for verification, and its expiry time."""

    kid: str
    expires_at_ms: TimestampMs


class WaitpointHmacKids(Value):
    """The ids of the installed signing keys. Secrets are never returned."""

    current_kid: str | None = None
    verifying: tuple[VerifyingKid, ...] = ()


class ListWaitpointHmacKidsArgs(Command[WaitpointHmacKids]):
    """List the ids of the waitpoint signing keys."""


class HashSeed(Value):
    """The store's ``PYTHONHASHSEED``, or None until it has a signing key. Printing redacts the seed."""

    seed: Annotated[int, Meta(ge=1, le=HASH_SEED_MAX)] | None = None

    def __repr__(self) -> str:
        return "HashSeed(<REDACTED>)"


class ReadHashSeedArgs(Command[HashSeed]):
    """Read the secret hash seed that the store's workers share, so that they agree on the order of sets."""


def _check_rotation(kid: str, secret_hex: str, grace_ms: int) -> None:
    _check_kid(kid, "new_kid")
    _check_secret(secret_hex, "new_secret_hex")
    if not 0 <= grace_ms <= SAFE_INTEGER_MAX:
        raise InvalidGraceMs(field="grace_ms", value=grace_ms, rule="0 to 2**53-1", rule_is="condition")


def _check_kid(kid: str, field: str) -> None:
    if not kid or ":" in kid or len(kid) > NAME_CHARS_MAX or not kid.isprintable():
        raise InvalidKid(field=field, value=repr(kid[:64]), rule="1 to 256 printable characters, no colon")


def _check_secret(secret_hex: str, field: str) -> None:
    if not _HEX_PAIRS.fullmatch(secret_hex):
        raise InvalidSecretHex(field=field, rule="pairs of hexadecimal digits, at least one")
