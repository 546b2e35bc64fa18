import asyncio

from taskiq.receiver import Receiver
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from bench.systems import HANDLERS, handle


async def job(text: str) -> str:
    return handle(text)


class System:
    """20 tasks, streams with acknowledgements; keeps the result."""

    def __init__(self, url):
        url = "unix://" + url.partition("socket=")[2].partition("&")[0]
        self.broker = RedisStreamBroker(url).with_result_backend(RedisAsyncResultBackend(url))
        self.job = self.broker.register_task(job, "job")

    async def prepare(self):
        await self.broker.startup()

    async def submit(self, payloads):
        for payload in payloads:
            await self.job.kiq(payload)

    async def work(self):
        await Receiver(self.broker, max_async_tasks=HANDLERS, run_startup=False).listen(asyncio.Event())
