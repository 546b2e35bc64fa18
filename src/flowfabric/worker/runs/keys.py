"""Computing the lock and the quota key of an execution whose submitter could not compute them."""

import logging
from typing import Any

from flowfabric.codec import Undecodable
from flowfabric.codec.untyped import reads_plain_values
from flowfabric.contracts.base import Command
from flowfabric.contracts.executions import INPUT_MISFIT, JOURNAL_MISFIT, JOURNAL_REMEDY
from flowfabric.contracts.journal import ListStepsArgs
from flowfabric.contracts.locks import LockRequested, ReadLockArgs, RequestLockArgs
from flowfabric.contracts.quotas import ChangeQuotaKeyArgs
from flowfabric.core.journal.contract import type_misfit
from flowfabric.handlers import Handler
from flowfabric.handlers.templates import TemplateKey
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
from flowfabric.worker.runs.outcomes import HeldBack, Outcome, Released

log = logging.getLogger("flowfabric.worker")


async def settle_keys(
    handler: Handler[..., Any], leased: LeasedEngine, *, has_begun: bool = False
) -> Outcome | None:
    """Return an execution to its queue with a missing lock or a corrected quota key.

    Return the outcome of this run, or None if the execution has the right lock and key already. With
    ``has_begun``, no constraint can reject the input.
    """
    claim = leased.lease.claim
    reads_plain_values.set(claim.has_earlier_rules)  # Key functions get what the handler will get.
    fields: dict[str, Any] = {
        "execution_id": claim.execution_id,
        "fence": claim.fence,
        "attempt_index": claim.attempt_index,
    }
    command: Command[Any] | None = None
    try:
        lock = claim.lock or handler.lock_of(
            claim.input_payload, claim.payload_encoding, claim.input_binding, has_begun=has_begun
        )
        # A rollback reads no state: its journal has a copy.
        if (
            claim.journal_lock not in (None, lock)
            and claim.rollback is None
            and not await _suits_journal(leased, lock)
        ):
            return HeldBack(
                f"{JOURNAL_MISFIT}: it needs {f'the lock {lock!r}' if lock else 'no lock'}, but the journal "
                f"has results from the state of {claim.journal_lock!r}. {JOURNAL_REMEDY}"
            )
        if (key := claim.stale_quota_key) is not None:
            if handler.quota_key is not None:
                key = (
                    handler.quota_key_of(
                        claim.input_payload,
                        claim.payload_encoding or "json",
                        claim.input_binding,
                        has_begun=has_begun,
                    )
                    or ""
                )
            # A claim with a stale key has not counted under that key, so an unchanged key must admit it too.
            command = ChangeQuotaKeyArgs(**fields, quota_key=key) if key or claim.stale_quota_key else None
        if command is None and claim.lock is None and lock is not None:
            command = RequestLockArgs(**fields, lock=lock, places=handler.places)
    except Undecodable as error:
        entries = (await leased.execute(ListStepsArgs(execution_id=claim.execution_id))).steps
        if entries and not (has_begun or claim.has_unchecked_input):
            return await settle_keys(handler, leased, has_begun=True)
        reason = leased.lease.storable(type_misfit(f"{INPUT_MISFIT}: {error}"), error)
        return HeldBack(reason, has_begun=bool(entries))
    if command is None:
        return None
    async with leased.lease.releasing():
        outcome = await leased.execute(command)
        leased.lease.suspend()
    if isinstance(outcome, LockRequested) and outcome.is_late and handler.computes_lock:
        _warn_of_late_lock(handler)
    return Released()


def _warn_of_late_lock(handler: Handler[..., Any]) -> None:
    problem = (
        f"a run of {handler.kind!r} was submitted without its lock, so it had no overlap policy, and no "
        "place in the lock's queue until a worker computed the lock"
    )
    remedy = (
        "Start a worker, which publishes the Template, before the first submission"
        if isinstance(handler.lock, TemplateKey)
        else "Replace the lock function with a Template, or pass lock= in each submission by name"
    )
    warn(log, Code.LOCK_COMPUTED_LATE, problem, remedy, handler=handler.kind)


async def _suits_journal(leased: LeasedEngine, lock: str | None) -> bool:
    """Return whether the journal may go on under another lock. The lock's grant checks the state again."""
    if not leased.lease.claim.suits_any_empty_lock:
        return False
    if lock is None:
        return True
    return not (await leased.execute(ReadLockArgs(namespace=leased.namespace, lock=lock))).state_revision
