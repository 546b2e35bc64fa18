"""Where submissions are placed."""

from itertools import groupby

import pytest

from flowfabric import FlowFabric
from flowfabric.contracts.ids import partition_of
from flowfabric.engine import ids


@pytest.mark.parametrize(("sticky_s", "fewest", "most"), [(3_600, 10, 22), (0, 500, 640)])
async def test_submissions_share_a_partition_in_short_runs(monkeypatch, sticky_s, fewest, most):
    monkeypatch.setattr(ids, "STICKY_S", sticky_s)
    async with FlowFabric("memory://") as ff:
        ff.handler(name="job")(lambda number: number)
        runs = [await ff.submit("job", number) for number in range(20 * ids.STICKY_IDS)]
    assert fewest <= len(list(groupby(partition_of(run.execution_id) for run in runs))) <= most
