"""The parts of a payload that were not edited keep their marks."""

import json
from dataclasses import dataclass
from datetime import datetime
from zoneinfo import ZoneInfo

import pydantic
import pytest

from flowfabric.codec import decode_value, encode_value
from flowfabric.core.payloads.payload_edits import with_marks_of
from flowfabric.core.payloads.payload_marks import without_marks

BERLIN = datetime(2027, 1, 4, tzinfo=ZoneInfo("Europe/Berlin"))


@dataclass
class Payment:
    cents: int


@dataclass
class Refund(Payment):
    pass


class Patch(pydantic.BaseModel):
    name: str
    at: datetime | None = None
    phone: str | None = None


def edited(value, kind, edit):
    data, encoding = encode_value(value, kind)
    plain = edit(json.loads(without_marks(data, encoding)))
    return decode_value(with_marks_of(data, json.dumps(plain).encode()), encoding, kind)


def lines(before, cents):
    return edited(before, list[Payment], lambda _: [{"cents": one} for one in cents])


@pytest.mark.parametrize(
    ("cents", "expected"),
    [
        ([3, 2], [Payment(3), Refund(2)]),
        ([3, 4], [Payment(3), Refund(4)]),
        ([2, 1], [Refund(2), Payment(1)]),
        ([2], [Refund(2)]),
        ([3, 1, 2], [Payment(3), Payment(1), Refund(2)]),
        ([], []),
    ],
)
def test_items_keep_their_classes_when_they_are_edited_moved_added_or_removed(cents, expected):
    assert lines([Payment(1), Refund(2)], cents) == expected


@pytest.mark.parametrize(
    ("before", "cents"),
    [([Payment(1), Refund(2)], [3]), ([Payment(1), Refund(1)], [1]), ([Refund(1)], [2, 3])],
)
def test_an_edit_that_leaves_an_items_class_open_is_refused(before, cents):
    with pytest.raises(ValueError, match="which item is which"):
        lines(before, cents)


def test_a_field_cannot_be_added_to_an_object_with_a_stored_class():
    with pytest.raises(ValueError, match=r"\$\[0\]: fields cannot be added to this Refund"):
        edited([Refund(1)], list[Payment], lambda _: [{"cents": 1, "iban": "DE1"}])


def test_a_value_keeps_its_class_under_a_new_key():
    assert edited({"a": Refund(1)}, dict[str, Payment], lambda old: {"b": old["a"]}) == {"b": Refund(1)}


def test_time_zones_stay_and_only_edited_fields_become_set():
    before = [Patch(name="a", at=BERLIN), Patch(name="b")]
    first, second = edited(before, list[Patch], lambda old: [old[0] | {"name": "c"}, old[1] | {"phone": "7"}])
    assert (first.at.tzinfo, first.model_fields_set) == (BERLIN.tzinfo, {"name", "at"})
    assert second.model_fields_set == {"name", "phone"}
