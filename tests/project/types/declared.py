"""How users declare and call steps. It is never run; type checkers read it as they read their code."""

import asyncio
from functools import partial
from typing import TypeVar, assert_type

from flowfabric import SyncTask, Task, step, step_key

T = TypeVar("T")


def refund(receipt: bytes, order: int, *, note: str = "") -> None:
    """A compensation."""


@step(retries=3, undo=refund)
def charge(order: int, *, note: str = "") -> bytes:
    """A sync step with options."""
    return f"{order} {note} {step_key()}".encode()


@step
async def ship(receipt: bytes) -> int:
    """An async step without options."""
    return len(receipt)


@step
def first(items: list[T]) -> T:
    """A generic step."""
    return items[0]


class Shop:
    """Steps as methods."""

    @step(name="pack")
    def pack(self, order: int) -> str:
        """A method."""
        return str(order)

    @classmethod
    @step
    async def open(cls) -> float:
        """A class method."""
        return 1.0


def in_thread(task: SyncTask) -> None:
    """A sync handler."""
    assert_type(step_key(), str)
    assert_type(charge(7, note="gift"), bytes)
    assert_type(first([1]), int)
    assert_type(Shop().pack(7), str)
    assert_type(task.step(charge, 7), bytes)
    assert_type(task.step(ship, b""), int)
    assert_type(task.step("again", charge, 7), bytes)
    assert_type(task.map(charge, [7]), list[bytes])
    charge("7")  # wrong
    Shop().pack()  # wrong
    task.step(charge, "7")  # wrong


async def in_loop(task: Task) -> None:
    """An async handler."""
    assert_type(await ship(b""), int)
    assert_type(await Shop.open(), float)
    assert_type(await task.step(ship, b""), int)
    assert_type(await task.step(charge, 7, note="gift"), bytes)
    assert_type(await task.step(Shop().pack, 7), str)
    assert_type(await task.step(partial(charge, 7)), bytes)
    assert_type(await task.step(asyncio.to_thread, charge, 7), bytes)
    assert_type(await task.with_options(retries=0).step(charge, 7), bytes)
    assert_type(await task.map(ship, [b""]), list[int])
    await ship(7)  # wrong
    await task.step(charge, 7, gift=True)  # wrong


step(retry=3)  # wrong
step(retries="3")  # wrong
