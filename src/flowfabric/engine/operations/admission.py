"""Checking budgets and quota policies before work is given to a worker.

The rules make the decisions; this module only carries their results between partitions. If an execution's
quota policy has not admitted it yet, its claim is refused with ``AdmissionMissing``. The admission is then
requested and the claim retried. An execution is blocked if its budget or quota has no headroom (remaining
capacity). All other claims, including those of executions without budgets or quota policies, incur no extra
cost.
"""

import logging
from collections.abc import Sequence
from typing import Final

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.leases import IssueClaimGrantArgs, IssueClaimGrantOutcome
from flowfabric.contracts.quotas import CheckAdmissionArgs
from flowfabric.core.commands import (
    BlockedForHeadroom,
    BlockForHeadroomArgs,
    ClaimCandidateArgs,
    ClaimCandidateResult,
    UnblockWaiterArgs,
)
from flowfabric.core.records import Budget, Execution, Key, QuotaPolicy, Record, key_for
from flowfabric.engine.operations.lists import load_records
from flowfabric.engine.operations.registry import decide_one, operation
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

log = logging.getLogger("flowfabric.engine")


NO_HEADROOM: Final = (
    errors.BudgetExceeded,
    errors.BudgetNotFound,
    errors.RateLimitExceeded,
    errors.ConcurrencyLimitExceeded,
    errors.QuotaPolicyNotFound,
)
"""The errors that block an execution until its budget or quota has spare capacity again."""
ADMISSIONS_MAX: Final = 3
"""The maximum number of quota admissions that are requested for one claim.

Several may be needed, because capacity can become free, or an admission can expire, between the request and
the claim.
"""


async def claim_admitted(
    engine: Context, commands: Sequence[ClaimCandidateArgs], envelope: Envelope
) -> list[ClaimCandidateResult | Exception]:
    """Claim candidates, first requesting any quota admissions that they need.

    Candidates whose budget or quota is exhausted are blocked. If an admission request fails, its error
    becomes the result of that claim, so nothing is claimed without being admitted.
    """
    results = await _claim(engine, commands, envelope)
    missing = [at for at, result in enumerate(results) if isinstance(result, errors.AdmissionMissing)]
    if missing:
        checks, retries = [_admission_check(results[at]) for at in missing], [commands[at] for at in missing]
        admissions = await engine.execute_many(checks, namespace=envelope.namespace)
        claimed = await _claim(engine, retries, envelope)
        for index, admission, result in zip(missing, admissions, claimed, strict=True):
            results[index] = admission if isinstance(admission, Exception) else result
    refused = [
        BlockForHeadroomArgs(execution_id=command.execution_id, policies=command.policies)
        for command, result in zip(commands, results, strict=True)
        if isinstance(result, NO_HEADROOM)
    ]
    if refused:
        await block_for_headroom(engine, refused, envelope)
    return results


async def _claim(
    engine: Context, commands: Sequence[ClaimCandidateArgs], envelope: Envelope
) -> list[ClaimCandidateResult | Exception]:
    """Execute claim commands. If the response to a claim is lost, send that claim once more.

    Without the retry, an execution that was in fact claimed would sit idle until its lease expired.
    """

    async def send(batch: Sequence[ClaimCandidateArgs]) -> list[ClaimCandidateResult | Exception]:
        request_ids = [command.lease_id for command in batch]
        return await engine.execute_many(batch, request_ids=request_ids, namespace=envelope.namespace)

    results = await send(commands)
    if lost := [at for at, result in enumerate(results) if type(result) is errors.StoreUnreachable]:
        for at, result in zip(lost, await send([commands[at] for at in lost]), strict=True):
            results[at] = result
    return results


async def block_for_headroom(
    engine: Context, commands: Sequence[BlockForHeadroomArgs], envelope: Envelope
) -> dict[str, Key]:
    """Block the executions whose budget or quota is exhausted, and return its record key for each id."""
    results = await engine.execute_many(commands, namespace=envelope.namespace)
    subjects = {
        command.execution_id: result.subject
        for command, result in zip(commands, results, strict=True)
        if isinstance(result, BlockedForHeadroom) and result.action == "blocked"
    }
    # A commit cannot atomically check a budget or quota that is stored in another shard. Capacity may have
    # become free just before the execution was blocked, and then nothing would unblock it. Check those
    # budgets and quotas again.
    shard_of = engine.store.place_of
    cross_shard = {
        execution_id: key
        for execution_id, key in subjects.items()
        if shard_of(key) != shard_of(key_for(Execution, execution_id))
    }
    try:
        records = await load_records(engine.store, list(cross_shard.values()))
        unblocking = [
            UnblockWaiterArgs(execution_id=execution_id, waits_for=subject.partition("}:")[2])
            for (execution_id, subject), record in zip(cross_shard.items(), records, strict=True)
            if _has_returned(record)
        ]
        if unblocking:
            await engine.execute_many(unblocking, namespace=envelope.namespace)
    except errors.FlowFabricError as error:
        # Only log the error, because raising it would discard the claims that succeeded.
        engine.fault_log.warn(
            log,
            "could not check whether the budgets and quotas of blocked runs have capacity again",
            error,
        )
    return subjects


def _has_returned(record: Record | None) -> bool:
    """Return whether a budget or quota may have regained capacity without scheduling a wake-up.

    If so, nothing else would unblock the executions that the caller has just blocked, so the caller must
    unblock them itself.
    """
    if isinstance(record, QuotaPolicy):
        return not record.waiting
    return isinstance(record, Budget) and record.closed_at is None


def _admission_check(refusal: object) -> CheckAdmissionArgs:
    """Build the admission request for a claim that was refused with ``AdmissionMissing``."""
    assert isinstance(refusal, errors.AdmissionMissing)
    return CheckAdmissionArgs(
        quota_policy_id=refusal.details["quota_policy_id"],
        execution_id=refusal.details["execution_id"],
        quota_key=refusal.details.get("quota_key"),
    )


async def decide_admitted[R](engine: Context, command: Command[R], envelope: Envelope) -> R:
    """Execute a command that claims or reserves one execution, requesting its quota admission if needed.

    Raises one of the ``NO_HEADROOM`` errors if the execution's budget or quota does not allow it to run.
    """
    for _ in range(ADMISSIONS_MAX):
        try:
            return await decide_one(engine, command, envelope)
        except errors.AdmissionMissing as refusal:
            await engine.execute(_admission_check(refusal), namespace=envelope.namespace)
    return await decide_one(engine, command, envelope)


@operation(IssueClaimGrantArgs)
async def issue_claim_grant(
    engine: Context, args: IssueClaimGrantArgs, envelope: Envelope
) -> IssueClaimGrantOutcome:
    """Reserve an execution for a worker.

    If the execution's budget or quota is exhausted, block the execution and raise that error.
    """
    try:
        return await decide_admitted(engine, args, envelope)
    except NO_HEADROOM:
        await block_for_headroom(engine, [BlockForHeadroomArgs(execution_id=args.execution_id)], envelope)
        raise
