import asyncio

from bench.systems import HANDLERS, handle
from flowfabric import FlowFabric, Task


async def job(task: Task, text: str) -> str:
    return handle(text)


async def waiting(task: Task) -> str:
    return handle((await task.wait_for_signal("go")).payload)


class System:
    """20 slots; keeps input, result and history."""

    def __init__(self, url):
        self.ff = FlowFabric(url)
        self.job, self.waiting = self.ff.handler(job), self.ff.handler(waiting)

    async def prepare(self):
        await self.ff.start()

    async def submit(self, payloads):
        await self.ff.submit_many(self.job, payloads)

    async def work(self):
        await self.ff.worker(concurrency=HANDLERS).run()

    async def suspend(self):
        self.run = await self.ff.submit(self.waiting)
        while await self.run.state() != "suspended":
            await asyncio.sleep(0.005)

    async def signal(self, payload):
        await self.run.signal("go", payload)
