"""Which inputs a type checker accepts for a handler, and which results it infers. This is never run."""

import asyncio
import functools
import sqlite3
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any, Literal, TypedDict, assert_type

import psycopg

from flowfabric import Depends, Every, FlowFabric, Handler, Member, ReceivedSignal, Run, SyncTask, Task, sync
from flowfabric.testing import Crash, crash_at_each_step

ff = FlowFabric("memory://")
blocking = sync.FlowFabric("memory://")


@dataclass
class Order:
    cents: int


class RushOrder(Order): ...


class Address(TypedDict):
    city: str


def connect() -> sqlite3.Connection:
    return sqlite3.connect(":memory:")


def label(order: Order, prefix: str = "") -> str:
    return f"{prefix}{order.cents}"


async def weigh(order: Order) -> float:
    return order.cents


@ff.handler
async def charge(task: Task, order: Order) -> int:
    return order.cents


@ff.handler(retries=1)
def pack(task: SyncTask, order: Order) -> bytes:
    return b""


@ff.handler
async def price(order: Order) -> float:
    return order.cents


@ff.handler(lane="print")
def receipt(order: Order) -> str:
    return ""


@ff.handler
async def ping() -> bool:
    return True


@ff.handler
def sweep(task: SyncTask) -> int:
    return 0


@ff.handler
async def report(task: Task, days: int = 7) -> str:
    return ""


@ff.handler
async def remind(task: Task, order: Order | None) -> bool:
    return order is None


@ff.handler
async def save(task: Task, order: Order, database: sqlite3.Connection = Depends(connect)) -> int:
    return 0


@ff.handler
async def average(task: Task, values: list[float]) -> float:
    return 0


@ff.handler
async def alert(level: Literal["low", "high"]) -> str:
    return level


@ff.handler
async def ship(task: Task, address: Address) -> str:
    return address["city"]


@ff.handler
async def webhook(task: Task, event: dict[str, Any]) -> int:
    return len(event)


@ff.handler
def echo(value: Any) -> Any:
    return value


@ff.handler
async def refund(task: Task, order: Order, reason: str) -> bool:
    return True


async def submissions(order: Order, either: Order | None, unknown: Any, other: Handler[..., int]) -> None:
    assert_type(await ff.submit(charge, RushOrder(1)), Run[int])
    assert_type(await ff.submit(charge, input=order, delay=5), Run[int])
    assert_type(await ff.submit(charge, {"cents": 1}), Run[int])
    assert_type(await ff.submit(charge, unknown), Run[int])
    assert_type(await ff.submit(pack, order), Run[bytes])
    assert_type(await ff.submit(price, order), Run[float])
    assert_type(await ff.submit(receipt, order), Run[str])
    assert_type(await ff.submit(ping), Run[bool])
    assert_type(await ff.submit(sweep, None), Run[int])
    assert_type(await ff.submit(report), Run[str])
    assert_type(await ff.submit(report, 30), Run[str])
    assert_type(await ff.submit(remind), Run[bool])
    assert_type(await ff.submit(remind, either), Run[bool])
    assert_type(await ff.submit(save, order), Run[int])
    assert_type(await ff.submit(save.bind(order)), Run[int])
    assert_type(await ff.submit(average, [1, 2]), Run[float])
    assert_type(await ff.submit(average, []), Run[float])
    assert_type(await ff.submit(alert, "low"), Run[str])
    assert_type(await ff.submit(ship, {"city": "Oslo"}), Run[str])
    assert_type(await ff.submit(webhook, {"id": 1}), Run[int])
    assert_type(await ff.submit(refund, {"order": order, "reason": "late"}), Run[bool])
    assert_type(await ff.submit(refund, (order, "late")), Run[bool])
    assert_type(await ff.submit(other, order), Run[int])
    await ff.submit(echo, order)
    await ff.submit(echo)
    await ff.submit(charge)  # wrong
    await ff.submit(price)  # wrong
    await ff.submit(charge, 5)  # wrong
    await ff.submit(charge, either)  # wrong
    await ff.submit(charge, [order])  # wrong
    await ff.submit(pack, 5)  # wrong
    await ff.submit(price, 5)  # wrong
    await ff.submit(ping, 5)  # wrong
    await ff.submit(sweep, 5)  # wrong
    await ff.submit(report, "30")  # wrong
    await ff.submit(save, 5)  # wrong
    await ff.submit(average, ["1"])  # wrong
    await ff.submit(alert, "medium")  # wrong
    await ff.submit(webhook, 5)  # wrong
    await ff.submit(refund, order)  # wrong
    await ff.submit(charge.bind(order), order)  # wrong
    await ff.submit(label, order)  # wrong


async def batches(orders: list[RushOrder]) -> None:
    assert_type(await ff.submit_many(charge, orders), list[Run[int]])
    assert_type(await ff.submit_many(charge, [orders[0], charge.bind(orders[1])]), list[Run[int]])
    assert_type(await ff.submit_many(alert, ["low", "high"]), list[Run[str]])
    assert_type(await ff.submit_many(ping, [None] * 3), list[Run[bool]])
    assert_type(await ff.submit_many(refund, [refund.bind(one, "") for one in orders]), list[Run[bool]])
    await ff.submit_many(charge, [5])  # wrong
    await ff.submit_many(price, [5])  # wrong


async def other_submitters(order: Order, awaited: psycopg.AsyncConnection, file: sqlite3.Connection) -> None:
    assert_type(blocking.submit(pack, order), sync.Run[bytes])
    assert_type(blocking.submit(sweep), sync.Run[int])
    assert_type(await ff.within(awaited).submit(price, order), Run[float])
    assert_type(ff.within(file).submit_many(price, [order]), list[Run[float]])
    assert_type(ff.flow("sale").add(report), Member[str])
    assert_type(crash_at_each_step(ff, charge, order), AsyncIterator[Crash])
    assert_type(crash_at_each_step(blocking, sweep), Iterator[Crash])
    await ff.create_schedule("daily", Every(60), report)
    await ff.create_schedule("daily", Every(60), report, 1)
    await ff.create_schedule("daily", Every(60), "report", 1)
    assert_type(blocking.create_schedule("daily", Every(60), pack, order), sync.Schedule)
    blocking.create_schedule("daily", Every(60), "report", 1)
    assert_type(ff.run("id", result_type=Order), Run[Order])
    assert_type(blocking.run("id", result_type=Order), sync.Run[Order])
    blocking.create_schedule("daily", Every(60), pack, 5)  # wrong
    blocking.submit(pack, 5)  # wrong
    blocking.submit_many(pack, [5])  # wrong
    await ff.within(awaited).submit(charge, 5)  # wrong
    await ff.within(awaited).submit_many(charge, [5])  # wrong
    ff.within(file).submit(charge, 5)  # wrong
    ff.within(file).submit_many(charge, [5])  # wrong
    ff.flow("sale").add(charge, 5)  # wrong
    crash_at_each_step(ff, charge, 5)  # wrong
    crash_at_each_step(blocking, pack)  # wrong
    await ff.create_schedule("daily", Every(60), charge)  # wrong


async def direct_calls(order: Order) -> Handler[..., float]:
    assert_type(await price(order), float)
    assert_type(receipt(order), str)
    assert_type(await asyncio.create_task(price(order)), float)
    await receipt(order)  # wrong
    return price


async def in_async_handler(task: Task, order: Order, orders: list[Order]) -> list[int]:
    assert_type(await task.step("label", asyncio.to_thread, label, order), str)
    assert_type(await task.call(report), str)
    assert_type(await task.call(alert, "low"), str)
    assert_type(await task.submit(pack, order, detach=True), Run[bytes])
    assert_type(await task.map(charge, orders, concurrency=2), list[int])
    assert_type(await task.map(receipt, iter(orders)), list[str])
    assert_type(await task.map(alert, ["low"]), list[str])
    assert_type(await task.map(webhook, [{"id": 1}]), list[int])
    assert_type(await task.map(refund, [refund.bind(order, "")]), list[bool])
    assert_type(await task.map(weigh, orders), list[float])
    assert_type(await task.map(label, orders), list[str])
    assert_type(await task.map(functools.partial(label, prefix="#"), orders), list[str])
    assert_type(await task.map(lambda one: one.cents, orders), list[int])
    assert_type(await task.map("charge", orders), list[Any])
    assert_type(await task.map(charge, orders, return_exceptions=True), list[int | BaseException])
    assert_type(await task.map(weigh, orders, return_exceptions=True), list[float | BaseException])
    assert_type(await task.race(task.call(charge, order), task.call(report)), int | str)
    assert_type(await task.race(*(task.call(charge, one) for one in orders)), int)
    assert_type(await task.gather(*(task.call(charge, one) for one in orders)), list[int])
    cents, text, _ = await task.gather(task.call(charge, order), task.call(report), task.sleep(1))
    assert_type(cents, int)
    assert_type(text, str)
    outcome, _other = await task.gather(task.call(report), task.call(ping), return_exceptions=True)
    assert_type(outcome, str | BaseException)
    assert_type(await task.wait_for_signal("paid", payload_type=Order, timeout=5), ReceivedSignal[Order])
    assert_type((await task.wait_for_signal("paid")).payload, Any)
    await task.wait_for_signal("paid", payload_type=Order | None)
    await task.wait_for_signal("paid", payload_type=Literal["yes", "no"])
    assert_type(await task.inputs(Order), dict[str, Order])
    await task.step("label", asyncio.to_thread, label, 5)  # wrong
    await task.call(charge, 5)  # wrong
    await task.call(charge)  # wrong
    await task.submit(charge, 5)  # wrong
    await task.map(charge, [5])  # wrong
    await task.map(label, [5], return_exceptions=True)  # wrong
    both = await task.gather(task.call(charge, order), task.call(sweep))
    both.append(sum(both))
    assert both == [1, 2, 3]
    return both


def in_sync_handler(task: SyncTask, order: Order, orders: list[Order]) -> list[int]:
    assert_type(task.step("label", asyncio.to_thread, label, order, prefix="#"), str)
    assert_type(task.call(report), str)
    assert_type(task.submit(charge, order), sync.Run[int])
    assert_type(task.map(pack, orders), list[bytes])
    assert_type(task.map(weigh, orders), list[float])
    assert_type(task.map(label, orders, return_exceptions=True), list[str | BaseException])
    assert_type(task.race(lambda: task.call(charge, order), lambda: task.call(report)), int | str)
    assert_type(task.gather(*(functools.partial(label, one) for one in orders)), list[str])
    cents, text = task.gather(lambda: task.call(charge, order), lambda: task.call(report))
    assert_type(cents, int)
    assert_type(text, str)
    assert_type(task.wait_for_signal("paid", payload_type=Order, timeout=5).payload, Order)
    assert_type(task.inputs(Order), dict[str, Order])
    task.call(charge, 5)  # wrong
    task.submit(charge, 5)  # wrong
    task.map(pack, [5])  # wrong
    task.map(label, [5])  # wrong
    return task.gather(lambda: task.call(sweep), lambda: task.call(sweep))


async def with_loose_types(task: Task, order: Order, unknown: Any, event: dict[str, Any]) -> None:
    """Values that are partly untyped, or whose type is a union, are not refused."""
    assert_type(await task.call(webhook, event), int)
    assert_type(await task.step("label", label, unknown), str)
    assert_type(await task.step("weigh", weigh, unknown), float)
    assert_type(await task.call(charge if order.cents else save, order), int)
    await task.call(unknown, order)
    await task.map(unknown, [order])
    await task.map(echo, [order])
    await task.map(str, [1])
    await task.gather()
    for handler in (charge, save):
        await task.call(handler, order)
    calls = [task.call(charge, order)]
    assert_type(await task.gather(task.call(sweep), *calls), list[int])
