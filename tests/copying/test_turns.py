"""A copy has the exact index of tenants' turns, even if an earlier release has used its source."""

import pytest

from flowfabric.stores.urls import store_for
from tests.copying.stores import copy, url_of
from tests.kit.conformance.tenants import as_earlier_release, queue
from tests.kit.harness import Bed


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "cluster"])
async def test_stale_and_missing_turns_are_not_copied(kind, tmp_path):
    source, target = url_of("sqlite", tmp_path, "source"), url_of(kind, tmp_path, "target")
    async with Bed(store_for(source)) as bed:
        started, _ = await queue(bed, "a", 2)
        with as_earlier_release():
            await bed.claim(started)
            await queue(bed, "b", 3)
    await copy(source, target)
    async with Bed(store_for(target)) as bed:
        assert len(await bed.turn_rows()) == 4
        await bed.check_turns()
