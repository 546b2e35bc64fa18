"""A scan finds everything, wherever its pages end."""

from flowfabric.audit import audit
from flowfabric.stores import scan
from flowfabric.testing import EngineHarness


async def test_the_size_of_pages_changes_neither_a_dump_nor_an_audit(store, monkeypatch):
    await store.close()
    async with EngineHarness(store) as harness:
        for lane in "aaaabc":
            await harness.create(lane_id=lane)
        await harness.complete(await harness.start())
        held, report = await harness.dump(), await audit(harness.engine)
        assert report.checked["execution"] == report.checked["payload"] == 7
        for size in (1, 3):
            monkeypatch.setattr(scan, "PAGE", size)
            assert await harness.dump() == held
            assert await audit(harness.engine) == report
