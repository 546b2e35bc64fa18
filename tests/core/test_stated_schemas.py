"""A schema that a handler states is checked in full, within a bound, or is known to be unenforceable."""

import json
import time
from typing import Annotated

import msgspec
import pytest

from flowfabric.codec.schemas import stated_schema, unenforceable_in
from flowfabric.codec.type_schemas import schema_of
from flowfabric.core.payloads.payload_schemas import input_misfit, payload_misfit, stated_misfit

INTEGER, STRING = {"type": "integer"}, {"type": "string"}
PASSWORD = r"^(?=.*\d)(?=.*[A-Z]).{8,}$"
KEYWORDS = [
    ({"pattern": "^DE[0-9]{2}$"}, ["DE12", 5], ["nonsense", "DE12\n"]),
    ({"pattern": r"\d"}, ["a1b"], ["\u0661"]),
    ({"pattern": r"^[\w-.$]+\b$"}, ["$a-b.c_", "Jörg"], ["a b", "a/"]),
    ({"pattern": r"^[^\W\d]\D\$$"}, ["aé$", "éa$"], ["1a$", "-a$", "a1$"]),
    ({"pattern": r"^(?<name>\p{L}+)$"}, ["Müller"], ["R2"]),
    ({"pattern": PASSWORD}, ["Password1"], ["password1"]),
    ({"format": "email"}, ["a.b+c@example.org"], ["a", "a@", "a b@c.de", "a..b@c.de", "a@b.de\n"]),
    ({"format": "hostname"}, ["a-b.example"], ["-a.example", "a_b", "a" * 64, ""]),
    ({"format": "uri"}, ["https://a.example/b%20c?d=e#f", "urn:a:b"], ["/b", "https://a b", "a:%zz"]),
    ({"format": "uri"}, ["https://a.example/Köln?f=a|b"], ["Köln"]),
    ({"format": "uri-reference"}, ["../b"], ["a\\b"]),
    ({"format": "ipv4"}, ["192.0.2.1"], ["192.0.2.256", "::1"]),
    ({"format": "ipv6"}, ["::1"], ["192.0.2.1", "fe80::1%eth0"]),
    ({"format": "json-pointer"}, ["", "/a~1b"], ["a", "/~2"]),
    ({"format": "base64"}, ["YQ==", ""], ["YQ", "a b"]),
    ({"format": "uuid4"}, ["5d0f6c1b-8f0b-4a55-9a7e-3c1f0e6b2d94"], ["5d0f6c1b-8f0b-1a55-9a7e-3c1f0e6b2d94"]),
    ({"format": "int32"}, [-(2**31)], [2**31]),
    ({"multipleOf": 0.01}, [19.99, 3, "a"], [19.995]),
    ({"minimum": 2}, [2, True], [1]),
    ({"type": "string", "nullable": True}, [None], [1]),
    ({"uniqueItems": True}, [[1, True, "1"]], [[1, 1.0], [{"a": 1, "b": 2}, {"b": 2, "a": 1}]]),
    ({"contains": INTEGER}, [["a", 1]], [[], ["a"]]),
    ({"contains": INTEGER, "minContains": 2, "maxContains": 2}, [[1, 2]], [[1], [1, 2, 3]]),
    ({"items": [INTEGER], "additionalItems": False}, [[1]], [["a"], [1, 1]]),
    ({"prefixItems": [INTEGER], "unevaluatedItems": STRING}, [[1, "a"]], [[1, 1]]),
    ({"patternProperties": {"^n": INTEGER}, "additionalProperties": False}, [{"n": 1}], [{"n": ""}, {"": 1}]),
    ({"properties": {"n": INTEGER}, "patternProperties": {"^n": {"minimum": 1}}}, [{"n": 1}], [{"n": 0}]),
    ({"propertyNames": {"maxLength": 1}}, [{"a": 1}], [{"ab": 1}]),
    ({"dependentRequired": {"a": ["b"]}}, [{}, {"a": 1, "b": 1}], [{"a": 1}]),
    ({"dependentSchemas": {"a": {"maxProperties": 1}}}, [{"a": 1}], [{"a": 1, "b": 1}]),
    ({"dependencies": {"a": ["b"], "c": False}}, [{"b": 1}], [{"a": 1}, {"c": 1}]),
    ({"allOf": [{"properties": {"a": True}}], "unevaluatedProperties": False}, [{"a": 1}], [{"b": 1}]),
    ({"oneOf": [INTEGER, {"minimum": 2}]}, [1, 2.5], [3, 1.5]),
    ({"not": {"enum": ["root"]}}, ["ada"], ["root"]),
    ({"if": INTEGER, "then": {"minimum": 1}, "else": STRING}, [1, "a"], [0, None]),
    ({"$ref": "#code", "$defs": {"a": {"$anchor": "code", "const": 1}}}, [1], [2]),
    ({"$id": "urn:a", "items": {"$ref": "urn:a#/$defs/a"}, "$defs": {"a": INTEGER}}, [[1]], [["a"]]),
    ({"pattern": "^a", "x-validated": True}, ["a"], ["b"]),
    ({"title": "A", "example": 1, "format": "password", "ui:widget": "a", "x-a": 1, **STRING}, ["a"], [1]),
]  # fmt: skip


@pytest.mark.parametrize(("schema", "valid", "invalid"), KEYWORDS, ids=[str(case[0]) for case in KEYWORDS])
def test_the_engine_and_the_worker_enforce_a_keyword(schema, valid, invalid):
    text = stated_schema(schema)
    assert unenforceable_in(text) == ""
    for misfit in (payload_misfit, stated_misfit):
        assert [one for one in valid + invalid if misfit(text, json.dumps(one).encode(), "json")] == invalid


@pytest.mark.parametrize(
    ("schema", "problem"),
    [
        ({"properties": {"not": {"maxlength": 1}}}, 'the unknown keyword "maxlength"'),
        ({"if": {"format": "iban"}}, 'the format "iban"'),
        ({"pattern": "("}, 'the pattern "("'),
        ({"patternProperties": {"((a{999}){999}){999}": {}}}, 'the pattern "((a{999}){999}){999}"'),
        ({"type": "str"}, 'the value of "type"'),
        ({"properties": {"a": {"required": True}}}, 'the value of "required"'),
        ({"$ref": "other.json"}, 'the reference "other.json"'),
        ({"$ref": "#/$defs/gone"}, 'the reference "#/$defs/gone"'),
        ({"$ref": "#/x-parts/a", "x-parts": {"a": {"min": 1}}}, 'the unknown keyword "min"'),
        ({"items": {"$id": "urn:b", "$ref": "#"}}, 'a "$ref" within a part that has its own "$id"'),
    ],
    ids=str,
)
def test_what_cannot_be_enforced_is_named(schema, problem):
    assert unenforceable_in(stated_schema(schema)) == problem


def test_a_skipped_keyword_makes_no_option_match_too_much():
    schema = stated_schema({"oneOf": [{"format": "iban"}, {"format": "bic"}], "pattern": "^D"})
    assert [bool(stated_misfit(schema, text, "json")) for text in (b'"DE"', b'"FR"')] == [False, True]


def test_a_type_keeps_its_own_reading_of_a_keyword():
    word = Annotated[str, msgspec.Meta(pattern=r"^\w+$")]
    assert payload_misfit(schema_of(set[word]), '["é", "é"]'.encode(), "json") is None
    assert input_misfit('{"uniqueItems": true}', b"[1, 1]", "json") is None


@pytest.mark.parametrize("payload", [b"1e999", b"1" * 5_000, b"\xff"], ids=["infinite", "long", "binary"])
def test_the_worker_accepts_nothing_that_it_cannot_check(payload):
    assert stated_misfit('{"multipleOf": 2}', payload, None) == "$: cannot be checked"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("pattern", "texts"),
    [
        ("^(a|a)+$", ["a" * 50 + "!"]),
        ("^(a|a)+$|!", ["a" * 14 + "!"] * 12_000),
        (r"(?=.*\d)(?=.*[A-Z]).{8,}", ["a" * 250_000]),
    ],
    ids=["exponential", "many", "quadratic"],
)
def test_no_answer_makes_a_pattern_stall_its_check(pattern, texts):
    schema, payload = stated_schema({"items": {"pattern": pattern}}), json.dumps(texts).encode()
    began = time.thread_time()
    assert payload_misfit(schema, payload, "json") is None
    assert time.thread_time() - began < 0.5
    assert stated_misfit(schema, payload, "json") == "$: takes too long to check"
    assert time.thread_time() - began < 3
