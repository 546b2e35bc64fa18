"""A typed number means what the person meant, or is refused with the way to write it."""

import json
import re
from decimal import Decimal
from itertools import product

import pytest

from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.errors import InvalidInput
from flowfabric.server.forms import WHOLE, form_fields, form_payload
from flowfabric.server.forms.numbers import parse_limit, parse_number

DECIMAL = {"type": "string", "format": "decimal"}
UNION = {"anyOf": [{"type": "integer"}, {"type": "number"}]}


def read(schema, text, current=None):
    return form_payload(json.dumps(schema), {WHOLE: text}, current=current).decode()


@pytest.mark.parametrize(
    ("number", "texts"),
    [
        ("4.50", ["4.50", " +4.50 ", "04.50"]),
        ("-4.50", ["-4.50"]),
        ("1250", ["01250"]),
        ("0.125", ["0.125", ".125"]),
        *((text, [text]) for text in ("1.2500", "1234.567", "1.250e0", "-0.0", "0.0000001", str(2**70 + 1))),
        ("0.1000000000000000000000000000000001", ["0.1000000000000000000000000000000001"]),
    ],
)
def test_a_number_with_one_reading_keeps_its_digits(number, texts):
    for text in texts:
        assert read({"type": "number"}, text) == read(UNION, text) == number
        assert read(DECIMAL, text) == f'"{number}"'


@pytest.mark.parametrize("text", ["27.000", "1.234", "-100.000", "+1.001", "001.250"])
def test_an_ambiguous_number_is_refused_with_both_ways_to_write_it(text):
    for schema in ({"type": "number"}, DECIMAL, UNION, {}):
        with pytest.raises(InvalidInput, match="ambiguous") as refusal:
            read(schema, text)
        grouped, decimal = re.search(r"write (\S+) if .*, or (\S+) if", refusal.value.rule).groups()
        assert Decimal(read(schema, grouped).strip('"')) == Decimal(text.replace(".", ""))
        assert Decimal(read(schema, decimal).strip('"')) == Decimal(text)


@pytest.mark.parametrize("text", ["27.000", "27,000", "1000.000", "1.250", "4.5", "1e3"])
def test_a_whole_number_has_only_digits(text):
    with pytest.raises(InvalidInput, match="without separators, such as 1250"):
        read({"type": "integer"}, text)


def test_a_leading_zero_gives_no_duration_a_reading():
    with pytest.raises(ValueError, match="ambiguous"):
        parse_duration_ms("01.500h")


@pytest.mark.parametrize("text", ["4,50", "1,250", "1.250,00", "1,250.00", "1 250", "1'250", "1.250.000"])
def test_a_comma_or_a_grouped_number_is_refused_with_an_example(text):
    for schema in ({"type": "number"}, DECIMAL, UNION):
        with pytest.raises(InvalidInput, match=r"a decimal point and no other separator, such as 1250\.50"):
            read(schema, text)


def test_a_text_that_is_no_number_is_refused():
    texts = "|-|.|e3|5.|\u22124|--1|1_000|0x10|5k|NaN|inf|4.50 €|\u0661|1e400"
    for text, is_whole in product(texts.split("|"), (False, True)):
        with pytest.raises(ValueError, match="expected a"):
            parse_number(text, is_whole=is_whole)


@pytest.mark.parametrize("text", ["4,50", "-1", str(2**53), ""])
def test_a_limit_is_whole_and_in_range(text):
    with pytest.raises(ValueError, match="expected a whole number"):
        parse_limit(text)


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"type": "number"}, "1.250"),
        (DECIMAL, '"27.000"'),
        (DECIMAL, "1.250"),
        (UNION, "1.250"),
        ({}, "1.250"),
    ],
)
def test_a_shown_value_that_looks_ambiguous_keeps_its_value(schema, value):
    assert read(schema, value.strip('"'), current=value.encode()) == value
    with_default = json.dumps(schema | {"default": None}).replace("null", value)
    assert form_payload(with_default, {WHOLE: value.strip('"')}).decode() == value


@pytest.mark.parametrize(
    ("schema", "keyboard"),
    [
        ({"type": "integer", "minimum": 0}, "numeric"),
        ({"type": "integer", "exclusiveMinimum": 0}, "numeric"),
        ({"type": "number", "minimum": 0}, "text"),
        ({"type": "integer", "minimum": -1}, "text"),
        ({"type": "integer", "maximum": 9}, "text"),
        (DECIMAL, "text"),
    ],
)
def test_a_number_gets_a_keypad_unless_it_may_need_a_minus_sign_or_a_point(schema, keyboard):
    [field] = form_fields(json.dumps(schema))
    assert (field.attributes["type"], field.attributes["inputmode"]) == ("text", keyboard)
