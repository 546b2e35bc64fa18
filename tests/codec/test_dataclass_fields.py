"""Dataclasses whose fields are described with Pydantic's ``Field``."""

import dataclasses

import pydantic
import pytest

from flowfabric.codec import Undecodable, decode_accepted, decode_value, encode_value


@pytest.fixture(params=[pydantic.dataclasses.dataclass, dataclasses.dataclass])
def order(request):
    @request.param
    class Order:
        item: str = pydantic.Field(alias="itemId")
        count: int = pydantic.Field(3, gt=0)
        notes: list[str] = pydantic.Field(default_factory=lambda: ["new"])
        gift: bool = False

        def __post_init__(self):
            self.summary = f"{self.count} {self.notes}"

    return Order


def test_an_omitted_field_gets_the_default_of_its_field(order):
    [read] = decode_value(b'{"a": [{"itemId": "lamp"}]}', "json", dict[str, list[order | None]])["a"]
    assert vars(read) == {"item": "lamp", "count": 3, "notes": ["new"], "gift": False, "summary": "3 ['new']"}
    assert encode_value(read, order) == (b'{"item":"lamp","count":3,"notes":["new"],"gift":false}', "json")


def test_a_missing_or_invalid_field_is_refused_unless_it_was_accepted_before(order):
    invalid = b'{"item": "lamp", "count": 0}'
    for data, reason in ((b"{}", "'item' is missing"), (invalid, "count: expected more than 0")):
        with pytest.raises(Undecodable, match=reason):
            decode_value(data, "json", order)
    assert decode_accepted(invalid, "json", order).summary == "0 ['new']"


def test_a_validator_does_not_change_a_sent_instance_again():
    @pydantic.dataclasses.dataclass
    class Price:
        cents: int = pydantic.Field(0, ge=0)

        @pydantic.field_validator("cents")
        @classmethod
        def from_euros(cls, value):
            return value * 100

    assert decode_value(*encode_value(Price(2), Price), Price).cents == 200
