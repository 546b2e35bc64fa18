"""The rule that rotates the signing key of every key ring."""

from msgspec.structs import asdict

from flowfabric import errors
from flowfabric.contracts.keyring import (
    RotateWaitpointHmacSecretAllArgs,
    RotateWaitpointHmacSecretAllEntry,
    RotateWaitpointHmacSecretAllResult,
    RotateWaitpointHmacSecretArgs,
    RotateWaitpointHmacSecretOutcome,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.keyring import keyring_subject, rotate_secret
from flowfabric.core.work import Work


@rule(RotateWaitpointHmacSecretAllArgs, subject=keyring_subject)
def rotate_secret_everywhere(
    work: Work, args: RotateWaitpointHmacSecretAllArgs
) -> RotateWaitpointHmacSecretAllResult:
    """Rotate the signing key of every key ring, and return a result with one entry per ring.

    A store has only one key ring. A ``RotationConflict`` is reported in the entry instead of being raised.
    """
    result: RotateWaitpointHmacSecretOutcome | None = None
    error_code = None
    try:
        result = rotate_secret(work, RotateWaitpointHmacSecretArgs(**asdict(args)))
    except errors.RotationConflict as refusal:
        error_code = refusal.code
    entry = RotateWaitpointHmacSecretAllEntry(partition=0, result=result, error_code=error_code)
    return RotateWaitpointHmacSecretAllResult(entries=(entry,))
