"""The handlers from which the TypeScript client's types are generated."""

from dataclasses import dataclass, field
from typing import Literal

from flowfabric import Fatal, FlowFabric, Task, step

ff = FlowFabric()


@dataclass
class Item:
    name: str
    cents: int
    quantity: int = 1


@dataclass
class Order:
    customer: str
    items: list[Item]
    carrier: Literal["road", "air"] = "road"


@dataclass
class Payment:
    reference: str


@dataclass
class Receipt:
    total: int
    reference: str


@dataclass
class Category:
    name: str
    children: list[Category] = field(default_factory=list)


@step
async def price(items: list[Item]) -> int:
    return sum(item.cents * item.quantity for item in items)


@ff.handler(signals={"paid": Payment})
async def order(task: Task, order: Order) -> Receipt:
    """Price an order, and wait for its payment."""
    total = await price(order.items)
    payment = await task.wait_for_signal("paid", payload_type=Payment)
    await task.emit("receipt", {"total": total})
    return Receipt(total, payment.payload.reference)


@ff.handler
async def label(street: str, postcode: str) -> str:
    """Write an address label."""
    if not postcode.isdigit():
        raise Fatal(f"no such postcode: {postcode}")
    return f"{street}, {postcode}"


@ff.handler(name="catalogue/count")
def count(category: Category) -> int:
    """Count a category and all categories below it."""
    found = [category]
    for one in found:
        found += one.children
    return len(found)
