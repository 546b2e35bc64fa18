"""Tests for the edition of the rules by which a run's handler runs."""

from __future__ import annotations

import pytest

from flowfabric.contracts.executions import ReplayExecutionArgs
from flowfabric.contracts.forks import ForkExecutionArgs
from flowfabric.contracts.journal import EDITION, RecordStepArgs
from flowfabric.contracts.leases import ClaimedWork, ReadNextClaimArgs
from tests.kit.conformance.base import StoreSuite
from tests.kit.harness import Bed


async def _next_claim(bed: Bed, execution_id: str) -> ClaimedWork:
    return await bed.execute(ReadNextClaimArgs(execution_id=execution_id))


class EditionConformance(StoreSuite):
    """Conformance tests for editions."""

    @pytest.mark.parametrize("editions", [(EDITION, EDITION), (1, EDITION), (EDITION, 1)])
    async def test_a_run_has_the_earliest_edition_of_its_workers(self, bed: Bed, editions) -> None:
        run = await bed.create()
        assert not (await _next_claim(bed, run)).has_earlier_rules
        for edition in editions:
            await bed.delay(await bed.claim(run, edition=edition), 0)
        assert (await _next_claim(bed, run)).edition == min(editions)
        assert (await bed.claim(run, edition=EDITION)).edition == min(editions)

    @pytest.mark.parametrize("edition", [1, EDITION])
    async def test_the_edition_stays_with_the_journal(self, bed: Bed, edition: int) -> None:
        claim = await bed.claim(run := await bed.create(), edition=edition)
        fenced = {"execution_id": run, "fence": claim.fence, "attempt_index": claim.attempt_index}
        for name in ("charge", "ship"):
            await bed.execute(RecordStepArgs(name=name, ordinal=0, value=b"1", **fenced))
        fork = await bed.execute(ForkExecutionArgs(execution_id=run, step="ship"))
        assert (await _next_claim(bed, fork.execution_id)).edition == edition
        for keep_journal in (True, False):
            await bed.complete(claim)
            await bed.execute(ReplayExecutionArgs(execution_id=run, keep_journal=keep_journal))
            claim = await bed.claim(run, edition=EDITION)
            assert claim.edition == (edition if keep_journal else EDITION)
