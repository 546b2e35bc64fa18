import asyncio

from bench.systems.marks import mark
from flowfabric import FlowFabric


async def job(is_small: bool, seconds: float) -> None:
    mark("small" if is_small else "start")
    if seconds:
        await asyncio.sleep(seconds)


class System:
    """Defaults."""

    def __init__(self, url: str) -> None:
        self.ff = FlowFabric(url)
        self.job = self.ff.handler(job)

    async def prepare(self) -> None:
        await self.ff.start()

    async def work(self, slots: int) -> None:
        await self.ff.worker(concurrency=slots).run()

    async def submit_lots(self, tenants: list[str | None], size: int, seconds: float) -> None:
        """Submit a lot of jobs for each entry of ``tenants``."""
        for tenant in tenants:
            await self.ff.submit_many(self.job, [self.job.bind(False, seconds)] * size, tenant=tenant)

    async def submit_small(self, tenant: str, seconds: float) -> None:
        await self.ff.submit(self.job.bind(True, seconds), tenant=tenant)
        mark("submitted")
