"""Waitpoint tokens, each of which authorises signals to one waitpoint.

A token is ``<kid>:<mac>``. The MAC is an HMAC-SHA-256, in 64 lower-case hexadecimal digits, over the purpose,
the namespace, the execution id, and the waitpoint's id, key and creation time. Each part is prefixed with its
length, so different lists of parts never produce the same message.

- A token is valid only for its own waitpoint, and only while its key is current or in its grace period.
- MACs are compared in constant time, and an unknown waitpoint takes as long to reject as a wrong token.
- A personal token is derived from the waitpoint's token and a person's name, and is valid only for that name.
- A waitpoint stores only a digest of its MAC. The token is recomputed from the key when it is read.
"""

import hashlib
import hmac
import re
from typing import Final

from flowfabric import errors
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.states import WaitpointState
from flowfabric.core.records import Keyring, SigningKey, Waitpoint

PURPOSE: Final = b"flowfabric/waitpoint/1"
PERSONAL: Final = "person"
_TOKEN_FORMAT: Final = re.compile(r"([^:]{1,256}):([0-9a-f]{64})")
_LENGTH_BYTES: Final = 4
_DUMMY_WAITPOINT: Final = Waitpoint(
    execution_id="",
    waitpoint_id="",
    waitpoint_key="",
    attempt_index=0,
    state=WaitpointState.CLOSED,
    token_kid="",
    token_digest="",
    created_at=0,
)
"""A stand-in that tokens are checked against when their waitpoint does not exist.

A caller then cannot tell an unknown waitpoint from a wrong token.
"""


def sign_message(secret: bytes, kid: str, message: bytes) -> str:
    """Sign a message and return ``<kid>:<mac>``. The MAC covers the key id, a colon and the message.

    Clients in other languages use the same format to sign their own messages.

    >>> sign_message(b"secret-1", "kid-a", b"hello")[:22]
    'kid-a:d0a1581fa55bac26'
    """
    mac = hmac.new(secret, kid.encode() + b":" + message, hashlib.sha256)
    return f"{kid}:{mac.hexdigest()}"


def verify_message(secret: bytes, kid: str, message: bytes, token: str) -> None:
    """Verify a token created by ``sign_message``.

    Raises:
        InvalidToken: the token is not valid. The error's ``rule`` attribute gives the reason: ``malformed``,
            ``wrong_kid`` or ``signature_mismatch``.
    """
    match = _TOKEN_FORMAT.fullmatch(token)
    if match is None:
        raise errors.InvalidToken(field="token", rule="malformed")
    if match.group(1) != kid:
        raise errors.InvalidToken(field="token", rule="wrong_kid")
    if not hmac.compare_digest(token.encode(), sign_message(secret, kid, message).encode()):
        raise errors.InvalidToken(field="token", rule="signature_mismatch")


def waitpoint_mac(key: SigningKey, namespace: str, waitpoint: Waitpoint) -> str:
    """Compute a waitpoint's MAC under a signing key."""
    if not key.secret:
        raise errors.InvalidSecret(kid=key.kid)
    message = token_message(
        namespace,
        waitpoint.execution_id,
        waitpoint.waitpoint_id,
        waitpoint.waitpoint_key,
        str(waitpoint.created_at),
    )
    return hmac.new(key.secret, message, hashlib.sha256).hexdigest()


def token_message(*parts: str) -> bytes:
    """Return the bytes to sign: the purpose and the given parts, each prefixed with its length."""
    encoded = (PURPOSE, *(part.encode() for part in parts))
    return b"".join(len(part).to_bytes(_LENGTH_BYTES, "big") + part for part in encoded)


def personal_token(token: str, person: str) -> str:
    """Derive one person's token from a waitpoint token. The waitpoint token cannot be recovered from it."""
    kid, _, mac = token.partition(":")
    return f"{kid}:{hmac.new(mac.encode(), token_message(PERSONAL, person), hashlib.sha256).hexdigest()}"


def is_personal(waitpoint: Waitpoint, token: WaitpointToken) -> bool:
    """Return whether a token that ``check_token`` accepted is a personal token."""
    return not hmac.compare_digest(waitpoint.token_digest, mac_digest(token.mac))


def mac_digest(mac: str) -> str:
    """Return the digest that is stored instead of a MAC."""
    return hashlib.sha256(mac.encode()).hexdigest()


def sign_waitpoint(ring: Keyring | None, namespace: str, waitpoint: Waitpoint) -> WaitpointToken:
    """Sign a new waitpoint with the current key, and set its key id, digest and fingerprint fields.

    Raises:
        HmacSecretNotInitialized: no key is installed.
        InvalidSecret: the key is unusable.
    """
    key = current_key(ring)
    token = WaitpointToken(f"{key.kid}:{waitpoint_mac(key, namespace, waitpoint)}")
    waitpoint.token_kid = key.kid
    waitpoint.token_digest = mac_digest(token.mac)
    waitpoint.token_fingerprint = token.fingerprint
    return token


def token_of(ring: Keyring | None, namespace: str, waitpoint: Waitpoint, now: int) -> WaitpointToken:
    """Recompute a waitpoint's token.

    Raises:
        TokenExpired: the waitpoint's signing key was removed or its grace period has ended.
        HmacSecretNotInitialized, InvalidSecret: see ``sign_waitpoint``.
    """
    current_key(ring)
    key = find_key(ring, waitpoint.token_kid)
    if key is None or not verifies(key, now):
        raise errors.TokenExpired(kid=waitpoint.token_kid)
    return WaitpointToken(f"{key.kid}:{waitpoint_mac(key, namespace, waitpoint)}")


def check_token(
    ring: Keyring | None,
    namespace: str,
    waitpoint: Waitpoint | None,
    token: WaitpointToken,
    now: int,
    *,
    person: str = "",
) -> Waitpoint:
    """Verify a waitpoint token, or the personal token of ``person``, and return the waitpoint.

    An unknown waitpoint is rejected like a wrong token, after the same amount of computation.

    Raises:
        MissingToken: the token is empty.
        InvalidToken: the token is malformed, names an unknown key, or belongs to another waitpoint or person.
        HmacSecretNotInitialized: no signing key is installed.
        TokenExpired: the grace period of the token's key has ended.
        InvalidSecret: the token's key is unusable.
    """
    if not token.value:
        raise errors.MissingToken
    match = _TOKEN_FORMAT.fullmatch(token.value)
    if match is None:
        raise errors.InvalidToken
    current_key(ring)
    kid, mac = match.groups()
    key = find_key(ring, kid)
    if key is None:
        raise errors.InvalidToken
    if not verifies(key, now):
        raise errors.TokenExpired(kid=kid)
    if not _is_token_of(key, namespace, waitpoint, mac, person) or waitpoint is None:
        raise errors.InvalidToken
    return waitpoint


def _is_token_of(key: SigningKey, namespace: str, waitpoint: Waitpoint | None, mac: str, person: str) -> bool:
    """Return whether a MAC is valid for the waitpoint and agrees with the digest stored at signing."""
    expected = waitpoint_mac(key, namespace, _DUMMY_WAITPOINT if waitpoint is None else waitpoint)
    stored = mac_digest(expected) if waitpoint is None else waitpoint.token_digest
    same_mac = hmac.compare_digest(expected.encode(), mac.encode())
    personal = personal_token(f"{key.kid}:{expected}", person)
    same_person = hmac.compare_digest(personal.encode(), f"{key.kid}:{mac}".encode())
    same_digest = hmac.compare_digest(stored.encode(), mac_digest(expected).encode())
    return (same_mac or same_person) and same_digest


def current_key(ring: Keyring | None) -> SigningKey:
    """Return the current signing key, or raise ``HmacSecretNotInitialized``."""
    key = None if ring is None else find_key(ring, ring.current_kid)
    if key is None:
        raise errors.HmacSecretNotInitialized
    return key


def find_key(ring: Keyring | None, kid: str) -> SigningKey | None:
    """Return the key with this id, even if it has expired, or None if there is no such key."""
    keys = () if ring is None else ring.keys
    return next((key for key in keys if key.kid == kid), None)


def verifies(key: SigningKey, now: int) -> bool:
    """Return whether a key is current or still within its grace period."""
    return key.expires_at is None or now < key.expires_at
