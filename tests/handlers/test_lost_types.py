"""An argument that a parameter without a type would get as another value is reported at its submission."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from uuid import UUID

import pytest

from flowfabric import Every, Task


@dataclass
class Order:
    number: int


KEPT = [7, 0.5, "40", None, True, [1, [2]], (1, 2), {"rows": [(1, "a")]}, [], {}, 2**70]
KEPT += [Decimal(40), date(2026, 1, 1), UUID(int=1), {"rows": [Decimal(1)]}, {1: "a"}]
LOST = [Order(1), {"rows": [Order(1)]}, {0.5: "a"}, {1, 2}]
WAYS = {
    "plain": lambda ff, task, value: ff.submit("one", value),
    "bound": lambda ff, task, value: ff.submit(ff.handlers["two"].bind(1, price=value)),
    "listed": lambda ff, task, value: ff.submit("two", [1, value]),
    "child": lambda ff, task, value: task.call("one", value),
    "schedule": lambda ff, task, value: ff.create_schedule("daily", Every(86_400), "one", value),
}


@pytest.fixture
def codes_after(ff, sim):
    ff.handler(name="one")(lambda price: None)
    ff.handler(name="two")(lambda quantity, price: None)

    async def submit(way, value):
        @ff.handler
        async def caller(task: Task) -> None:
            await WAYS[way](ff, task, value)

        await (await ff.submit(caller)).result()
        return [code for code, _ in sim.warnings]

    return submit


@pytest.mark.parametrize("way", WAYS)
async def test_each_way_of_submitting_names_the_parameter_and_both_classes(sim, codes_after, way):
    assert await codes_after(way, Order(1)) == ["input_type_lost"]
    assert "'price' of the handler" in sim.warnings[0].message
    assert "Order reaches the handler as dict" in sim.warnings[0].message


@pytest.mark.parametrize("way", ["plain", "bound"])
@pytest.mark.parametrize("value", LOST + KEPT, ids=repr)
async def test_only_a_value_that_changes_is_reported(codes_after, way, value):
    assert await codes_after(way, value) == ["input_type_lost"] * (value in LOST)


async def test_a_parameter_with_a_type_is_not_reported(ff, sim):
    @ff.handler
    async def bill(order: Order, note=""): ...

    await ff.submit(bill.bind(Order(1), note="urgent"))
    assert sim.warnings == []
