"""The operations that give work to workers: they try what the claim planner offers (see ``claims``).

What another worker took meanwhile, or holds a grant for, is passed over, and the search goes on behind it.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.ids import ExecutionId, partition_of
from flowfabric.contracts.leases import (
    ClaimBatchArgs,
    ClaimBatchResult,
    ClaimedWork,
    ClaimForWorkerArgs,
    ClaimForWorkerOutcome,
    ClaimGrant,
    IssueClaimGrantArgs,
    IssueGrantAndClaimArgs,
    IssueGrantAndClaimResult,
    NoWork,
    WorkGranted,
)
from flowfabric.contracts.partitions import Partition
from flowfabric.core.commands import (
    BlockForHeadroomArgs,
    CandidateClaimed,
    CandidateEnded,
    ClaimCandidateArgs,
)
from flowfabric.core.indexes import SEPARATOR
from flowfabric.core.records import Execution, key_for
from flowfabric.engine.claims.arrivals import Candidate
from flowfabric.engine.claims.planner import Plan, Row
from flowfabric.engine.claims.scopes import kind_in
from flowfabric.engine.ids import new_attempt_id, new_lease_id
from flowfabric.engine.notifications.topics import EVENTS, claimable_topic
from flowfabric.engine.operations.admission import (
    NO_HEADROOM,
    block_for_headroom,
    claim_admitted,
    decide_admitted,
)
from flowfabric.engine.operations.journal import read_ahead, with_journal
from flowfabric.engine.operations.registry import operation
from flowfabric.stores.base import RESERVED_MS

if TYPE_CHECKING:
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context

log = logging.getLogger("flowfabric.engine")

PAGES_MAX: Final = 8
"""How many pages of candidates one call tries. The next call goes on behind them."""
PAGE_ROWS: Final = 64
"""How many candidates every page but the first has; the first has as many as are wanted."""

PASSED_OVER: Final = (
    errors.StateRefusal,
    errors.NotFound,
    errors.Contention,
    errors.CapabilityMismatch,
    *NO_HEADROOM,
)
"""Refusals that say: not this one, try the next."""


LOST: Final = (
    errors.ExecutionNotEligible,
    errors.ExecutionNotReclaimable,
    errors.NotFound,
    errors.Contention,
)
"""Refusals that say: somebody else was faster."""


@operation(ClaimBatchArgs)
async def claim_batch(engine: Context, args: ClaimBatchArgs, envelope: Envelope) -> ClaimBatchResult:
    """Claim up to ``limit`` executions for one worker, the most urgent first and all lanes in turn.

    A fault is raised only if nothing was claimed, which would otherwise wait for its lease to lapse. A
    damaged record keeps only its own work from being claimed.
    """
    planner, plan = engine.planner, _plan_of(engine, args, envelope)
    behind, plan.passed = plan.passed, {}
    has_skipped_head = bool(behind)
    claims: list[ClaimedWork] = []
    faults: list[Exception] = []
    offered = gone = losses = 0
    try:
        for _ in range(PAGES_MAX):
            if behind:
                # What others were faster at is soon gone. What stays is passed over in larger pages.
                size = max(
                    args.limit - len(claims), PAGE_ROWS if offered and not 0 < losses < PAGES_MAX // 2 else 0
                )
                page, has_more = await planner.look(plan, size, behind)
            else:
                wanted = args.limit - len(claims)
                page, has_more = planner.arrived(plan, wanted) or await planner.next(plan, args.limit)
            offered += len(page)
            refusals = await _claim_page(engine, page, args, envelope, claims)
            faults += [one for one in refusals if isinstance(one, errors.StoreCorrupt)]
            gone += sum(isinstance(one, errors.ExecutionNotEligible) for one in refusals)
            losses = losses + 1 if any(isinstance(one, LOST) for one in refusals) else 0
            if losses:
                await planner.back_off(losses if has_more and not claims else 1)
            if len(claims) == args.limit or not (has_more or has_skipped_head):
                break
            behind = behind | _positions(page) if has_more else {}
            has_skipped_head &= has_more
        else:
            plan.passed = behind
            if any(isinstance(one, NO_HEADROOM) for one in refusals):
                # Behind what was just held back, other work may have room. Remote workers watch the events.
                lanes = {claimable_topic(one.scope.partition(SEPARATOR)[0], one.lane_id) for one in page}
                engine.notifier.publish({EVENTS, *lanes})
    except errors.FlowFabricError as error:
        faults.insert(0, error)
    finally:
        if offered > len(claims):
            plan.snapshot = None  # it lacks what was passed over, and may be outdated in more than that
        if offered > len(claims) + gone:
            plan.backlog.forget()  # it lacks something that may still be claimable
        while plan.left_to_others:
            engine.notifier.publish_later(claimable_topic(*plan.left_to_others.pop()), RESERVED_MS)
    if faults and not claims:
        raise faults[0]
    if faults:
        engine.fault_log.warn(log, f"the search for work met a fault, with {len(claims)} claimed", faults[0])
    return ClaimBatchResult(claims=tuple(claims))


def _plan_of(engine: Context, args: ClaimBatchArgs, envelope: Envelope) -> Plan:
    """The worker's plan. After its poll, or a wake-up that named no work, the queues are read again."""
    offers = frozenset(args.worker_capabilities), frozenset(args.kinds), tuple(args.versions.items())
    listener = engine.notifier.workers.get(args.worker_instance_id)
    plan = engine.planner.plan(envelope.namespace, tuple(args.lanes), *offers, listens=listener is not None)
    if listener is not None and not listener.is_informed:
        listener.is_informed = True
        plan.backlog.forget()
    return plan


async def _claim_page(
    engine: Context,
    page: list[Candidate],
    args: ClaimBatchArgs,
    envelope: Envelope,
    claims: list[ClaimedWork],
) -> list[Exception]:
    """Add to ``claims`` until the limit is reached or all of the page was tried. Returns the refusals."""
    refusals: list[Exception] = []
    in_flight = engine.planner.in_flight
    while page and (wanted := args.limit - len(claims)):
        page = [one for one in page if one.execution_id not in in_flight]
        commands, page = _claims_of(page[:wanted], args), page[wanted:]
        ids = {command.execution_id for command in commands}
        in_flight |= ids
        journals = read_ahead(engine, ids) if args.with_journals else {}
        try:
            answers = await claim_admitted(engine, commands, envelope)
            won = [answer.work for answer in answers if isinstance(answer, CandidateClaimed)]
            claims += [await with_journal(claim, journals) for claim in won] if journals else won
        finally:
            in_flight -= ids
            for reading in journals.values():
                reading.cancel()
        others = [answer for answer in answers if not isinstance(answer, CandidateClaimed)]
        for answer in others:
            if isinstance(answer, CandidateEnded):
                log.error("%s is given up: its workers fell silent again and again", answer.execution_id)
            elif isinstance(answer, (*PASSED_OVER, errors.StoreCorrupt)):
                refusals.append(answer)
            elif isinstance(answer, Exception):
                raise answer
        if page and any(isinstance(answer, NO_HEADROOM) for answer in others):
            # Where there is none for one there is none for many, and one commit can block them all.
            holding = [
                BlockForHeadroomArgs(execution_id=one.execution_id, policies=args.policies) for one in page
            ]
            blocked = await block_for_headroom(engine, holding, envelope)
            page = [one for one in page if one.execution_id not in blocked]
    return refusals


def _claims_of(candidates: list[Candidate], args: ClaimBatchArgs) -> list[ClaimCandidateArgs]:
    """Each names only its own kind where the queue tells it: checking all of an app's would cost the most."""
    narrowed = {}
    for scope in {one.scope for one in candidates}:
        if (kind := kind_in(scope)) in args.kinds:
            narrowed[scope] = replace(
                args,
                kinds=frozenset({kind}),
                versions={kind: args.versions[kind]} if kind in args.versions else {},
                policies={kind: args.policies[kind]} if kind in args.policies else {},
            )
    return [
        ClaimCandidateArgs(
            execution_id=one.execution_id,
            lane_id=one.lane_id,
            worker_id=args.worker_id,
            worker_instance_id=args.worker_instance_id,
            worker_capabilities=args.worker_capabilities,
            lease_id=new_lease_id(),
            attempt_id=new_attempt_id(),
            lease_ttl_ms=args.lease_ttl_ms,
            kinds=(own := narrowed.get(one.scope, args)).kinds,
            versions=own.versions,
            policies=own.policies,
            reports_stops=args.reports_stops,
        )
        for one in candidates
    ]


def _positions(page: list[Candidate]) -> dict[str, Row]:
    return {one.scope: (one.order, one.execution_id) for one in page}


@operation(ClaimForWorkerArgs)
async def claim_for_worker(
    engine: Context, args: ClaimForWorkerArgs, envelope: Envelope
) -> ClaimForWorkerOutcome:
    """Reserve the most urgent execution of a lane that this worker can run."""
    plan = engine.planner.plan(envelope.namespace, (args.lane_id,), frozenset(args.worker_capabilities))
    behind, plan.passed = plan.passed, {}
    for _ in range(PAGES_MAX):
        page, has_more = await engine.planner.look(plan, PAGE_ROWS, behind)
        for candidate in page:
            command = IssueClaimGrantArgs(
                execution_id=candidate.execution_id,
                lane_id=args.lane_id,
                worker_id=args.worker_id,
                worker_instance_id=args.worker_instance_id,
                worker_capabilities=args.worker_capabilities,
                grant_ttl_ms=args.grant_ttl_ms,
            )
            try:
                await engine.execute(command, namespace=envelope.namespace)
            except PASSED_OVER:
                continue
            return WorkGranted(grant=await _grant_of(engine, candidate.execution_id))
        if not has_more:
            return NoWork()
        behind |= _positions(page)
    plan.passed = behind
    return NoWork()


async def _grant_of(engine: Context, execution_id: ExecutionId) -> ClaimGrant:
    loaded = await engine.store.load([key_for(Execution, execution_id)])
    execution = loaded.rows[0][2]
    assert isinstance(execution, Execution)
    return ClaimGrant(
        execution_id=execution_id,
        partition_key=Partition(index=partition_of(execution_id)).key,
        grant_key=f"{execution.key}/grant",
        expires_at_ms=loaded.now if execution.grant is None else execution.grant.expires_at,
    )


@operation(IssueGrantAndClaimArgs)
async def mint_claim_ids(
    engine: Context, args: IssueGrantAndClaimArgs, envelope: Envelope
) -> IssueGrantAndClaimResult:
    """Claim with the ids that the caller gave, and fresh ones for those it did not.

    A repeated request gets the first answer, with the ids that were minted then.
    """
    minted = replace(
        args, lease_id=args.lease_id or new_lease_id(), attempt_id=args.attempt_id or new_attempt_id()
    )
    return await decide_admitted(engine, minted, envelope)
