"""The engine's check of an input against the handler's own reader."""

import enum
import json
from collections import deque
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from typing import Annotated
from uuid import UUID

import msgspec
import pydantic
import pytest
from pydantic.alias_generators import to_camel

from flowfabric.codec import Undecodable, decode_value
from flowfabric.codec.type_schemas import input_schema
from flowfabric.core.payloads.payload_schemas import input_misfit
from flowfabric.server.verdicts import has_validators

Split = Annotated[list[int], pydantic.BeforeValidator(lambda v: v.split(",") if isinstance(v, str) else v)]


class Camel(pydantic.BaseModel, alias_generator=to_camel, extra="forbid"):
    item_count: int


class Choices(pydantic.BaseModel):
    count: int = pydantic.Field(validation_alias=pydantic.AliasChoices("n", "item_count"))


class Before(pydantic.BaseModel):
    item_count: Split


class Described(pydantic.BaseModel):
    item_count: Annotated[int, pydantic.WithJsonSchema({"type": "array"})]


@dataclass
class Adapted:
    item_count: deque[Annotated[int, pydantic.Field(gt=0)]]


class Lenient(enum.Enum):
    A = "a"

    @classmethod
    def _missing_(cls, value):
        return cls.A


class Bits(enum.Flag):
    A, B = 1, 2


class Tagged(msgspec.Struct, tag=True):
    item_count: int


class Twin(msgspec.Struct, tag=True):
    item_count: int


@dataclass
class Base:
    item_count: int


@dataclass
class Wider(Base):
    item_count: int | str = 0


@dataclass
class Parent:
    item_count: int


@dataclass
class Longer(Parent):
    note: str = ""


@dataclass
class Other:
    n: int


SCALARS = [int, float, bool, str, Decimal, date, datetime, time, UUID]
VALUES = [
    *(
        None,
        True,
        0,
        3,
        3.0,
        1.5,
        10**30,
        "",
        "3",
        " 3 ",
        "3.0",
        "1.5",
        "1_000",
        "1,2",
        "49,90",
        "two",
        "yes",
    ),
    *(
        "2024-02-29",
        "2023-02-29",
        "2024-02-29T10:00:00",
        "2024-02-29 00:00:00Z",
        "10:30",
        "10:30:00",
        "25:00",
    ),
    *("0" * 32, "urn:uuid:" + str(UUID(int=1)), str(UUID(int=1)), [], ["3"], [3]),
]
OBJECTS = [{key: value} for key in ("item_count", "itemCount", "n") for value in VALUES]
INPUTS = [*VALUES, {}, *OBJECTS, *([one] for one in OBJECTS)]
MODELS = [pydantic.create_model(f"Model_{kind.__name__}", item_count=(kind, ...)) for kind in SCALARS]
PLAIN = [msgspec.defstruct(f"Plain_{kind.__name__}", [("item_count", kind | None)]) for kind in SCALARS]
OTHERS = [
    Described,
    Camel,
    Choices,
    Before,
    Adapted,
    Lenient,
    Bits,
    Tagged,
    Base,
    Parent,
    Parent | Other,
    list[Camel],
]


def is_read(kind, value):
    try:
        decode_value(json.dumps(value).encode(), "json", kind)
    except Undecodable:
        return False
    return True


def refused(kind, values):
    schema = input_schema(kind)
    return [value for value in values if input_misfit(schema, json.dumps(value).encode(), "json")]


@pytest.mark.parametrize("kind", [*SCALARS, *MODELS, *OTHERS, bytearray, Camel | None], ids=str)
def test_no_input_is_refused_that_the_handler_would_read(kind):
    assert [value for value in refused(kind, INPUTS) if is_read(kind, value)] == []


@pytest.mark.parametrize("kind", PLAIN, ids=str)
def test_a_type_without_validators_is_checked_exactly(kind):
    assert not has_validators(input_schema(kind))
    assert refused(kind, OBJECTS) == [value for value in OBJECTS if not is_read(kind, value)]


@pytest.mark.central
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Camel, {"itemCount": "two"}),
        (Camel, {"item_count": 1.5}),
        (Camel | None, {}),
        (list[Camel], [{"itemCount": "two"}]),
        (Tagged | Twin, {"item_count": 3}),
        (Parent, {"item_count": "two"}),
        (Parent | Other, {"n": "two"}),
        *((model, {"item_count": "49,90"}) for model in MODELS if model.__name__ != "Model_str"),
    ],
    ids=str,
)
def test_an_input_that_certainly_does_not_fit_is_refused(kind, value):
    assert refused(kind, [value])
