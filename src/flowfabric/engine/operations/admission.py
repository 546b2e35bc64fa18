"""Asking budgets and quota policies before work is given to a worker.

The rules decide; this module only carries their answers between the partitions. A claim that lacks
the admission of its quota policy is refused and says so: the admission is asked for, and the claim
made again. Work for which there is no headroom is held back. Claims that are not refused for these
reasons, and so all work without budgets and quota policies, pay nothing.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, TypeVar

from flowfabric import errors
from flowfabric.contracts.leases import IssueClaimGrantArgs, IssueClaimGrantOutcome
from flowfabric.contracts.quotas import CheckAdmissionArgs
from flowfabric.core.commands import BlockedForHeadroom, BlockForHeadroomArgs, UnblockWaiterArgs
from flowfabric.core.records import Budget, Execution, QuotaPolicy, key_for
from flowfabric.engine.operations.lists import load_records
from flowfabric.engine.operations.registry import decide_one, operation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.core.commands import ClaimCandidateArgs, ClaimCandidateResult
    from flowfabric.core.records import Record
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context

log = logging.getLogger("flowfabric.engine")

R = TypeVar("R")

NO_HEADROOM: Final = (
    errors.BudgetExceeded,
    errors.BudgetNotFound,
    errors.RateLimitExceeded,
    errors.ConcurrencyLimitExceeded,
    errors.QuotaPolicyNotFound,
)
"""Refusals after which work is held back until there is headroom."""
ADMISSIONS_MAX: Final = 3
"""How often one claim asks for admission. Room may return, or an admission lapse, before the claim."""


async def claim_admitted(
    engine: Context, commands: Sequence[ClaimCandidateArgs], envelope: Envelope
) -> list[ClaimCandidateResult | Exception]:
    """Claim candidates, asking for the admissions that they need. Holds back what is refused.

    A fault while asking is the answer to the claim: nothing is claimed that was not admitted.
    """
    answers = await _claim(engine, commands, envelope)
    unasked = [place for place, answer in enumerate(answers) if isinstance(answer, errors.AdmissionMissing)]
    if unasked:
        asking, again = [_question(answers[at]) for at in unasked], [commands[at] for at in unasked]
        admissions = await engine.execute_many(asking, namespace=envelope.namespace)
        claimed = await _claim(engine, again, envelope)
        for place, admission, answer in zip(unasked, admissions, claimed, strict=True):
            answers[place] = admission if isinstance(admission, Exception) else answer
    refused = [
        BlockForHeadroomArgs(execution_id=command.execution_id, policies=command.policies)
        for command, answer in zip(commands, answers, strict=True)
        if isinstance(answer, NO_HEADROOM)
    ]
    if refused:
        await block_for_headroom(engine, refused, envelope)
    return answers


async def _claim(
    engine: Context, commands: Sequence[ClaimCandidateArgs], envelope: Envelope
) -> list[ClaimCandidateResult | Exception]:
    """Ask once more where the reply was lost, or work that was claimed would wait for its lease to lapse."""

    async def ask(asked: Sequence[ClaimCandidateArgs]) -> list[ClaimCandidateResult | Exception]:
        request_ids = [command.lease_id for command in asked]
        return await engine.execute_many(asked, request_ids=request_ids, namespace=envelope.namespace)

    answers = await ask(commands)
    if lost := [at for at, answer in enumerate(answers) if type(answer) is errors.StoreUnreachable]:
        for at, answer in zip(lost, await ask([commands[at] for at in lost]), strict=True):
            answers[at] = answer
    return answers


async def block_for_headroom(
    engine: Context, commands: Sequence[BlockForHeadroomArgs], envelope: Envelope
) -> set[str]:
    """Hold back that of the work for which there is no headroom. Returns what is blocked now."""
    answers = await engine.execute_many(commands, namespace=envelope.namespace)
    subjects = {
        command.execution_id: answer.subject
        for command, answer in zip(commands, answers, strict=True)
        if isinstance(answer, BlockedForHeadroom) and answer.action == "blocked"
    }
    # A commit rests on a record in another shard with a gap: headroom may have returned in between, and
    # found nobody who waits.
    shard_of = engine.store.place_of
    apart = {one: key for one, key in subjects.items() if shard_of(key) != shard_of(key_for(Execution, one))}
    try:
        found = await load_records(engine.store, list(apart.values()))
        unblocking = [
            UnblockWaiterArgs(execution_id=execution_id, waits_for=subject.partition("}:")[2])
            for (execution_id, subject), record in zip(apart.items(), found, strict=True)
            if _has_returned(record)
        ]
        if unblocking:
            await engine.execute_many(unblocking, namespace=envelope.namespace)
    except errors.FlowFabricError as error:  # what was claimed beside it must not be lost with it
        engine.fault_log.warn(log, "work that was held back could not be looked at again", error)
    return set(subjects)


def _has_returned(record: Record | None) -> bool:
    """Whether there may be headroom, of which nobody tells those that wait from now on."""
    if isinstance(record, QuotaPolicy):
        return not record.waiting
    return isinstance(record, Budget) and record.closed_at is None


def _question(refusal: object) -> CheckAdmissionArgs:
    """What to ask a quota policy after a claim that lacked its admission."""
    assert isinstance(refusal, errors.AdmissionMissing)
    return CheckAdmissionArgs(
        quota_policy_id=refusal.details["quota_policy_id"],
        execution_id=refusal.details["execution_id"],
        quota_key=refusal.details.get("quota_key"),
    )


async def decide_admitted(engine: Context, command: Command[R], envelope: Envelope) -> R:
    """Carry out one command that claims, or reserves, an execution by its name. May raise ``NO_HEADROOM``."""
    for _ in range(ADMISSIONS_MAX):
        try:
            return await decide_one(engine, command, envelope)
        except errors.AdmissionMissing as refusal:
            await engine.execute(_question(refusal), namespace=envelope.namespace)
    return await decide_one(engine, command, envelope)


@operation(IssueClaimGrantArgs)
async def issue_claim_grant(
    engine: Context, args: IssueClaimGrantArgs, envelope: Envelope
) -> IssueClaimGrantOutcome:
    """Keep an execution for a worker if there is headroom for it; hold it back if there is none."""
    try:
        return await decide_admitted(engine, args, envelope)
    except NO_HEADROOM:
        await block_for_headroom(engine, [BlockForHeadroomArgs(execution_id=args.execution_id)], envelope)
        raise
