"""The keys that sign waitpoint tokens."""

from __future__ import annotations

from typing import Final

import msgspec

from flowfabric.core.records.base import Record


class SigningKey(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One HMAC key. ``expires_at`` is None for the current key and fixed once it is rotated out."""

    kid: str
    secret: bytes
    installed_at: int
    expires_at: int | None = None

    def __repr__(self) -> str:
        return f"SigningKey(kid={self.kid!r}, expires_at={self.expires_at!r})"


class RetiredKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A removed signing key. A digest of its secret is kept so that the id cannot get a different secret."""

    kid: str
    secret_digest: bytes


class Keyring(Record):
    """The single record that holds all of a store's waitpoint signing keys."""

    KIND = "keyring"

    current_kid: str
    keys: tuple[SigningKey, ...]
    retired: tuple[RetiredKey, ...] = ()

    @property
    def identity(self) -> str:
        return KEYRING_ID


KEYRING_ID: Final = "{fp:0}:waitpoint"
