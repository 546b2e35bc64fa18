"""Tests for finding held-back executions, and for waiving strictness."""

from __future__ import annotations

from typing import Any, Final

from flowfabric import errors
from flowfabric.contracts.blocking import PauseExecutionArgs
from flowfabric.contracts.bulk import BulkAct, BulkState, PreviewBulkArgs, StartBulkArgs
from flowfabric.contracts.counts import CountExecutionsArgs, CountStatesArgs
from flowfabric.contracts.executions import (
    INPUT_MISFIT,
    CancelExecutionArgs,
    HoldBackExecutionArgs,
    ReplayExecutionArgs,
)
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.forks import ForkExecutionArgs
from flowfabric.contracts.journal import CompensationState, RecordStepArgs
from flowfabric.contracts.leases import ClaimedWork, ReadNextClaimArgs
from flowfabric.contracts.policy import ExecutionPolicy, RetryPolicy
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.waivers import WaiveExecutionArgs
from flowfabric.core.rules.executions.delay import HOLD_BACK_MS
from flowfabric.core.state import Situation
from tests.kit.conformance.base import StoreSuite
from tests.kit.harness import KIND, LANE, NAMESPACE, Bed

CAUSE: Final = "the code no longer calls 'charge'"
EFFECT: Final = "'take payment' runs, although 'charge' may have done the same work"


def holding_back(claim: ClaimedWork, if_waived: str = EFFECT, reason: str = CAUSE) -> HoldBackExecutionArgs:
    """Build the command with which a worker holds back the execution that it has claimed."""
    return HoldBackExecutionArgs(
        execution_id=claim.execution_id,
        fence=claim.fence,
        attempt_index=claim.attempt_index,
        reason=reason,
        if_waived=if_waived,
    )


async def _held(bed: Bed, if_waived: str = EFFECT, **fields: Any) -> str:
    return (await bed.execute(holding_back(await bed.start(**fields), if_waived))).execution_id


async def _record(bed: Bed, claim: ClaimedWork, **fields: Any) -> None:
    fields |= {"execution_id": claim.execution_id, "fence": claim.fence, "attempt_index": claim.attempt_index}
    await bed.execute(RecordStepArgs(name="charge", ordinal=0, value=b"1", **fields))


async def _listed(bed: Bed, **conditions: Any) -> list[str]:
    """List the held-back executions in pages of one, and check that both counts agree."""
    criteria, ids, cursor = ExecutionFilter(held_back=True, **conditions), [], None
    while True:
        page = await bed.execute(ListExecutionSummariesArgs(filter=criteria, limit=1, cursor=cursor))
        ids += [str(row.execution_id) for row in page.executions]
        if (cursor := page.next_cursor) is None:
            break
    assert (await bed.execute(CountExecutionsArgs(filter=criteria))).count == len(ids)
    counts = await bed.execute(CountStatesArgs(filter=ExecutionFilter(**conditions), by_lane=False))
    assert counts.held_back.count == len(ids)
    return ids


class HeldBackConformance(StoreSuite):
    """Conformance tests for held-back runs."""

    async def test_a_held_back_execution_is_listed_until_it_is_claimed(self, bed: Bed) -> None:
        held = await _held(bed)
        await bed.create()
        assert await _listed(bed) == [held]
        await bed.advance(HOLD_BACK_MS)
        assert await bed.situation(held) is Situation.ELIGIBLE
        page = await bed.execute(ListExecutionSummariesArgs(filter=ExecutionFilter(held_back=True)))
        assert [(row.public_state, row.blocking_detail) for row in page.executions] == [
            (PublicState.WAITING, CAUSE)
        ]
        await bed.delay(await bed.claim(held), 0)
        assert await _listed(bed) == []

    async def test_other_conditions_narrow_the_held_back_executions(self, bed: Bed) -> None:
        old = await _held(bed, tags={"shop.id": "7"})
        await bed.advance(10)
        new = await _held(bed, execution_kind="other")
        assert await _listed(bed, lane=LANE, state=PublicState.WAITING) == [new, old]
        assert await _listed(bed, kind=KIND) == await _listed(bed, tags={"shop.id": "7"}) == [old]
        assert await _listed(bed, since=(await bed.execution(new)).created_at) == [new]
        assert await _listed(bed, lane="other") == await _listed(bed, state=PublicState.FAILED) == []
        counting = CountExecutionsArgs(filter=ExecutionFilter(held_back=True))
        assert (await bed.execute(counting, namespace="other")).count == 0

    async def test_an_end_a_rollback_or_a_corrected_input_ends_a_hold_back(self, bed: Bed) -> None:
        ended, undone, unfit = await _held(bed), await bed.start(), await bed.start()
        await _record(bed, undone, compensation=CompensationState.REGISTERED)
        await bed.execute(holding_back(undone))
        await bed.execute(holding_back(unfit, "", INPUT_MISFIT))
        for execution_id in (ended, undone.execution_id):
            await bed.execute(CancelExecutionArgs(execution_id=execution_id, reason="given up"))
        assert await _listed(bed) == [unfit.execution_id]
        await bed.execute(
            ReplayExecutionArgs(execution_id=unfit.execution_id, input_payload=b"2", keep_journal=True)
        )
        assert await _listed(bed) == []

    async def test_a_waived_execution_continues_at_once(self, bed: Bed) -> None:
        held = await _held(bed)
        assert (await bed.unchanging(WaiveExecutionArgs(execution_id=held, dry_run=True))).if_waived == EFFECT
        assert not (await bed.execute(ReadNextClaimArgs(execution_id=held))).is_strictness_waived
        waiver = WaiveExecutionArgs(execution_id=held)
        outcome = await bed.execute(waiver, request_id="once")
        assert await _listed(bed) == []
        assert (await bed.execute(ReadNextClaimArgs(execution_id=held))).is_strictness_waived
        assert (await bed.claim(held)).is_strictness_waived
        assert await bed.unchanging(waiver, request_id="once") == outcome
        assert "waived already" in (await bed.refused(waiver)).message

    async def test_a_waiver_keeps_a_pause_and_a_place_in_the_queue(self, bed: Bed) -> None:
        queued = await _held(bed)
        await bed.advance(2 * HOLD_BACK_MS)
        paused, since = await _held(bed), (await bed.execution(queued)).last_transition_at
        await bed.execute(PauseExecutionArgs(execution_id=paused))
        for execution_id in (queued, paused):
            await bed.execute(WaiveExecutionArgs(execution_id=execution_id))
        assert (await bed.execution(queued)).last_transition_at == since
        assert await bed.situation(paused) is Situation.BLOCKED

    async def test_only_the_latest_hold_back_decides_about_a_waiver(self, bed: Bed) -> None:
        waiver = WaiveExecutionArgs(execution_id=await _held(bed))
        await bed.advance(HOLD_BACK_MS)
        claim = await bed.claim(waiver.execution_id)
        assert "trying the run now" in (await bed.refused(waiver)).message
        await bed.execute(holding_back(claim, if_waived=""))
        refusal = await bed.refused(waiver)
        assert isinstance(refusal, errors.ExecutionNotEligible)
        assert "with strict=False too" in refusal.message

    async def test_a_waiver_lasts_as_long_as_the_journal(self, bed: Bed) -> None:
        held = await _held(bed, policy=ExecutionPolicy(retry_policy=RetryPolicy(max_retries=1)))
        await bed.execute(WaiveExecutionArgs(execution_id=held))
        claim = await bed.claim(held)
        await _record(bed, claim)
        await bed.fail(claim)
        await bed.advance(10_000)
        claim = await bed.claim(held)
        assert (claim.retry_count, claim.is_strictness_waived) == (1, True)
        fork = await bed.execute(ForkExecutionArgs(execution_id=held, step="charge"))
        assert not (await bed.execute(ReadNextClaimArgs(execution_id=fork.execution_id))).is_strictness_waived
        for keep_journal in (True, False):
            await bed.complete(claim)
            await bed.execute(ReplayExecutionArgs(execution_id=held, keep_journal=keep_journal))
            claim = await bed.claim(held)
            assert claim.is_strictness_waived is keep_journal

    async def test_a_held_back_rollback_can_be_waived(self, bed: Bed) -> None:
        claim = await bed.start()
        await _record(bed, claim, compensation=CompensationState.REGISTERED)
        await bed.fail(claim)
        await bed.execute(holding_back(await bed.claim(claim.execution_id)))
        await bed.execute(WaiveExecutionArgs(execution_id=claim.execution_id))
        claim = await bed.claim(claim.execution_id)
        assert claim.rollback is not None
        assert claim.is_strictness_waived

    async def test_a_bulk_waiver_names_its_effects_and_skips_other_executions(self, bed: Bed) -> None:
        *_, unfit = [await _held(bed, effect) for effect in (EFFECT, "'mail' runs", EFFECT, "")]
        await bed.create()
        criteria = ExecutionFilter(kind=KIND)
        preview = await bed.unchanging(PreviewBulkArgs(act=BulkAct.WAIVE, filter=criteria))
        assert [(one.if_waived, one.count) for one in preview.effects] == [(EFFECT, 2), ("'mail' runs", 1)]
        bulk = await bed.execute(
            StartBulkArgs(bulk_id=bed.new_id(), namespace=NAMESPACE, act=BulkAct.WAIVE, filter=criteria)
        )
        assert (bulk.state, bulk.done, bulk.refused) == (BulkState.DONE, preview.count, 0)
        assert await _listed(bed) == [unfit]
