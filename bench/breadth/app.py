"""The handlers of ``bench.breadth`` and ``bench.loops``. Each long one takes its size, and returns it."""

import asyncio
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

from flowfabric import FlowFabric, SyncTask, Task, step

HANDLERS = []


def handler(function):
    HANDLERS.append(function)
    return function


@dataclass
class Row:
    id: int
    name: str
    tags: list[str]


@step
async def double(number: int) -> int:
    return 2 * number


@step
def sync_double(number: int) -> int:
    return 2 * number


@step(undo=lambda *_: None)
async def book(number: int) -> int:
    return number


@step
async def count(rows: list) -> int:
    return len(rows)


@handler
async def job(number: int) -> int:
    return number


@handler
def sync_job(number: int) -> int:
    return number


@handler
async def order(task: Task, details: dict) -> int:
    """Take three steps, and then complete, fail, or wait in a block that has a clean-up step."""
    for number in range(3):
        await double(number)
    if details["then"] == "fail":
        raise ConnectionError(f"HTTP 50{details['id'] % 3} for order {details['id']}")
    if details["then"] == "wait":
        try:
            await task.wait_for_signal("go")
        finally:
            await double(-1)
    return details["id"]


@handler
async def paid_call(task: Task, number: int) -> int:
    async def call() -> int:
        async with task.reserve("provider", requests=1):
            return number

    return await task.step("call", call)


@handler
async def approval(task: Task, number: int) -> None:
    await task.wait_for_approval(question=f"Ship {number}?")


# One long run


@handler
async def steps(task: Task, size: int) -> int:
    return len([await double(number) for number in range(size)])


@handler
def sync_steps(task: SyncTask, size: int) -> int:
    return len([sync_double(number) for number in range(size)])


@handler
async def steps_then_wait(task: Task, size: int) -> int:
    await steps(task, size)
    await task.wait_for_signal("go")
    return size


@handler
async def mapped_steps(task: Task, size: int) -> int:
    return len(await task.map(double, range(size), concurrency=20))


@handler
def sync_mapped_steps(task: SyncTask, size: int) -> int:
    return len(task.map(sync_double, range(size), concurrency=20))


@handler
async def mapped_children(task: Task, size: int) -> int:
    return len(await task.map("job", range(size)))


@handler
def sync_mapped_children(task: SyncTask, size: int) -> int:
    return len(task.map("job", range(size)))


@handler
async def gathered_children(task: Task, size: int) -> int:
    return len(await task.gather(*(task.call("job", number) for number in range(size))))


@handler
async def children(task: Task, size: int) -> int:
    return len([await task.call("job", number) for number in range(size)])


@handler
def sync_children(task: SyncTask, size: int) -> int:
    return len([task.call("job", number) for number in range(size)])


@handler
async def sleeps(task: Task, size: int) -> int:
    return len([await task.sleep(0.002) for _ in range(size)])


@handler
def sync_sleeps(task: SyncTask, size: int) -> int:
    return len([task.sleep(0.002) for _ in range(size)])


@handler
async def signals(task: Task, size: int) -> int:
    return len([await task.reply(await task.wait_for_signal("item"), None) for _ in range(size)])


@handler
def sync_signals(task: SyncTask, size: int) -> int:
    return len([task.reply(task.wait_for_signal("item"), None) for _ in range(size)])


@handler
async def progress(task: Task, size: int) -> int:
    async def read() -> int:
        return len([await task.progress(100 * row // size, f"row {row}") for row in range(size)])

    return await task.step("read", read)


@handler
def sync_progress(task: SyncTask, size: int) -> int:
    return task.step(
        "read", lambda: len([task.progress(100 * row // size, f"row {row}") for row in range(size)])
    )


@handler
async def frames(task: Task, size: int) -> int:
    async def write() -> int:
        return len([await task.emit("word", f"word {number}") for number in range(size)])

    return await task.step("write", write)


@handler
async def typed_rows(task: Task, size: int) -> int:
    async def fetch() -> list[Row]:
        return [Row(number, f"customer {number}", ["a", "b"]) for number in range(size)]

    return await count(await task.step("fetch", fetch))


@handler
async def untyped_rows(task: Task, size: int) -> int:
    async def fetch():
        return [
            {"price": Decimal(number), "day": date(2027, 1, 1), "by_id": {1: 2}} for number in range(size)
        ]

    return await count(await task.step("fetch", fetch))


@handler
async def undone_losers(task: Task, size: int) -> int:
    @step(undo=lambda *_: None)
    async def slow(number: int) -> int:
        await asyncio.sleep(0.005)
        return number

    return len([await task.race(slow(number), double(number)) for number in range(size)])


@handler
async def background_steps(task: Task, size: int) -> int:
    task.kept = [asyncio.create_task(double(number)) for number in range(size)]
    await asyncio.sleep(0)
    return size


@handler
async def rollback(task: Task, size: int) -> None:
    for number in range(size):
        await book(number)
    raise ValueError("refused")


def make_app(url: str | None = None) -> FlowFabric:
    """Return an app with all these handlers."""
    app = FlowFabric(url)
    for function in HANDLERS:
        app.handler(function)
    return app


ff = make_app()
"""The app that ``check`` and ``debug`` import."""
