"""Details that plain JSON loses: the types of keys, the member of a union, private fields and time zones."""

import enum
import json
import threading
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface
from math import inf
from pathlib import Path, PurePath
from typing import Any, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest
from django.utils.functional import lazystr
from django.utils.translation import ngettext_lazy

from flowfabric import Task
from flowfabric.codec import (
    Undecodable,
    Unencodable,
    decode_result,
    decode_value,
    encode_message,
    encode_result,
    encode_value,
    require_result_type,
)
from flowfabric.core.payloads.payload_marks import with_labels, without_marks
from tests.codec.samples import Charged, Event, Refunded

pytestmark = pytest.mark.library


class Colour(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 1


class Size(enum.StrEnum):
    SMALL = "s"


class Seat(NamedTuple):
    row: int
    day: date


@dataclass(frozen=True)
class Route:
    start: str


@dataclass
class Visit:
    at: datetime


@attrs.frozen
class Receipt:
    _number: int
    _note: str = ""


BERLIN = ZoneInfo("Europe/Berlin")
NOON = datetime(2027, 1, 2, 12, tzinfo=UTC)

KEYS = [
    (True, bool),
    (False, bool | None),
    (True, Literal[True]),
    (None, str | None),
    ("null", str | None),
    (None, int | None),
    (1, int | None),
    (1, int | str),
    ("1", int | str),
    (inf, float),
    (b"\xff", bytes),
    (Decimal("1.10"), Decimal),
    (UUID(int=1), UUID),
    (NOON, datetime),
    (NOON, date),
    (timedelta(1), timedelta),
    (Colour.RED, Colour),
    (Path("a"), Path),
    (("a,b", '"'), tuple[str, str]),
    ((1, (None, True)), tuple[int, tuple[None, bool]]),
    (("a",), str | tuple[str, ...]),
    ('["a"]', str | tuple[str, ...]),
    (Seat(1, NOON.date()), Seat),
    (frozenset({1}), frozenset[int]),
    (Route("Ulm"), Route),
    (Receipt(1), Receipt),
]
SUBCLASSES = [
    (NOON, date),
    (NOON, date | None),
    (IPv4Interface("10.0.0.1/8"), IPv4Address),
    (IPv6Interface("::1/64"), IPv6Address),
]
MEMBERS = [
    *((one, str | type(one)) for one in (NOON, NOON.date(), time(1), timedelta(1), UUID(int=1), Decimal(1))),
    *((one, str | type(one)) for one in (Colour.RED, Size.SMALL)),
    (Path("a"), str | Path),
    (Level.LOW, int | Level),
    ((1,), list[int] | tuple[int, ...]),
    ({1}, list[int] | set[int]),
]
ZONED = [
    (datetime(2027, 7, 1, tzinfo=BERLIN), datetime),
    (datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN), datetime),
    (datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN, fold=1), datetime),
    (datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN), datetime),
    (datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/London")), datetime | None),
    (time(9, tzinfo=BERLIN), time),
    ([Visit(NOON)] * 9 + [Visit(NOON.astimezone(BERLIN))], list[Visit]),
    ({NOON.astimezone(BERLIN): 1}, dict[datetime, int]),
    (frozenset({NOON.astimezone(BERLIN)}), frozenset[datetime]),
    ([NOON.astimezone(ZoneInfo(name)) for name in ("Europe/Paris", "Europe/Rome")], list[datetime]),
]
VALUES = [
    *(({key: 1}, dict[kind, int]) for key, kind in KEYS),
    *SUBCLASSES,
    *MEMBERS,
    *ZONED,
    (Receipt(7, "paid"), Receipt),
    (Receipt(7), Receipt | Route),
    ({(1, 2): [Refunded(1), Charged(1)]}, dict[tuple[int, int], list[Event]]),
    ({True: inf, False: None}, dict[bool, float | None]),
    (NOON.astimezone(BERLIN), str | datetime),
]


def placed(value, kind):
    """The value alone, and inside each kind of container."""
    yield value, kind
    yield {"a": [value]}, dict[str, list[kind]]
    holder = make_dataclass("Holder", [("part", kind)], frozen=True)
    yield holder(value), holder
    if "Receipt" not in str(kind):  # Pydantic does not know attrs
        model = pydantic.create_model("Holder", part=(kind, ...))
        yield model.model_construct(part=value), model


def shown(value):
    """Pydantic has its own class for UTC."""
    return (
        repr(value)
        .replace("TzInfo(0)", "datetime.timezone.utc")
        .replace("TzInfo(UTC)", "datetime.timezone.utc")
    )


@pytest.mark.parametrize(("part", "part_kind"), VALUES, ids=lambda one: str(one)[:40])
def test_a_result_is_kept_and_an_input_is_kept_or_refused(part, part_kind):
    for value, kind in placed(part, part_kind):
        require_result_type(kind, "the result")
        data, encoding = encode_result(value, kind, "step")
        assert shown(decode_result(data, encoding, kind)) == shown(value)
        json.loads(data)
        try:
            sent = encode_value(value, kind)
        except Undecodable, Unencodable:
            continue
        read = decode_value(*sent, kind)
        if isinstance(part, (int, str)) and read == value:
            continue  # an equal value of its base class
        assert shown(read) == shown(value)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        *ZONED,
        ({True: 1, False: 0}, dict[bool, int]),
        (Receipt(7, "paid"), Receipt),
        ({"a": [Receipt(7)]}, dict[str, list[Receipt]]),
    ],
    ids=lambda one: str(one)[:40],
)
def test_an_input_and_a_signal_arrive(value, kind):
    for sent in (encode_value(value, kind), encode_message(value)):
        assert repr(decode_value(*sent, kind)) == repr(value)


@pytest.mark.parametrize("key", [None, (1, 2), Route("Ulm")])
def test_a_key_that_needs_its_type_is_refused_where_the_type_is_not_known(key):
    with pytest.raises(Unencodable):
        encode_message({key: 1})
    with pytest.raises((Undecodable, Unencodable)):
        encode_value({key: 1}, dict[str, int])


@pytest.mark.parametrize(
    ("value", "kind", "expected"),
    [
        (Level.LOW, int, 1),
        (True, int, True),
        (Size.SMALL, str, "s"),
        (Path("a"), PurePath, PurePath("a")),
        (lazystr("a"), str, "a"),
        ({"at": Path("a")}, dict[str, Any], {"at": "a"}),
        ({True: 1}, Any, {"true": 1}),
    ],
)
def test_an_equal_subclass_and_an_untyped_part_arrive_plain(value, kind, expected):
    assert repr(decode_result(*encode_result(value, kind, "step"), kind)) == repr(expected)


def test_a_result_that_is_text_stays_text_although_it_looks_like_another_member():
    for value, kind in placed("09:00:00", time | str | None):
        assert decode_result(*encode_result(value, kind, "step"), kind) == value


def test_bytes_that_look_like_base64_stay_the_same_bytes():
    for value, kind in placed([b"abcd", "abcd"], list[str | bytes]):
        assert decode_result(*encode_result(value, kind, "step"), kind) == value


def test_a_private_field_may_refer_back_to_its_owner():
    @attrs.define(eq=False)
    class Node:
        at: datetime
        _owner: Any = None

    node = Node(NOON)
    node._owner = node
    assert decode_value(*encode_message(node), Node).at == NOON


def test_a_lazy_text_that_still_needs_its_number_is_refused():
    with pytest.raises(Unencodable):
        encode_message(ngettext_lazy("a box", "boxes", "count"))


def test_a_private_field_without_a_json_form_is_left_to_its_default():
    @attrs.define
    class Counter:
        _count: int
        _lock: Any = attrs.field(init=False, factory=threading.Lock, eq=False, repr=False)

    assert decode_result(*encode_result(Counter(1), Counter, "step"), Counter) == Counter(1)


def test_a_zone_changes_neither_the_json_nor_the_digest():
    zoned, fixed = NOON.astimezone(BERLIN), NOON.astimezone(timezone(timedelta(hours=1)))
    data, encoding = encode_value({"at": zoned}, dict[str, datetime])
    assert without_marks(data, encoding) == data.rstrip() == encode_value({"at": fixed})[0].rstrip()


def test_many_times_in_one_zone_take_little_room():
    data, _ = encode_value([NOON.astimezone(BERLIN)] * 1000, list[datetime])
    assert len(data) < 1.05 * len(data.rstrip())


@pytest.mark.parametrize(
    "labels", [["@Nowhere/Town"], ["@../x"], ["@Asia/Tokyo"], ["str"], ["", "@UTC"], [""]]
)
def test_a_label_that_does_not_fit_is_ignored(labels):
    assert repr(decode_value(with_labels(b'"2027-01-02T12:00:00Z"', labels), "json", datetime)) == repr(NOON)


def test_a_label_selects_no_class_for_an_input_or_outside_the_annotation():
    data, encoding = encode_result(NOON, str | datetime, "step")
    assert decode_value(data, encoding, str | datetime) == "2027-01-02T12:00:00Z"
    assert decode_result(data, encoding, str) == "2027-01-02T12:00:00Z"


@pytest.mark.parametrize("kind", [Any, dict, dict[str, str], dict[str, str] | Event])
@pytest.mark.parametrize("name", ["Charged", "Nothing"])
def test_data_that_looks_like_a_class_tag_stays_data(kind, name):
    value = {"__flowfabric_class__": name, "cents": "many"}
    earlier = json.dumps(value, separators=(",", ":")).encode(), "json"
    assert without_marks(*earlier) == earlier[0]
    for sent in (earlier, encode_message(value), encode_value(value, kind)):
        assert decode_value(*sent, kind) == value
    both, both_kind = (value, [Refunded(1), Charged(1)], inf), tuple[kind, list[Event], float]
    assert decode_result(*encode_result(both, both_kind, "step"), both_kind) == both


async def test_values_are_the_same_in_steps_inputs_signals_and_results(ff, sim):
    calls, seen = [], []
    fares = {("Ulm", None): NOON.astimezone(BERLIN), ("Ulm", "Bonn"): "closed"}
    votes = {True: NOON.astimezone(BERLIN)}

    def look_up() -> dict[tuple[str, str | None], str | datetime]:
        calls.append(1)
        return fares

    @ff.handler
    async def travel(task: Task, given: dict[bool, datetime]) -> dict[tuple[str, str | None], str | datetime]:
        found = await task.step("fares", look_up)
        signal = await task.wait_for_signal("votes", payload_type=dict[bool, datetime])
        seen.extend([given, signal.payload])
        return found

    run = await ff.submit(travel, votes)
    await sim.settle()
    await run.signal("votes", votes)
    assert repr([await run.result(), seen, calls]) == repr([fares, [votes, votes], [1]])


def test_the_earliest_datetime_in_a_zone_is_stored():
    earliest = datetime.min.replace(tzinfo=ZoneInfo("Europe/Berlin"))
    assert decode_result(*encode_result(earliest, datetime, "step"), datetime).year == 1
