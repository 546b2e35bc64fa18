"""A shop whose price shows the order of its events, in several shapes, for tests of deployments."""

import asyncio
from contextvars import ContextVar

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.testing import simulate

APP = ContextVar("app")


async def nothing(task): ...


async def reserve(task):
    async with task.reserve(tokens=1):
        pass


async def two_notes(task):
    await task.note(stage="quoting")
    await task.note(stage="still quoting")


REPORTS = {
    "note": lambda task: task.note(stage="quoting"),
    "two notes": two_notes,
    "tags": lambda task: task.set_tags({"shop.stage": "quoting"}),
    "usage": lambda task: task.report_usage(tokens=1),
    "progress": lambda task: task.progress(10),
    "emit": lambda task: task.emit("quoting"),
    "now": lambda task: task.now(),
    "compensation": lambda task: task.on_rollback("forget", str),
}
ADDITIONS = REPORTS | {"reservation": reserve, "submission": lambda task: APP.get().submit("audit")}


async def inline(task, group, first, work):
    await first(task)
    return await work()


async def in_task(task, group, first, work):
    return await group.create_task(inline(task, group, first, work))


async def before_task(task, group, first, work):
    await first(task)
    return await group.create_task(work())


async def in_gather(task, group, first, work):
    return (await task.gather(inline(task, group, first, work)))[0]


async def in_sibling(task, group, first, work):
    prepared = asyncio.Event()

    async def prepare():
        await first(task)
        prepared.set()

    group.create_task(prepare())
    await prepared.wait()
    return await work()


SHAPES = [inline, in_task, before_task, in_gather, in_sibling]


def shop(effects, shape, first=nothing, quote="quote"):
    """Return an app whose price is halved by a coupon or a sale that precedes the quote."""
    ff = FlowFabric(strict=True)

    @ff.handler(name="audit")
    async def audit() -> None: ...

    @ff.handler(name="order")
    async def order(task: Task) -> int:
        APP.set(ff)
        discounts = []

        async def listen():
            while True:
                discounts.append(await task.wait_for_signal("coupon"))

        async def sales():
            while True:
                discounts.append(await task.sleep(100))

        async def work():
            await task.step(quote, effects.append, "quote")
            price = 50 if discounts else 100
            await task.step("charge", effects.append, f"charge {price}")
            await task.on_rollback("refund", effects.append, f"refund {price}")
            await task.sleep(150)
            return price

        async with asyncio.TaskGroup() as group:
            listeners = [group.create_task(listen()), group.create_task(sales())]
            price = await shape(task, group, first, work)
            for listener in listeners:
                listener.cancel()
        return price

    return ff


async def price_after(old, *deployments, coupon, simulating=simulate):
    async with simulating(old) as sim:
        run = await old.submit("order")
        await sim.settle()
        if coupon == "before":
            await run.signal("coupon")
            await sim.settle()
        for app in deployments:
            await sim.deploy(app)
            if coupon == "after" and await run.state() != "completed":
                await run.signal("coupon")
            await sim.advance(110)
        if await run.state() != "completed":
            await run.signal("done")
        await sim.advance(200)
        assert await run.state() == "completed"
        return await run.result()


every_shape = pytest.mark.parametrize("shape", SHAPES)
every_coupon = pytest.mark.parametrize("coupon", ["after", "before", "none"])
