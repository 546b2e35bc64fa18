"""The search for a part of a value that decoding has changed."""

import json
from decimal import Decimal

import pytest

from flowfabric.codec.lost_types import VALUES_MAX, first_change

PRICE = ("value", "Decimal", "str")


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ([(1, "a", Decimal(2))] * 5_000, PRICE),
        ([(1, "a")] * 5_000, None),
        ({"ids": list(range(5_000)), "total": Decimal(2)}, PRICE),
        ({"a": ((), [(1,)]), "b": {7: Decimal(2)}}, ("key", "int", "str")),
        ([*range(VALUES_MAX - 2), Decimal(2)], PRICE),
        ([*range(VALUES_MAX - 1), Decimal(2)], None),
        ({**{str(key): () for key in range(VALUES_MAX)}, "total": Decimal(2)}, None),
    ],
)
def test_the_first_change_is_found_among_a_thousand_values(value, change):
    assert first_change(value, json.loads(json.dumps(value, default=str))) == change
