"""Checking a payload against a schema never refuses more than its type would."""

from __future__ import annotations

import dataclasses
import datetime as dt
import decimal
import enum
import json
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flowfabric import Task
from flowfabric.codec.json_readers import reader_of
from flowfabric.codec.schemas import stated_schema
from flowfabric.codec.type_schemas import schema_of
from flowfabric.core.payloads.payload_schemas import STEPS_MAX, payload_misfit


class Payment(msgspec.Struct):
    cents: int
    note: str | None = None
    tags: list[str] = []


class Card(msgspec.Struct, tag=True, forbid_unknown_fields=True):
    cents: Annotated[int, msgspec.Meta(ge=1, le=9)]


class Cash(msgspec.Struct, tag="cash"):
    cents: decimal.Decimal


@dataclasses.dataclass
class Order:
    note: dt.date
    cents: tuple[int, str] | None = None
    tags: dict[str, float] = dataclasses.field(default_factory=dict)
    more: list[Order] = dataclasses.field(default_factory=list)


class Model(pydantic.BaseModel):
    cents: int
    note: bool = False
    tags: list[Model] = []


class Clever(pydantic.BaseModel):
    """Takes what its schema does not tell of."""

    cents: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def from_number(cls, value: Any) -> Any:
        return {"cents": value} if isinstance(value, int) else value


class Renamed(pydantic.BaseModel):
    amount: int = pydantic.Field(alias="cents")


TYPES = [
    Payment, Card | Cash, Order, Model, Clever, Renamed, int, bool, list[Payment], dict[str, int], str | None,
    Literal["a", 3], dt.datetime, Annotated[str, msgspec.Meta(max_length=1)], list[Model],
]  # fmt: skip

SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-2, 12)
    | st.sampled_from([1.5, 2.0, "a", "3", "cash", "2027-01-01"])
)
FIELDS = st.sampled_from(["cents", "note", "tags", "more", "type", "amount", "other"])
VALUES = st.recursive(
    SCALARS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(FIELDS, inner), max_leaves=6
)


@pytest.mark.parametrize("kind", TYPES, ids=str)
@settings(max_examples=25, deadline=None)
@given(value=VALUES)
def test_a_payload_that_the_schema_refuses_is_also_refused_by_the_type(kind, value):
    schema, payload = schema_of(kind), json.dumps(value).encode()
    if schema and payload_misfit(schema, payload, "json") is not None:
        with pytest.raises((ValueError, TypeError)):
            reader_of(kind)(payload)


@pytest.mark.parametrize(
    ("kind", "value", "misfit"),
    [
        (Payment, {"cents": "three"}, "$.cents: expected int, got str"),
        (Payment, {"note": "x"}, "$: 'cents' is missing"),
        (Payment, {"cents": 1, "tags": ["a", 2]}, "$.tags[1]: expected str, got int"),
        (Payment, None, "$: expected object, got null"),
        (Payment | None, {"cents": "three"}, "$.cents: expected int, got str"),
        (Card | Cash, {"type": "Card", "cents": 10}, "$.cents: expected at most 9"),
        (Card, {"type": "Card", "cents": 1, "a b": 1}, '$["a b"]: unknown field'),
        (Order, {"note": "2027-02-30"}, "$.note: expected a date"),
        (Order, {"note": "2027-02-28", "cents": [1]}, "$.cents: expected 2 items, got 1"),
        (Model, {"cents": "three"}, "$.cents: expected int, got str"),
        (Model, {"cents": "3"}, None),
        (Literal["a", 3], "b", '$: expected one of 3, "a"'),
        (str | None, 3, "$: expected str or null, got int"),
    ],
)
def test_the_sender_is_told_where_it_is_wrong(kind, value, misfit):
    assert payload_misfit(schema_of(kind), json.dumps(value).encode(), "json") == misfit


def test_a_payload_that_no_schema_can_check_is_left_to_the_reader():
    assert [schema_of(kind) for kind in (Any, bytes, bytes | str, object, lambda: None)] == [""] * 5
    assert payload_misfit(schema_of(str), b"plain text", "text/plain") is None


def test_bytes_are_no_json_and_depth_has_a_bound():
    assert payload_misfit(schema_of(Payment), b"\x00", "bytes") == "$: expected object, got raw bytes"
    deep = b'{"note":"2027-01-01","more":[' * 2_000 + b"]}" * 2_000
    assert payload_misfit(schema_of(Order), deep, "json") == "$: expected fewer levels"


TWICE = {f"{depth}": {"anyOf": [{"$ref": f"#/$defs/{depth + 1}"}] * 2} for depth in range(60)}


@pytest.mark.parametrize(
    "schema",
    [
        "no json", "[]", '{"type":5}', '{"$ref":"#/$defs/other"}', '{"type":"object","properties":[1]}',
        '{"$ref":"#/$defs/A","$defs":{"A":{"$ref":"#/$defs/A"}}}',
        json.dumps({"$ref": "#/$defs/0", "$defs": {**TWICE, "60": {"type": "string"}}}),
    ],
)  # fmt: skip
def test_a_schema_that_is_none_or_never_ends_refuses_nothing(schema):
    assert payload_misfit(schema, b'{"cents":1}', "json") is None


def test_a_payload_that_takes_long_to_compare_is_left_to_the_reader():
    many = json.dumps([1] * STEPS_MAX + ["x"]).encode()
    assert payload_misfit(schema_of(list[int]), many, "json") is None


class Level(enum.IntEnum):
    LOW = 1


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


class Span(NamedTuple):
    a: int


class EitherName(pydantic.BaseModel):
    a: int = pydantic.Field(validation_alias=pydantic.AliasChoices("a", "b"))


class Trimmed(pydantic.BaseModel, str_strip_whitespace=True):
    a: str = pydantic.Field(max_length=1)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Level, "1"),
        (Rights, 3),
        (Span, {"a": 1}),
        (EitherName, {"b": 1}),
        (Trimmed, {"a": " a "}),
        (Annotated[str, pydantic.StringConstraints(strip_whitespace=True, max_length=1)], " a "),
        (Annotated[set[int], pydantic.Field(max_length=1)], [1, 1]),
        (Annotated[bytes, pydantic.Field(min_length=2)], "ü"),
        (Annotated[int, pydantic.Field(json_schema_extra={"maximum": 0})], 1),
        (Annotated[int, pydantic.BeforeValidator(len)], [1]),
        (list[pydantic.OnErrorOmit[int]], ["a"]),
        (int | pydantic.json_schema.SkipJsonSchema[None], None),
        (pydantic.SkipValidation[int], "a"),
    ],
    ids=lambda one: str(one)[:40],
)
def test_a_value_that_a_models_field_accepts_passes_and_the_other_fields_are_still_checked(kind, value):
    model = pydantic.create_model("Answer", field=(kind, ...), cents=(int, 0))
    model.model_validate_json(payload := json.dumps({"field": value}).encode())
    assert payload_misfit(schema_of(model), payload, "json") is None
    wrong = json.dumps({"field": value, "cents": []}).encode()
    assert payload_misfit(schema_of(model), wrong, "json") == "$.cents: expected int, got array"


@pytest.mark.parametrize(
    ("schema", "value", "misfit"),
    [
        ({"required": ["a"]}, {}, "$: 'a' is missing"),
        ({"minimum": 2}, 1, "$: expected at least 2"),
        ({"allOf": [{"type": "integer"}, {"maximum": 0}]}, 1, "$: expected at most 0"),
        ({"anyOf": [{"type": "integer"}], "maximum": 0}, 1, "$: expected at most 0"),
        ({"type": ["string", "null"], "maxLength": 1}, "ab", "$: expected 0 to 1 characters, got 2"),
        ({"$ref": "#/definitions/a", "definitions": {"a": {"const": 2}}}, 1, "$: expected one of 2"),
        ({"minProperties": 1}, {}, "$: expected at least 1 fields, got 0"),
        ({"maximum": 100, "exclusiveMaximum": True}, 50, None),
        ({"maximum": 100, "exclusiveMaximum": True}, 100, "$: expected less than 100"),
        ({"minimum": -5, "exclusiveMinimum": False}, -5, None),
        ({"enum": [1, 2]}, True, "$: expected one of 1, 2"),
        ({"enum": [1, 2]}, 1.0, None),
        ({"const": {"a": [False]}}, {"a": [0]}, '$: expected one of {"a": [false]}'),
        ({"const": 1, "enum": [1, 2]}, 2, "$: expected one of 1"),
        ({"$ref": "#/$defs/A%3CB%3E", "$defs": {"A<B>": {"const": 2}}}, 1, "$: expected one of 2"),
        ({"$ref": "#/$defs/A%20", "$defs": {"A%20": {"const": 2}}}, 1, "$: expected one of 2"),
        (
            {"prefixItems": [{"const": 2}], "items": {"$ref": "#/prefixItems/0"}},
            [2, 1],
            "$[1]: expected one of 2",
        ),
        ({"anyOf": [False, {"type": "integer", "maximum": 0}]}, 1, "$: expected at most 0"),
        ({"$ref": "#/$defs/any", "$defs": {"any": True}, "maximum": 0}, 1, "$: expected at most 0"),
        ({"properties": {"a": True, "b": False}}, {"a": 1, "b": 1}, "$.b: no value is allowed"),
    ],
    ids=str,
)
def test_a_keyword_counts_wherever_it_stands(schema, value, misfit, caplog):
    assert payload_misfit(stated_schema(schema), json.dumps(value).encode(), "json") == misfit
    assert not caplog.text


def test_beside_a_reference_without_a_target_the_rest_is_still_checked():
    schema = stated_schema({"properties": {"a": {"$ref": "#/$defs/gone"}, "b": {"maximum": 0}}})
    assert payload_misfit(schema, b'{"a":1,"b":1}', "json") == "$.b: expected at most 0"


@pytest.mark.slow
async def test_a_wrong_answer_too_large_for_the_engine_is_set_aside_by_the_worker(ff, sim, caplog):
    schema = {"properties": {"ids": {"items": {"type": "integer"}}, "amount": {"maximum": 100}}}

    @ff.handler
    async def asking(task: Task) -> int:
        answer = await task.wait_for_signal("refund", schema=schema)
        await task.sleep(1)
        return answer.payload["amount"]

    run = await ff.submit(asking)
    for amount in (101, 100):
        await sim.settle()
        await run.signal("refund", {"ids": [1] * STEPS_MAX, "amount": amount})
    assert await run.result() == 100
    assert "$.amount: expected at most 100" in caplog.text
