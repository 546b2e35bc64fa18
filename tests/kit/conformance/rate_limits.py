"""Budgets with ``per``, holds, and the order in which every budget wakes its executions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from flowfabric.contracts.branches import HeadroomWait, SuspendBranchesArgs
from flowfabric.contracts.budgets import HoldBudgetArgs, ResetBudgetArgs
from flowfabric.contracts.spending import OverLimit, ReserveUsageArgs, SettleUsageArgs, UsageCounted
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.rules.budgets.promises import PROMISE_MS
from tests.kit.conformance.base import StoreSuite
from tests.kit.conformance.budgets import (
    PAUSE,
    attached,
    claim_some,
    claim_work,
    new_budget,
    spend,
    status,
    tokens_used,
)

if TYPE_CHECKING:
    from flowfabric.contracts.leases import ClaimedWork
    from tests.kit.harness import Bed

PER_MS: Final = 6_000


async def reserve(bed: Bed, budget_id: str, claim: ClaimedWork, tokens: int) -> Any:
    return await bed.execute(
        ReserveUsageArgs(
            execution_id=claim.execution_id,
            fence=claim.fence,
            reservation_id="call",
            budget_id=budget_id,
            amounts={"tokens": tokens},
        )
    )


async def settle(bed: Bed, budget_id: str, claim: ClaimedWork, tokens: int) -> None:
    spent = {"tokens": tokens}
    await bed.execute(
        SettleUsageArgs(
            execution_id=claim.execution_id, reservation_id="call", budget_id=budget_id, spent=spent
        )
    )


async def waiting(bed: Bed, budget_id: str, tokens: int, tenant: str = "") -> str:
    """Start an execution, in a partition of its own, whose reservation has to wait. Return its id."""
    execution_id = bed.new_execution_id(partition=await bed.store.now() % 256)
    claim = await bed.start(execution_id=execution_id, tags={TENANT_TAG: tenant} if tenant else {})
    assert isinstance(await reserve(bed, budget_id, claim, tokens), OverLimit)
    await bed.execute(
        SuspendBranchesArgs(
            execution_id=execution_id,
            fence=claim.fence,
            attempt_index=claim.attempt_index,
            suspension_id=bed.new_id(),
            headroom=(HeadroomWait(budget_id=budget_id, dimension="tokens", amount=tokens),),
        )
    )
    await bed.advance(1)
    return execution_id


class RateLimitConformance(StoreSuite):
    """Limits that hold in every window, and waking in turn."""

    async def test_an_amount_expires_a_window_after_it_is_settled(self, bed: Bed) -> None:
        budget_id, claim = await new_budget(bed, hard=10, per_ms=PER_MS), await bed.start()
        await reserve(bed, budget_id, claim, 10)
        await bed.advance(1_000)
        await settle(bed, budget_id, claim, 7)
        await bed.advance(PER_MS - 500)
        assert await tokens_used(bed, budget_id) == 7
        await bed.advance(500)
        assert await tokens_used(bed, budget_id) == 0

    async def test_a_late_settlement_takes_nothing_from_later_calls(self, bed: Bed) -> None:
        budget_id, claim = await new_budget(bed, hard=10, per_ms=PER_MS), await bed.start()
        await reserve(bed, budget_id, claim, 10)
        await bed.advance(120_000)
        await spend(bed, budget_id, 4)
        await settle(bed, budget_id, claim, 1)
        assert await tokens_used(bed, budget_id) == 4

    async def test_a_held_budget_grants_nothing_and_then_wakes_its_waiters(self, bed: Bed) -> None:
        budget_id = await new_budget(bed, hard=10, per_ms=PER_MS, on_hard_limit=PAUSE)
        held = await bed.execute(HoldBudgetArgs(budget_id=budget_id, duration_ms=20_000))
        execution_id = await waiting(bed, budget_id, 1)
        assert (await status(bed, budget_id)).held_until == held.held_until
        await bed.advance(19_000)
        assert await claim_some(bed) == []
        await bed.advance(1_000)
        assert await claim_some(bed) == [execution_id]

    async def test_after_a_hold_waiters_are_woken_and_granted_one_at_a_time(self, bed: Bed) -> None:
        budget_id = await new_budget(bed, hard=3, per_ms=PER_MS, on_hard_limit=PAUSE)
        await bed.execute(HoldBudgetArgs(budget_id=budget_id, duration_ms=1_000))
        first, second, _ = [await waiting(bed, budget_id, 1) for _ in range(3)]
        claims = []
        for pause_ms in (1_000, 2_300):
            await bed.advance(pause_ms)
            claims += await claim_work(bed)
        assert [claim.execution_id for claim in claims] == [first, second]
        answers = [await reserve(bed, budget_id, claim, 1) for claim in claims]
        assert [type(answer) for answer in answers] == [UsageCounted, OverLimit]

    async def test_room_goes_to_tenants_in_turn_and_is_kept_for_them(self, bed: Bed) -> None:
        budget_id = await new_budget(bed, hard=10, per_ms=PER_MS, on_hard_limit=PAUSE)
        await spend(bed, budget_id, 10)
        large = [await waiting(bed, budget_id, 5, "large") for _ in range(3)]
        small, newcomer = await waiting(bed, budget_id, 5, "small"), await bed.start()
        await bed.advance(PER_MS)
        assert isinstance(await reserve(bed, budget_id, newcomer, 1), OverLimit)
        claims = await claim_work(bed)
        assert {claim.execution_id for claim in claims} == {large[0], small}
        assert [await reserve(bed, budget_id, claim, 5) for claim in claims] == [UsageCounted()] * 2

    async def test_a_reset_unblocks_as_many_as_can_spend_and_the_rest_if_they_do_not(self, bed: Bed) -> None:
        budget_id, blocked = await new_budget(bed, hard=2), []
        await spend(bed, budget_id, 2)
        for partition in (9, 3, 7, 1):
            blocked.append(await attached(bed, budget_id, execution_id=bed.new_execution_id(partition)))
            await claim_some(bed)
            await bed.advance(1)
        await bed.execute(ResetBudgetArgs(budget_id=budget_id))
        assert set(await claim_some(bed)) == set(blocked[:2])
        await bed.advance(PROMISE_MS)
        assert set(await claim_some(bed)) == set(blocked[2:])
