"""The keys that sign waitpoint tokens."""

import hmac
from typing import Final

import msgspec

from flowfabric.contracts.keyring import HASH_SEED_MAX
from flowfabric.core.records.base import Record


class SigningKey(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """An HMAC key for signing waitpoint tokens.

    ``expires_at`` is None for the current key. It is set when another key replaces this key, and never
    changes afterwards.
    """

    kid: str
    secret: bytes
    installed_at: int
    expires_at: int | None = None

    def __repr__(self) -> str:
        return f"SigningKey(kid={self.kid!r}, expires_at={self.expires_at!r})"


class RetiredKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A signing key that was removed from the keyring.

    A digest of the secret is stored so that the key id cannot be reused with a different secret.
    """

    kid: str
    secret_digest: bytes


class Keyring(Record):
    """The single record that holds all of a store's waitpoint signing keys."""

    KIND = "keyring"

    current_kid: str
    keys: tuple[SigningKey, ...]
    retired: tuple[RetiredKey, ...] = ()
    kept_store_id: str = ""
    """The store's id, from the first rotation on. Until then, it follows from the oldest key."""
    kept_hash_seed: int = 0
    """The hash seed, kept in the same way, or from the start if a worker has offered it."""

    def __repr__(self) -> str:
        return f"Keyring(current_kid={self.current_kid!r}, keys={self.keys!r})"

    @property
    def store_id(self) -> str:
        """An id that tells this store from others. It never changes, and is no secret."""
        key = self.keys[0]
        message = f"flowfabric/store/1 {key.installed_at}".encode()
        return self.kept_store_id or hmac.digest(key.secret, message, "sha256")[:16].hex()

    @property
    def hash_seed(self) -> int:
        """The workers' secret ``PYTHONHASHSEED``. It never changes, and is not 0, which means no seed."""
        key = self.keys[0]
        digest = hmac.digest(key.secret, f"flowfabric/hash-seed/1 {key.installed_at}".encode(), "sha256")
        return self.kept_hash_seed or int.from_bytes(digest) % HASH_SEED_MAX + 1

    @property
    def identity(self) -> str:
        return KEYRING_ID


KEYRING_ID: Final = "{fp:0}:waitpoint"
