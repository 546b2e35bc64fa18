from bench.systems import HANDLERS, handle
from flowfabric import FlowFabric


class System:
    """A def handler without Celery; keeps input, result and history."""

    def __init__(self, url):
        self.ff = FlowFabric(url)

    async def prepare(self, pool, size):
        self.size = size
        self.job = self.ff.handler(process=pool == "prefork")(handle)
        await self.ff.start()

    async def submit(self, payloads):
        await self.ff.submit_many(self.job, payloads)

    async def work(self):
        await self.ff.worker(concurrency=HANDLERS, processes=self.size).run()
