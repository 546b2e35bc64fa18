"""Runs whose timelines tell a story, on a store whose clock runs in real time and can skip ahead."""

import asyncio
import logging
from datetime import timedelta

from flowfabric import Fatal, FlowFabric, Task
from flowfabric.stores.clock import StoreClock, host_clock_ms
from tests.server.shop import reach

log = logging.getLogger(__name__)
log.setLevel(logging.INFO)


class SkippingClock:
    def __init__(self) -> None:
        self.ahead_ms = 0

    def attach(self, *stores) -> None:
        for store in stores:
            store.clock = StoreClock(lambda: host_clock_ms() + self.ahead_ms)

    def skip(self, **length) -> None:
        self.ahead_ms += timedelta(**length) // timedelta(milliseconds=1)


class Stories:
    """The handlers, and a method for each story that returns its run. ``pace_s`` is a unit of effort."""

    def __init__(self, ff: FlowFabric, clock: SkippingClock, pace_s: float = 0.01) -> None:
        self.ff, self.clock, self.pace_s = ff, clock, pace_s
        self.failures_left = 0
        for handler in (
            self.research,
            self.summarise,
            self.place_order,
            self.bill_all,
            self.bill,
            self.book_trip,
        ):
            ff.handler(handler)

    async def work(self, effort: float, result=None):
        await asyncio.sleep(effort * self.pace_s)
        return result

    async def research(self, task: Task, question: str) -> str:
        async def ask_model(effort: int, answer):
            await task.report_usage(tokens=effort * 140)
            return await self.work(effort, answer)

        async def fetch(address: str):
            log.info("fetching %s", address)
            await self.work(6)
            if self.failures_left:
                self.failures_left -= 1
                raise ConnectionError("the site answered 503")
            return await self.work(4, {"title": "Tide tables", "words": 1_840})

        async def search(terms: str):
            log.info("searching for %s", terms)
            return await self.work(len(terms) / 2, {"hits": len(terms)})

        await task.step("plan", ask_model, 14, {"tools": ["search", "search", "fetch page"]})
        await asyncio.gather(
            task.step("search", search, "tides"),
            task.step("search", search, "tides in the North Sea"),
            task.with_options(retries=3, backoff=4 * self.pace_s).step(
                "fetch page", fetch, "example.org/tides"
            ),
        )
        summary = await task.call("summarise", "Tide tables")
        return await task.step("answer", ask_model, 22, summary)

    async def summarise(self, task: Task, title: str) -> str:
        await task.step("split", self.work, 3, ["part 1", "part 2"])
        return await task.step("condense", self.work, 9, "High tide is at 06:12.")

    async def place_order(self, task: Task, order: dict) -> str:
        await task.step("reserve stock", self.work, 4, {"shelf": "B7"})
        await task.step("send invoice", self.work, 7, "sent")
        await task.wait_for_signal("paid", timeout=timedelta(days=14))
        await task.step("book payment", self.work, 5)
        await task.wait_for_approval(question="Ship to a new address?", timeout=timedelta(days=2))
        await task.step("ship", self.work, 9, {"parcel": "JD0146"})
        await task.sleep(timedelta(days=7), name="until the review")
        return "done"

    async def bill_all(self, task: Task, size: dict) -> int:
        for number in range(size["steps"]):
            await task.step("load customer", abs, number)
        bills = await task.map("bill", range(size["children"]), return_exceptions=True)
        return await task.step("send report", self.work, 5, len(bills))

    async def bill(self, task: Task, number: int) -> int:
        if number % 700 == 3:
            raise Fatal(f"customer {number} has no address")
        return await task.step("render", abs, number)

    async def book_trip(self, task: Task, trip: dict) -> None:
        async def charge():
            await self.work(12)
            raise Fatal("the card was declined")

        for name, effort in (("flight", 9), ("hotel", 6)):
            await task.step(f"book {name}", self.work, effort, {"booking": name[0].upper() + "-204"})
            await task.on_rollback(f"cancel {name}", self.work, effort / 2)
        await task.step("charge card", charge)

    async def agent(self):
        self.failures_left = 2
        return await reach(await self.ff.submit("research", "When is high tide?"), "completed")

    async def unpaid_order(self, **waited):
        run = await self.ff.submit("place_order", {"order": 73104}, tags={"customer": "acme"})
        await reach(run, "suspended")
        self.clock.skip(**waited)
        return run

    async def shipped_order(self):
        run = await self.unpaid_order(days=3, hours=2)
        await run.signal("paid", {"cents": 4_250})
        while len(await run.steps()) < 3:
            await asyncio.sleep(0.02)
        await reach(run, "suspended")
        self.clock.skip(minutes=47)
        await run.approve(by="ana")
        await reach(run, "delayed")
        self.clock.skip(days=1)
        return run

    async def parent(self, steps: int, children: int):
        run = await self.ff.submit("bill_all", {"steps": steps, "children": children})
        await run.wait()
        return run

    async def rollback(self):
        return await reach(await self.ff.submit("book_trip", {"to": "Lisbon"}), "failed")
