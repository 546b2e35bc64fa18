import asyncio
import logging
import random
import time

from bench.systems.marks import mark
from flowfabric import FlowFabric, Task

logging.getLogger("flowfabric.worker").setLevel(logging.ERROR)  # Each cancellation is logged.


async def stream(task: Task) -> None:
    """Pause after the first token, because a refused frame would also reveal a cancellation."""
    try:
        await task.emit("token", "first ")
        mark("streaming")
        await asyncio.Event().wait()
    finally:
        mark("stopped")


async def by_cancel(task: Task) -> None:
    await task.step("stream", stream, task)


async def by_signal(task: Task) -> None:
    await task.race(task.step("stream", stream, task), task.wait_for_signal("stop"))


class System:
    """Defaults."""

    def __init__(self, url: str) -> None:
        self.ff = FlowFabric(url)
        self.handlers = {"cancel": self.ff.handler(by_cancel), "signal": self.ff.handler(by_signal)}

    async def prepare(self) -> None:
        await self.ff.start()

    async def work(self) -> None:
        await self.ff.worker().run()

    async def start(self, way: str) -> None:
        self.run = await self.ff.submit(self.handlers[way])

    async def stop(self, way: str) -> tuple[float, float, str]:
        """Stop the run, and return the times of the call and of the run's end, and its state."""
        ending = asyncio.create_task(self.run.wait())
        await asyncio.sleep(random.uniform(0.05, 0.1))  # not in step with any polling
        begun = time.monotonic()
        await (self.run.cancel() if way == "cancel" else self.run.signal("stop"))
        await ending
        return begun, time.monotonic(), await self.run.state()
