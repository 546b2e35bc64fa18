"""The key ring that signs waitpoint tokens, stored as one record for the whole store.

Invariants:

- The current key never expires. A key that is rotated out gets an expiry time, which later rotations keep.
- A key id is permanently bound to its secret, even after the key is removed.
- Rotating to a key that is in its grace period makes it current again and clears its expiry time.
"""

import hashlib
import hmac
from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.keyring import (
    HashSeed,
    ListWaitpointHmacKidsArgs,
    ReadHashSeedArgs,
    RotateWaitpointHmacSecretArgs,
    RotateWaitpointHmacSecretOutcome,
    SecretAlreadySeeded,
    SecretRotated,
    SecretSeeded,
    SecretUnchanged,
    SeedOutcome,
    SeedWaitpointHmacSecretArgs,
    VerifyingKid,
    WaitpointHmacKids,
)
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.core.records import KEYRING_ID, Key, Keyring, RetiredKey, SigningKey, key_for
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.suspensions.waitpoints import keyring, keyring_key
from flowfabric.core.tokens import find_key, verifies
lazy from flowfabric.core.work import Work

RETIRED_MAX: Final = 1_000
"""The maximum number of removed key ids that the key ring remembers. The oldest are dropped first."""


def keyring_subject(args: object) -> Key:
    """Return the key of the key ring's record, which all commands in this module target."""
    return key_for(Keyring, KEYRING_ID)


@rule(SeedWaitpointHmacSecretArgs, subject=keyring_subject)
def seed_secret(work: Work, args: SeedWaitpointHmacSecretArgs) -> SeedOutcome:
    """Install the first signing key. Safe to repeat at every start-up, even after rotations.

    Raises:
        InvalidInput: the key ring already exists and has never contained this key id.
    """
    secret = bytes.fromhex(args.secret_hex)
    ring = keyring(work)
    if ring is None:
        work.add(_new_ring(args.kid, secret, work.now, args.hash_seed or 0))
        return SecretSeeded(kid=args.kid)
    same = _has_secret(ring, args.kid, secret)
    if same is None:
        raise errors.InvalidInput(
            field="kid",
            value=repr(args.kid),
            rule="another key is installed; rotate to a new one",
            rule_is="problem",
        )
    return SecretAlreadySeeded(kid=args.kid, same_secret=same)


@rule(ListWaitpointHmacKidsArgs, subject=no_subject, reads=keyring_key)
def list_kids(work: Work, args: ListWaitpointHmacKidsArgs) -> WaitpointHmacKids:
    """Return the current key id, and the ids of the keys in their grace period, ordered by expiry."""
    ring = keyring(work)
    if ring is None:
        return WaitpointHmacKids()
    verifying = [
        VerifyingKid(kid=key.kid, expires_at_ms=key.expires_at)
        for key in ring.keys
        if key.expires_at is not None and verifies(key, work.now)
    ]
    verifying.sort(key=lambda kid: (kid.expires_at_ms, kid.kid))
    return WaitpointHmacKids(current_kid=ring.current_kid, verifying=tuple(verifying))


@rule(ReadHashSeedArgs, subject=no_subject, reads=keyring_key)
def read_hash_seed(work: Work, args: ReadHashSeedArgs) -> HashSeed:
    """Return the hash seed, which is fixed with the first signing key."""
    ring = keyring(work)
    return HashSeed(seed=None if ring is None else ring.hash_seed)


@rule(RotateWaitpointHmacSecretArgs, subject=keyring_subject)
def rotate_secret(work: Work, args: RotateWaitpointHmacSecretArgs) -> RotateWaitpointHmacSecretOutcome:
    """Make another key the signing key. The previous key still verifies tokens during its grace period."""
    kid, secret, grace_ms = args.new_kid, bytes.fromhex(args.new_secret_hex), args.grace_ms
    ring = keyring(work)
    if ring is None:
        work.add(_new_ring(kid, secret, work.now))
        log_action(work, "key_rotated", namespace="", new=kid)
        return SecretRotated(new_kid=kid, gc_count=0)
    if _has_secret(ring, kid, secret) is False:
        raise errors.RotationConflict(kid=kid)
    if kid == ring.current_kid:
        return SecretUnchanged(kid=kid)
    ring = work.edit(ring)
    ring.kept_store_id, ring.kept_hash_seed = ring.store_id, ring.hash_seed
    previous_kid = ring.current_kid
    expired = [key for key in ring.keys if key.kid != kid and not verifies(key, work.now)]
    retired = (*ring.retired, *(RetiredKey(key.kid, _secret_digest(key.kid, key.secret)) for key in expired))
    ring.retired = tuple(key for key in retired[-RETIRED_MAX:] if key.kid != kid)
    current = find_key(ring, kid) or SigningKey(kid=kid, secret=secret, installed_at=work.now)
    grace_ends = min(work.now + grace_ms, SAFE_INTEGER_MAX)
    kept = [
        replace(key, expires_at=grace_ends) if key.kid == previous_kid else key
        for key in ring.keys
        if key.kid != kid and key not in expired
    ]
    ring.keys, ring.current_kid = (*kept, replace(current, expires_at=None)), kid
    log_action(work, "key_rotated", namespace="", old=previous_kid, new=kid, grace_ms=grace_ms)
    return SecretRotated(previous_kid=previous_kid, new_kid=kid, gc_count=len(expired))


def _new_ring(kid: str, secret: bytes, now: int, hash_seed: int = 0) -> Keyring:
    key = SigningKey(kid=kid, secret=secret, installed_at=now)
    return Keyring(current_kid=kid, keys=(key,), kept_hash_seed=hash_seed)


def _has_secret(ring: Keyring, kid: str, secret: bytes) -> bool | None:
    """Return whether the key id has this secret, or None if the ring has never contained the key id."""
    key = find_key(ring, kid)
    if key is not None:
        return hmac.compare_digest(key.secret, secret)
    digests = [retired.secret_digest for retired in ring.retired if retired.kid == kid]
    return hmac.compare_digest(digests[0], _secret_digest(kid, secret)) if digests else None


def _secret_digest(kid: str, secret: bytes) -> bytes:
    return hmac.new(secret, kid.encode(), hashlib.sha256).digest()
