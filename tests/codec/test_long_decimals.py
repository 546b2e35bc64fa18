"""A JSON number reaches a ``Decimal`` with all its digits, wherever Pydantic takes part."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any

import pytest
from pydantic import AliasChoices, BaseModel, Field, RootModel, field_validator

from flowfabric.codec import decode_value

LONG = "1.000000000000000001"


class Payment(BaseModel):
    amount: Decimal
    rate: float = 0
    note: Any = None


class Renamed(BaseModel, strict=True):
    amount: Annotated[Decimal | None, Field(alias="amountEth", gt=0)] = None
    fee: Decimal = Field(Decimal(0), validation_alias=AliasChoices("gas", "tip"))


class Nested(BaseModel):
    parts: dict[str, list[tuple[float, Decimal]]]


@dataclass
class Order:
    payment: Payment


class Amounts(RootModel[list[Decimal]]):
    pass


@pytest.mark.parametrize("number", [LONG, "12345678901234567890.123", "-9007199254740993.0", "1e-400"])
@pytest.mark.parametrize(
    ("kind", "document", "amount_of"),
    [
        (Payment, '{"amount":%s}', lambda value: value.amount),
        (Payment, '{"note":["1.5 \\" 2",3,-Infinity],"amount":%s}', lambda value: value.amount),
        (Payment | Nested | None, '{"amount":%s}', lambda value: value.amount),
        (list[Payment], '[{"amount":1},{"amount":%s}]', lambda value: value[1].amount),
        (Order, '{"payment":{"amount":%s}}', lambda value: value.payment.amount),
        (Renamed, '{"tip":%s}', lambda value: value.fee),
        (Nested, '{"parts":{"a":[[1.5,%s]]}}', lambda value: value.parts["a"][0][1]),
        (Amounts, "[%s]", lambda value: value.root[0]),
    ],
)
def test_a_decimal_gets_all_digits(kind, document, amount_of, number):
    assert amount_of(decode_value((document % number).encode(), "json", kind)) == Decimal(number)


def test_an_alias_gets_all_digits():
    assert decode_value(f'{{"amountEth":{LONG}}}'.encode(), "json", Renamed).amount == Decimal(LONG)


def test_other_fields_still_get_numbers():
    payment = decode_value(f'{{"rate":{LONG},"note":{LONG},"amount":{LONG}}}'.encode(), "json", Payment)
    assert (payment.rate, payment.note, payment.amount) == (1.0, 1.0, Decimal(LONG))


def test_a_validator_gets_a_number_that_a_float_can_hold():
    class Price(BaseModel):
        amount: Decimal

        @field_validator("amount", mode="before")
        @classmethod
        def from_cents(cls, cents):
            return round(cents) / 100

    assert decode_value(b'{"amount":1250.0000000000002}', "json", Price).amount == Decimal("12.5")
