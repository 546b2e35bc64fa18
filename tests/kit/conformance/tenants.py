"""Tests for tenants' turns in lanes and quotas, also beside a release that does not maintain their index."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import pytest

from flowfabric.contracts.deletions import DeleteExecutionArgs
from flowfabric.contracts.executions import CancelExecutionArgs, ChangePriorityArgs
from flowfabric.contracts.limits import RETENTION_MS
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.indexes import TURNS, index_rows
from flowfabric.core.records import Execution
from flowfabric.engine import commits
from tests.kit.conformance.base import StoreSuite
from tests.kit.conformance.budgets import claim_work
from tests.kit.conformance.quotas import POLICY_NAME, new_quota

if TYPE_CHECKING:
    from collections.abc import Iterator

    from flowfabric.contracts.ids import ExecutionId
    from tests.kit.harness import Bed

LIMITED = ExecutionPolicy(quota_policy_id=POLICY_NAME)


async def queue(bed: Bed, tenant: str | None, count: int = 1, **fields: Any) -> list[ExecutionId]:
    """Create a tenant's executions in several partitions, queued before all later ones."""
    tags = {TENANT_TAG: tenant} if tenant else {}
    ids = sorted(bed.new_execution_id(number % 8) for number in range(count))
    commands = [bed.creation(execution_id=one, tags=tags, **fields) for one in ids]
    assert not any(isinstance(result, Exception) for result in await bed.execute_many(commands))
    bed.clock.advance(1)
    return ids


async def starts(bed: Bed, count: int, at_once: int = 1, **fields: Any) -> list[ExecutionId]:
    """Claim and complete ``count`` executions, and return them in the order of their starts."""
    started: list[ExecutionId] = []
    while len(started) < count:
        claims = await claim_work(bed, at_once, **fields)
        assert claims, f"only {len(started)} of {count} executions could be claimed"
        for claim in claims:
            started.append(claim.execution_id)
            await bed.complete(claim)
    return started


@contextmanager
def as_earlier_release() -> Iterator[None]:
    """Commit without touching ``turns``, as 0.2.0 does."""
    with patch.object(commits, "index_rows", lambda one: {row for row in index_rows(one) if row[0] != TURNS}):
        yield


class TenantConformance(StoreSuite):
    """Conformance tests for tenants' turns."""

    @pytest.mark.parametrize("at_once", [1, 3, 12])
    async def test_every_second_start_in_a_lane_is_a_tenants_turn(self, bed: Bed, at_once: int) -> None:
        large, first, second = (
            await queue(bed, "large", 20),
            await queue(bed, "a", 3),
            await queue(bed, "b", 3),
        )
        started = await starts(bed, 12, at_once)
        assert set(started[::2]) <= set(large)
        for own in (large, first, second):
            assert [one for one in started if one in own] == own[: len(set(own) & set(started))]
        assert {*first[:2], *second[:2]} <= set(started[1::2])
        await bed.check_turns()

    @pytest.mark.parametrize("key", ["", "shared"])
    async def test_every_second_slot_of_a_quota_is_a_tenants_turn(self, bed: Bed, key: str) -> None:
        await new_quota(bed, cap=1)
        fields = {"policy": LIMITED, "quota_key": key}
        plain = await queue(bed, None, 8, **fields)
        [running] = await claim_work(bed, 1)
        first, second = await queue(bed, "a", 2, **fields), await queue(bed, "b", 2, **fields)
        assert await claim_work(bed, 20) == ()
        await bed.complete(running)
        started = await starts(bed, 8)
        assert started[::2] == plain[1:5]
        assert [{*started[1:4:2]}, {*started[5::2]}] == [*map(set, zip(first, second, strict=True))]
        await bed.check_turns()

    async def test_rows_that_an_earlier_release_has_left_behind_hide_no_turn(self, bed: Bed) -> None:
        ended = await queue(bed, "small", 8)
        with as_earlier_release():
            await bed.execute_many(
                [CancelExecutionArgs(execution_id=one, reason="unwanted") for one in ended]
            )
            await bed.execute(DeleteExecutionArgs(execution_id=ended[0]))
        assert len(await bed.turn_rows()) == len(ended)
        await bed.check()
        await queue(bed, None, 6)
        [small] = await queue(bed, "small")
        assert (await starts(bed, 2))[1] == small
        await bed.check_turns()

    async def test_a_quota_removes_the_rows_that_an_earlier_release_has_left_behind(self, bed: Bed) -> None:
        await new_quota(bed, cap=1)
        await queue(bed, None, 8, policy=LIMITED)
        [running] = await claim_work(bed, 1)
        *ended, small = await queue(bed, "small", 5, policy=LIMITED)
        assert await claim_work(bed, 20) == ()
        with as_earlier_release():
            await bed.execute_many(
                [CancelExecutionArgs(execution_id=one, reason="unwanted") for one in ended]
            )
        await bed.complete(running)
        assert small in await starts(bed, 4)
        await bed.check_turns()

    async def test_an_execution_that_an_earlier_release_has_queued_without_a_row_starts(
        self, bed: Bed
    ) -> None:
        with as_earlier_release():
            queued = await queue(bed, "tenant", 3)
        assert not await bed.turn_rows()
        await bed.check()
        assert await starts(bed, 3) == queued

    async def test_a_row_that_an_earlier_release_has_left_behind_can_be_written_again(self, bed: Bed) -> None:
        [execution_id] = await queue(bed, "tenant")
        with as_earlier_release():
            await bed.execute(ChangePriorityArgs(execution_id=execution_id, new_priority=5))
        await bed.execute(ChangePriorityArgs(execution_id=execution_id, new_priority=0))
        await bed.check_turns()

    async def test_retention_deletes_executions_whose_rows_were_left_behind(self, bed: Bed) -> None:
        own, earlier = await queue(bed, "a"), await queue(bed, "b")
        assert await starts(bed, 1) == own
        with as_earlier_release():
            await bed.execute(CancelExecutionArgs(execution_id=earlier[0], reason="unwanted"))
        await bed.advance(RETENTION_MS + 1)
        assert [await bed.find(Execution, one) for one in own + earlier] == [None, None]
