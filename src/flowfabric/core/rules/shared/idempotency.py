"""Deduplication records, which store the result of a request that several callers may repeat.

Each record has a scope, which starts with the execution id, and a digest of the request. A record stops
counting when its window ends, even if it has not been deleted yet.
"""

from flowfabric import errors
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.core.commands import ForgetDedupArgs, Settled
from flowfabric.core.indexes import FOREVER
from flowfabric.core.records import Dedup, key_for
from flowfabric.core.registry import no_subject, rule
lazy from flowfabric.core.work import Work


def recall(work: Work, scope: str, dedup_key: str, digest: bytes | None = None) -> bytes | None:
    """Return the result stored under a deduplication key, or None if it is missing or expired.

    Raises:
        IdempotencyConflict: ``digest`` is given and differs from the stored digest.
    """
    dedup = work.read(Dedup, f"{scope}/{dedup_key}")
    if dedup is None or dedup.expires_at <= work.now:
        return None
    if digest is not None and dedup.digest != digest:
        raise errors.IdempotencyConflict(idempotency_key=dedup_key)
    return dedup.value


def remember(
    work: Work,
    scope: str,
    dedup_key: str,
    value: bytes,
    window_ms: int | None,
    *,
    digest: bytes = b"",
    sequence: int = 0,
) -> None:
    """Store a result under a deduplication key. The rule must have called ``recall`` for the key first.

    If ``window_ms`` is None, the record is kept as long as the record that owns its scope.
    """
    work.add(
        Dedup(
            scope=scope,
            dedup_key=dedup_key,
            digest=digest,
            value=value,
            sequence=sequence,
            expires_at=FOREVER if window_ms is None else min(work.now + window_ms, SAFE_INTEGER_MAX),
        )
    )


@rule(ForgetDedupArgs, subject=no_subject, reads=lambda args: (key_for(Dedup, args.dedup_id),))
def forget_dedup(work: Work, args: ForgetDedupArgs) -> Settled:
    """Delete a deduplication record once its window has ended."""
    dedup = work.read(Dedup, args.dedup_id)
    if dedup is None:
        return Settled(action="gone")
    if dedup.expires_at > work.now:
        return Settled(action="kept")
    work.remove(dedup)
    return Settled(action="forgotten")
