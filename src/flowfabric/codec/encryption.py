"""A codec that encrypts stored values."""

import hmac
import os
import re
from collections.abc import Mapping
from typing import Final

lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from flowfabric.codec.errors import Undecodable
from flowfabric.errors import InvalidInput
from flowfabric.util.extras import require_extra

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
_KEY_ID: Final = re.compile(r"[\w.-]{1,64}", re.ASCII)


class Encrypt:
    """A codec that encrypts values with AES-256-GCM. It needs the ``encrypt`` extra.

    Args:
        keys: keys of 32 random bytes, by id. The first encrypts, at most 2^32 values, and all decrypt.
        digest_key: 32 bytes that key the digests by which repeated submissions are compared. Defaults to the
            last of ``keys``, so pass that key here before another takes the last place.

    Raises:
        InvalidInput: there is no key, an id is not a short word, or a key does not have 32 bytes.
    """

    name = "encrypt"

    def __init__(self, keys: Mapping[str, bytes], *, digest_key: bytes | None = None) -> None:
        require_extra("encrypt", ImportError, "cryptography")
        if not hasattr(keys, "items") or not keys or not all(_KEY_ID.fullmatch(str(name)) for name in keys):
            raise InvalidInput(field="keys", rule='keys by id, as in {"2027-01": key}; an id is a short word')
        digest_key = list(keys.values())[-1] if digest_key is None else digest_key
        if not all(isinstance(key, bytes) and len(key) == KEY_BYTES for key in (*keys.values(), digest_key)):
            raise InvalidInput(
                field="keys", rule=f"{KEY_BYTES} random bytes each, from os.urandom({KEY_BYTES})"
            )
        self._ciphers = {str(name).encode(): AESGCM(key) for name, key in keys.items()}
        self._digest_key = hmac.digest(digest_key, b"flowfabric digest", "sha256")

    def encode(self, data: bytes) -> bytes:
        """Return the key's id, a colon, a random nonce and the ciphertext."""
        (key_id, cipher), nonce = next(iter(self._ciphers.items())), os.urandom(NONCE_BYTES)
        return b"".join((key_id, b":", nonce, cipher.encrypt(nonce, data, key_id)))

    def decode(self, data: bytes) -> bytes:
        """Return the plain bytes.

        Raises:
            Undecodable: the key is missing or wrong, or the data has been changed.
        """
        key_id = data[: max(0, data.find(b":", 0, 65))]
        if (cipher := self._ciphers.get(key_id)) is None:
            raise Undecodable(f"Encrypt has no key with the id {key_id.decode(errors='replace')!r}")
        rest = memoryview(data)[len(key_id) + 1 :]
        try:
            return cipher.decrypt(rest[:NONCE_BYTES], rest[NONCE_BYTES:], key_id)
        except InvalidTag, ValueError:
            raise Undecodable(
                f"the key {key_id.decode()!r} is wrong, or the value has been changed"
            ) from None

    def digest(self, data: bytes) -> bytes:
        """Return a keyed digest, from which the value cannot be guessed."""
        return hmac.digest(self._digest_key, data, "sha256")
