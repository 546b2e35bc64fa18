import asyncio
import random

from bench.systems.marks import mark
from flowfabric import FlowFabric, Task


async def call(task: Task, tokens: int, seconds: float) -> None:
    """Make a call that reaches the provider at any time within its length."""
    async with task.reserve("provider", requests=1, tokens=tokens):
        await asyncio.sleep(on_the_way := random.uniform(0, seconds))
        mark("call", tokens)
        await asyncio.sleep(seconds - on_the_way)


async def summarise(task: Task, number: int, tokens: int, seconds: float) -> None:
    mark("start", number)
    await task.step("call", call, task, tokens, seconds)


class System:
    """Defaults."""

    def __init__(self, url: str) -> None:
        self.ff = FlowFabric(url)
        self.summarise = self.ff.handler(summarise)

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
