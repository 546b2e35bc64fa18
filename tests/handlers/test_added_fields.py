"""An idempotency key finds its run after a class in the input has gained an optional field."""

import dataclasses
from typing import Literal

import attrs
import msgspec
import pydantic
import pytest

from flowfabric import FlowFabric
from flowfabric.codec import Encrypt
from flowfabric.errors import IdempotencyConflict
from flowfabric.testing import simulate

LIBRARIES = {
    "dataclass": ((), dataclasses.dataclass, lambda: dataclasses.field(default_factory=list)),
    "pydantic": ((pydantic.BaseModel,), lambda kind: kind, lambda: pydantic.Field(default_factory=list)),
    "msgspec": ((msgspec.Struct,), lambda kind: kind, list),
    "attrs": ((), attrs.define, lambda: attrs.Factory(list)),
}


def order_class(library, *, is_new, name="Order", note=""):
    bases, decorate, empty = LIBRARIES[library]
    types, defaults = {"number": int, "note": Literal[note] if note else str}, {"note": note}
    if is_new:
        types, defaults = (
            types | {"is_gift": bool, "cards": list},
            defaults | {"is_gift": False, "cards": empty()},
        )
    return decorate(type(name, bases, {"__annotations__": types, "__module__": __name__, **defaults}))


def app(kind, codec=None):
    ff = FlowFabric(codec=codec)

    @ff.handler
    async def one(order: kind, copies: int = 1): ...

    @ff.handler
    async def many(orders: dict[str, list[kind]], to: set[str]): ...

    return ff


def flow_of(ff, order):
    flow = ff.flow("flow")
    flow.add("one", order)
    return flow


def submissions(ff, kind, **fields):
    order = kind(**fields)
    yield ff.submit("one", order, idempotency_key="plain")
    yield ff.submit("one", fields, idempotency_key="dict")
    yield ff.submit(ff.handlers["one"].bind(order, 2), idempotency_key="bound")
    yield ff.submit("many", ({"a": [order]}, {"x", "y"}), idempotency_key="nested")
    yield ff.submit("elsewhere", order, idempotency_key="by name")
    yield ff.submit_flow(flow_of(ff, order), idempotency_key="flow")


@pytest.mark.parametrize("codec", [None, Encrypt({"only": bytes(32)})], ids=["plain", "encrypted"])
@pytest.mark.parametrize("library", LIBRARIES)
async def test_a_new_field_counts_only_if_it_differs_from_its_default(library, codec):
    before, after = order_class(library, is_new=False), order_class(library, is_new=True)
    async with simulate(old := app(before, codec)) as sim:
        for submission in submissions(old, before, number=7):
            await submission
        await sim.deploy(new := app(after, codec))
        for submission in submissions(new, after, number=7):
            assert (await submission).duplicate
        for other in ({"number": 1}, {"is_gift": True}, {"note": "x"}, {"cards": [1]}):
            for submission in submissions(new, after, **{"number": 7, **other}):
                with pytest.raises(IdempotencyConflict):
                    await submission


@pytest.mark.parametrize("kind", ["one", "elsewhere"])
async def test_classes_that_differ_only_in_a_default_are_different_inputs(kind):
    deposit, refund = (order_class("dataclass", is_new=False, name=one, note=one) for one in ("In", "Out"))
    async with simulate(ff := app(deposit | refund)):
        await ff.submit(kind, deposit(7), idempotency_key="key")
        with pytest.raises(IdempotencyConflict):
            await ff.submit(kind, refund(7), idempotency_key="key")


@pytest.mark.parametrize("library", LIBRARIES)
async def test_a_changed_default_is_another_input(library):
    before, after = (order_class(library, is_new=True, note=note) for note in ("USD", "EUR"))
    async with simulate(old := app(before)) as sim:
        for submission in submissions(old, before, number=7, note="USD"):
            await submission
        await sim.deploy(new := app(after))
        for submission in submissions(new, after, number=7, note="EUR"):
            with pytest.raises(IdempotencyConflict):
                await submission


async def test_a_patch_that_sets_a_field_to_its_default_is_another_input():
    async with simulate(ff := app(order_class("pydantic", is_new=True))):
        await ff.submit("one", {"number": 7}, idempotency_key="key")
        with pytest.raises(IdempotencyConflict):
            await ff.submit("one", {"number": 7, "note": ""}, idempotency_key="key")
