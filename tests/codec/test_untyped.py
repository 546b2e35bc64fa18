"""Where no type is named, the codec gives standard scalars, enum members and integer keys back."""

import enum
import sys
from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from types import ModuleType
from typing import Any, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from flowfabric.codec import decode_result, decode_value, encode_message, encode_result, encode_value
from flowfabric.codec.json_form import has_zone, parse_json
from flowfabric.codec.roundtrip import with_zones
from flowfabric.codec.untyped import plain_values
from flowfabric.core.payloads.payload_edits import with_marks_of
from flowfabric.core.payloads.payload_marks import with_labels, without_marks, without_value_labels
from tests.support.untyped import ROW, Status

PARIS = ZoneInfo("Europe/Paris")


class Level(enum.IntEnum):
    HIGH = 3


class Colour(enum.StrEnum):
    RED = "red"


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Paper:
    class Size(enum.Enum):
        A4 = (210, 297)
        FEE = Decimal("0.5")


KEYS = [
    Decimal("40.10"), Decimal("1E+30"), UUID(int=7), date(2027, 1, 4), time(9, 30), time(9, tzinfo=UTC),
    datetime.fromisoformat("2027-01-04T09:30:00.000005"), datetime(2027, 1, 4, tzinfo=UTC),
    datetime(2027, 7, 4, tzinfo=PARIS), datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=PARIS),
    datetime(2027, 1, 4, tzinfo=timezone(timedelta(hours=2))), timedelta(minutes=90),
    timedelta(days=-800, microseconds=1), b"text", Status.PAID, Level.HIGH, Colour.RED,
    7, -(2**70), "7", "40.10",
]  # fmt: skip
VALUES = [*KEYS, Access.READ | Access.WRITE, Paper.Size.A4, Paper.Size.FEE, Decimal("NaN"), float("inf"), b""]


@dataclass
class Box:
    held: Any
    text: str = "2027-01-04"


@attrs.define
class Crate:
    held: Any


class Packet(msgspec.Struct, rename="upper"):
    held: Any


class Line(msgspec.Struct, array_like=True, tag=True):
    held: Any


class Model(pydantic.BaseModel, ser_json_inf_nan="constants"):
    held: Any | None = None


class Open(pydantic.BaseModel, extra="allow", ser_json_inf_nan="constants"):
    pass


class Entry(TypedDict):
    held: Any


@dataclass
class Checked:
    held: dict
    size: int = field(init=False)

    def __post_init__(self):
        self.size = len(self.held)


PLACES = {
    "Any": (Any, lambda one: {"a": [one, {"b": one}]}),
    "dict": (dict, lambda one: {"a": one}),
    "list": (list, lambda one: [None, one]),
    "optional": (dict | None, lambda one: {"a": one}),
    "rows": (list[dict[str, Any]], lambda one: [{"a": one}, {"a": [one]}]),
    "typed keys": (dict[int, Any], lambda one: {1: one}),
    "tuple": (tuple[str, Any], lambda one: ("a", one)),
    "typed dict": (Entry, lambda one: {"held": one}),
    "dataclass": (list[Box], lambda one: [Box(one), Box([one])]),
    "post init": (Checked, lambda one: Checked({"a": one})),
    "attrs": (Crate, Crate),
    "struct": (Packet, Packet),
    "array struct": (Line, Line),
    "model": (Model, lambda one: Model(held={"a": one})),
    "extra field": (Open, lambda one: Open(more=one)),
    "root model": (pydantic.RootModel[dict], lambda one: pydantic.RootModel[dict]({"a": one})),
}
WAYS = {
    "input": lambda value, kind: decode_value(*encode_value(value, kind), kind),
    "message": lambda value, kind: decode_value(*encode_message(value), kind),
    "result": lambda value, kind: decode_result(*encode_result(value, kind, "step"), kind, keeps_fields=True),
}


def shown(value):
    return repr(value).replace("datetime.timezone.utc", "UTC")


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("place", PLACES)
def test_a_value_without_a_type_keeps_its_class(way, place):
    kind, wrap = PLACES[place]
    for value in [*VALUES, *({key: 1} for key in KEYS)]:
        if not (value == float("inf") and place == "root model"):  # Pydantic writes it as null.
            assert shown(WAYS[way](wrap(value), kind)) == shown(wrap(value))


@pytest.mark.parametrize("way", WAYS)
def test_a_value_keeps_its_class_by_itself_and_in_any_collection(way):
    for value in VALUES:
        assert shown(WAYS[way](value, Any)) == shown(value)
    price = Decimal(40)
    assert WAYS[way]({price, date.min}, set) == {price, date.min}
    assert WAYS[way]([Counter([7]), OrderedDict(a=price), bytearray(b"\xff")], Any) == [
        {7: 1},
        {"a": price},
        b"\xff",
    ]


@pytest.mark.parametrize("way", WAYS)
def test_tuples_and_sets_stay_lists_and_a_dataclass_a_dict(way):
    price = Decimal(40)
    read = WAYS[way]([(price,), {price}, Box(price), Model(held=price), Path("a"), {0.5: 1}], Any)
    assert read == [[price], [price], {"held": price, "text": "2027-01-04"}, {"held": price}, "a", {"0.5": 1}]


def test_a_subclass_comes_back_as_the_standard_class():
    class RowId(UUID):
        pass

    assert repr(decode_value(*encode_value([RowId(int=7)]))) == repr([UUID(int=7)])


@pytest.mark.parametrize(
    ("kind", "value", "read"),
    [
        (str, Decimal(40), "40"),
        (dict[str, str], {7: date(2027, 1, 4)}, {"7": "2027-01-04"}),
        (dict[str, Any], {7: {7: Decimal(1)}}, {"7": {7: Decimal(1)}}),
        (list[int], [Level.HIGH], [3]),
        (Box, {"held": Decimal(1), "text": Decimal(2)}, Box(Decimal(1), "2")),
    ],
)
def test_a_label_never_overrules_an_annotation(kind, value, read):
    assert repr(decode_value(*encode_message(value), kind)) == repr(read)


def test_the_json_and_the_other_marks_are_those_of_a_value_without_labels():
    for value in [ROW, [ROW, datetime(2027, 7, 4, tzinfo=PARIS)]]:
        plain, _ = encode_value(value, labels_values=False)
        labelled, message = encode_value(value)[0], encode_message(value)[0]
        assert without_marks(message, "json") == without_value_labels(labelled) == plain
        assert without_value_labels(message) == (with_zones(plain, value) if has_zone(value) else plain)
        with plain_values():
            assert decode_value(labelled, "json") == decode_value(message, "json") == parse_json(plain)


def test_plain_data_and_the_results_of_typed_steps_have_no_labels():
    assert encode_value({"7": ["40", (1, None)]})[0] == b'{"7":["40",[1,null]]}'
    assert encode_result({7: Decimal(40)}, dict[int, Decimal], "step")[0] == b'{"7":"40"}'


@pytest.mark.parametrize(
    "label",
    ["!Decimal", "!int", "!bytes", "!timedelta", "!other", "!os:system", "!this:Any", f"!{__name__}:Colour"],
)
def test_a_label_that_does_not_fit_gives_the_plain_value_and_imports_nothing(label):
    assert decode_value(with_labels(b'["x y",[1]]', ["", label, label]), "json") == ["x y", [1]]
    assert "this" not in sys.modules


def test_an_enum_inside_a_function_comes_back_as_its_value():
    class Local(enum.Enum):
        ONE = 1

    assert encode_value([Local.ONE])[0] == b"[1]"


@pytest.mark.parametrize(("writer", "reader"), [("__main__", "shop.orders"), ("shop.orders", "__main__")])
def test_an_enum_is_found_although_only_one_process_runs_its_file_as_a_script(monkeypatch, writer, reader):
    def load(patch, name):
        module = ModuleType(name)
        module.__file__, module.Stage = "shop/orders.py", enum.Enum("Stage", ["NEW"], module=name)
        patch.setitem(sys.modules, name, module)
        return module.Stage.NEW

    with monkeypatch.context() as patch:
        encoded = encode_value(load(patch, writer))
    assert decode_value(*encoded) == 1
    member = load(monkeypatch, reader)
    assert decode_value(*encoded) is member


@pytest.mark.parametrize(
    ("value", "edited", "read"),
    [
        (
            {"price": Decimal(40), "note": "40"},
            '{"note":"45","price":"45"}',
            {"note": "45", "price": Decimal(45)},
        ),
        ({"price": Decimal(40)}, '{"price":"free"}', {"price": "free"}),
        ({"price": Decimal(40)}, '{"price":45}', {"price": 45}),
        ([{"a": Decimal(1)}], '[{"a":"2"},{"a":"3"}]', [{"a": Decimal(2)}, {"a": Decimal(3)}]),
        ({7: Status.PAID}, '{"8":"open","7":"paid"}', {8: Status.OPEN, 7: Status.PAID}),
        (["1", Decimal(2)], '["2","1"]', [Decimal(2), "1"]),
        (["1", Decimal(2)], '["3","4"]', ["3", Decimal(4)]),
    ],
)
def test_an_edited_value_keeps_its_class(value, edited, read):
    data = with_marks_of(encode_message(value)[0], edited.encode())
    assert repr(decode_value(data, "json")) == repr(read)
