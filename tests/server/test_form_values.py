"""Schemas become fields, and a value that a form shows comes back unchanged unless its field was edited."""

import json
import random
from dataclasses import dataclass
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from flowfabric.codec import decode_value, encode_value
from flowfabric.codec.type_schemas import schema_of
from flowfabric.core.payloads.coded_payloads import Header, wrap
from flowfabric.errors import InvalidInput
from flowfabric.server.forms import WHOLE, field_errors, form_fields, form_payload

DECIMAL = {"type": "string", "format": "decimal"}
SCHEMAS = [
    *({"type": name} for name in ("string", "integer", "number", "boolean", "array", "object", "null")),
    *({"type": [name, "null"]} for name in ("string", "integer", "boolean")),
    *({"enum": values} for values in ([1, 2], ["1", 1, True], ["", "a\nb", None], [[1], {"a": 1}], [None])),
    DECIMAL,
    {"type": "string", "format": "date", "default": "2027-01-02"},
    {"type": "boolean", "default": True},
    {"anyOf": [{"type": "string"}, {"type": "integer"}]},
    {"$ref": "#/properties/a"},
    {},
]
VALUES = [
    *("null", "true", "false", "1", "1.0", "1.10", "1e3", "NaN", str(2**70 + 1), "0.1000000000000000000001"),
    *(
        '""',
        '" a "',
        '"1"',
        '"1.10"',
        '"2027-01-02"',
        '"null"',
        r'"\na\nb\n"',
        r'"a\r\nb"',
        r'"\u0000\ud800"',
    ),
    *(r'"\u00e4"', "[1.10, 2]", '{"a": {"b": "}\\",\\u202e"}}', "{}"),
]


def object_schema(required=(), **properties):
    return json.dumps({"type": "object", "properties": properties, "required": list(required)})


def untouched(fields):
    """Return the values that a browser sends."""
    return {
        field.name: field.default.replace("\n", "\r\n")
        for field in fields
        if field.kind != "boolean" or field.default == "true"
    }


@pytest.mark.parametrize("part", SCHEMAS, ids=json.dumps)
def test_editing_one_field_leaves_the_text_of_all_others_unchanged(part):
    # An unchecked schema allows every value, so that no value counts as needing a correction.
    schema = object_schema(a=part | {"x-unchecked": True}, absent=part, edited={"type": "integer"})
    for value in VALUES:
        current = f'{{"a":{value},"unknown":{value},"edited":1}}'.encode()
        fields = form_fields(schema, current=current)
        submitted = untouched(fields)
        assert all(field.default in ("", *field.options) for field in fields if field.kind == "choice")
        assert not any({"\r", "\0", "\ud800", "\u202e"} & set(field.default) for field in fields)
        assert form_payload(schema, submitted, current=current) is current
        edited = form_payload(schema, submitted | {"edited": "2"}, current=current)
        assert edited == current.replace(b'"edited":1', b'"edited":2')


@pytest.mark.slow
def test_any_text_gives_json_or_an_error_for_its_field():
    draw = random.Random(1)
    texts = [
        *VALUES,
        "",
        " ",
        "-",
        "1e9999",
        "9" * 400,
        "\u0661",
        "[" * 5_000,
        '{"a":1,"a":2}',
        ".5",
        "007",
        "on",
    ]
    for _ in range(600):
        schema = object_schema(draw.choice(["", "a"]), a=draw.choice(SCHEMAS))
        try:
            json.loads(form_payload(schema, {"a": draw.choice(texts)}), parse_constant=pytest.fail)
        except InvalidInput as error:
            problems = field_errors(form_fields(schema), error)
        else:
            continue
        assert list(problems) == ["a"]


@pytest.mark.parametrize(
    ("part", "before", "text", "after"),
    [
        ({"type": "string"}, "10115", "10115", '"10115"'),
        ({"type": "string"}, '"a"', "a\r\nb", r'"a\nb"'),
        ({"type": "string"}, '"a"', "", '""'),
        ({"type": ["string", "null"]}, '"a"', "", "null"),
        ({"type": "integer"}, '"two"', "2", "2"),
        ({"type": "integer"}, "1", "+01000", "1000"),
        ({"type": "number"}, "1", ".10", "0.10"),
        (DECIMAL, '"1"', "0.1000000000000000000001", '"0.1000000000000000000001"'),
        ({"enum": ["1", 1]}, "1", '"1"', '"1"'),
        ({"type": ["boolean", "null"]}, "true", "", "null"),
    ],
)
def test_an_edited_field_gets_the_type_of_its_schema(part, before, text, after):
    payload = form_payload(object_schema(a=part), {"a": text}, current=f'{{"a":{before}}}'.encode())
    assert payload.decode() == f'{{"a":{after}}}'


@pytest.mark.parametrize(("count", "fields"), [(50, 50), (51, 1)])
def test_more_than_fifty_properties_share_one_json_field(count, fields):
    assert len(form_fields(object_schema(**{f"a{n}": {"type": "integer"} for n in range(count)}))) == fields


@pytest.mark.parametrize(
    "schema",
    ['{"$ref":"#/$defs/a","$defs":{"a":{"$ref":"#/$defs/a"}}}', '{"properties":{"a":true}}', "[]"],
)
def test_a_schema_that_forms_do_not_understand_gets_a_json_field(schema):
    assert [(field.name, field.kind) for field in form_fields(schema)] == [(WHOLE, "json")]


def test_a_stored_alias_is_edited_in_place_and_an_emptied_unknown_field_is_removed():
    schema = json.dumps({"properties": {"zip": {"type": "string"}}, "x-aliases": {"zip": "zipCode"}})
    current = b'{"zipCode": "1", "old": 2}'
    assert untouched(form_fields(schema, current=current)) == {"zip": "1", "old": "2"}
    assert form_payload(schema, {"zip": "3", "old": ""}, current=current) == b'{"zipCode":"3"}'


def test_the_mask_of_a_secret_default_is_neither_shown_nor_sent():
    schema = object_schema(a={"type": "string", "format": "password", "writeOnly": True, "default": "****"})
    assert form_payload(schema, untouched(form_fields(schema))) == b"{}"


@dataclass
class Meeting:
    guests: list[str]
    at: datetime


@dataclass
class Call(Meeting):
    pass


def test_an_edit_keeps_the_class_and_the_time_zones_of_a_stored_value():
    at, schema = datetime(2027, 1, 2, tzinfo=ZoneInfo("Europe/Berlin")), schema_of(Meeting)
    current, encoding = encode_value(Call(["ada"], at), Meeting)
    submitted = untouched(form_fields(schema, current=current))
    assert submitted.keys() == {"guests", "at"}
    payload = form_payload(schema, submitted | {"guests": '["a", "b"]'}, current=current)
    edited = decode_value(payload, encoding, Meeting)
    assert (edited, edited.at.tzinfo) == (Call(["a", "b"], at), at.tzinfo)


@pytest.mark.parametrize("current", [b"\xff", wrap(Header(codecs=("encrypt",), size=2), b"{}")[0]])
def test_a_binary_or_coded_value_has_no_fields_and_stays_as_it_is(current):
    schema = schema_of(Meeting)
    assert (form_fields(schema, current=current), form_payload(schema, {}, current=current)) == ([], current)


@dataclass
class Charge:
    cents: int


@dataclass
class Credit(Charge):
    pass


@dataclass
class Ledger:
    lines: list[Charge]


def test_editing_a_nested_value_keeps_the_classes_in_it_or_is_refused():
    schema, (current, encoding) = schema_of(Ledger), encode_value(Ledger([Charge(1), Credit(2)]), Ledger)
    payload = form_payload(schema, {"lines": '[{"cents": 3}, {"cents": 2}]'}, current=current)
    assert decode_value(payload, encoding, Ledger) == Ledger([Charge(3), Credit(2)])
    with pytest.raises(InvalidInput) as refusal:
        form_payload(schema, {"lines": '[{"cents": 3}]'}, current=current)
    assert "which item is which" in field_errors(form_fields(schema, current=current), refusal.value)["lines"]


@pytest.mark.parametrize(
    "part",
    [
        {"type": ["string", "null"], "default": None},
        {"type": "integer", "default": 500},
        {"type": "integer", "default": 0, "exclusiveMinimum": 0},
        {"type": "boolean", "default": True},
        {"type": "boolean", "default": False},
        {"type": "object", "default": {"password": "**********"}},
    ],
    ids=json.dumps,
)
def test_a_default_that_is_left_unchanged_is_not_sent(part):
    schema = object_schema(a=part, b={"type": "integer"})
    assert form_payload(schema, untouched(form_fields(schema)) | {"b": "1"}) == b'{"b":1}'


def test_the_mask_in_an_edited_default_is_not_sent_as_the_secret():
    schema = object_schema(db={"type": "object", "default": {"host": "a", "password": "**********"}})
    with pytest.raises(InvalidInput, match="stands for a secret"):
        form_payload(schema, {"db": '{"host": "b", "password": "**********"}'})
    assert b"made-up" in form_payload(schema, {"db": '{"host": "b", "password": "made-up"}'})
