import asyncio
import random

from bench.systems.marks import mark
from flowfabric import FlowFabric, Task
lazy from flowfabric.integrations.httpx import http_client


async def call(task: Task, tokens: int, seconds: float) -> None:
    """Make a call that reaches the provider at any time within its length."""
    async with task.reserve("provider", requests=1, tokens=tokens):
        await asyncio.sleep(on_the_way := random.uniform(0, seconds))
        mark("call", tokens)
        await asyncio.sleep(seconds - on_the_way)


async def summarise(task: Task, number: int, tokens: int, seconds: float) -> None:
    mark("start", number)
    await task.step("call", call, task, tokens, seconds)


async def post(task: Task, url: str) -> None:
    async with http_client(task) as http:
        (await http.post(url, json={"messages": []})).raise_for_status()


class System:
    """Defaults."""

    def __init__(self, url: str) -> None:
        self.ff = FlowFabric(url)
        self.summarise = self.ff.handler(summarise)
        self.post = self.ff.handler(budgets=["provider"], retries=3)(post)

    async def prepare(self, limits: dict[str, int], window_s: float) -> None:
        await self.ff.start()
        await self.ff.create_budget("provider", hard=limits, per=window_s)

    async def work(self, slots: int) -> None:
        await self.ff.worker(concurrency=slots).run()

    async def submit(self, count: int, most_tokens: int, seconds: float) -> None:
        sizes = random.Random(0)
        runs = [
            self.summarise.bind(number, sizes.randint(1, most_tokens), seconds) for number in range(count)
        ]
        await self.ff.submit_many(self.summarise, runs, tenant="large")

    async def submit_requests(self, count: int, url: str) -> None:
        await self.ff.submit_many(self.post, [url] * count)

    async def count_failed(self) -> int:
        return await self.ff.runs(state="failed").count()
