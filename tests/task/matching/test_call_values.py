"""Reading the values of a call or a compensation misses no change, is bounded, and runs no code of theirs."""

from collections import OrderedDict, UserDict, UserList, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from types import MappingProxyType, SimpleNamespace
from uuid import UUID

import msgspec
import pydantic
import pytest

from flowfabric.task.matching import call_values
from flowfabric.task.matching.bound_values import bound_digest
from flowfabric.task.matching.call_values import PATHS_MAX, UNKNOWN, values_of_call
from flowfabric.task.matching.format_4.bound_values import format_4_digest
from flowfabric.task.matching.sources import Sources
from tests.system.growth.costs import counting


@dataclass(eq=False)
class Service:
    number: int
    links: list = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Seat:
    number: int


class Ticket(msgspec.Struct):
    number: int


class Order(pydantic.BaseModel, extra="allow"):
    number: int = 0


Level = Enum("Level", "LOW HIGH")


def linked(number, count=30):
    services = [Service(0) for _ in range(count)]
    for index, service in enumerate(services):
        service.links = services[max(index - 2, 0) : index + 3]
    services[-1].number = number
    return services[0]


def nested(number, depth=50):
    return [nested(number, depth - 1)] if depth else number


def table(number, rows=3_000):
    return [{"id": index, "cents": number * (index == rows // 2)} for index in range(rows)]


MAKERS = {
    **{
        kind.__name__: kind for kind in (int, float, complex, str, bytes, bytearray, range, Decimal, Fraction)
    },
    **{kind.__name__: kind for kind in (timedelta, ip_address, Level, Seat, Ticket, linked, nested, table)},
    **{kind.__name__: lambda n, kind=kind: kind([0, n]) for kind in (list, tuple, set, deque, UserList)},
    **{
        kind.__name__: lambda n, kind=kind: kind({"n": n})
        for kind in (OrderedDict, UserDict, MappingProxyType)
    },
    "huge": lambda n: 10**5_000 + n,
    "surrogate": lambda n: f"\ud800 {n}",
    "spaces": lambda n: "a" + " " * n + "b",
    "last word": lambda n: "word " * 100 + str(n),
    "date": lambda n: date(2030, 1, n),
    "hour": lambda n: datetime(2030, 1, 1, n, tzinfo=UTC),
    "uuid": lambda n: UUID(int=n),
    "path": lambda n: Path(str(n)),
    "url": lambda n: pydantic.AnyUrl(f"https://example.org/{n}"),
    "model": lambda n: Order(number=n),
    "extra field": lambda n: Order(other=n),
    "namespace": lambda n: SimpleNamespace(n=n),
    "set of records": lambda n: {Seat(0), Seat(n)},
    "keys": lambda n: {(0, n): None, "a": None},
    "mixed": lambda n: [None, "a", [n], {"a": 1}],
    "uneven rows": lambda n: [{"a": 1}, {"a": 1, "b": n}, {}],
    "moved key": lambda n: [{"a": None}, {}][:: 3 - 2 * n],
    "wide": lambda n: {str(a): {str(b): n * (a == b == 9) for b in range(30)} for a in range(30)},
    "class": lambda n: (Seat, Ticket)[n - 1],
    "closure": lambda n: lambda: n,
}


def of_call(value, large=None):
    return values_of_call(0, partial(print, value), sources, {} if large is None else large, {})[0]


def of_compensation(value):
    return bound_digest(partial(print, value), sources())


def sources():
    return Sources(print, {}, {})


both = pytest.mark.parametrize("read", [of_call, of_compensation])


@pytest.mark.central
@both
@pytest.mark.parametrize("name", MAKERS)
def test_only_equal_values_have_equal_digests(read, name):
    assert read(MAKERS[name](1)) == read(MAKERS[name](1)) != read(MAKERS[name](2))


@both
@pytest.mark.parametrize("kind", [set, dict.fromkeys, lambda keys: dict.fromkeys(map(str, keys))])
def test_the_order_of_a_set_or_a_dict_does_not_count(read, kind):
    assert read(kind([0, 8, 16])) == read(kind([16, 8, 0]))


@both
@pytest.mark.parametrize("base", [object, list, tuple, dict, set, deque, str, int, float, Decimal, UserDict])
def test_no_method_of_a_value_is_called(read, base):
    calls = []
    names = [
        "__getattr__",
        "__iter__",
        "__len__",
        "__bool__",
        "__str__",
        "__repr__",
        "__eq__",
        "items",
        "keys",
    ]
    value = type("Spy", (base,), dict.fromkeys(names, lambda *_: calls.append(base)))()
    assert read([value]) == read([value])
    assert calls == []


@pytest.mark.central
@both
def test_a_longer_table_takes_no_more_calls(read):
    def cost(rows):
        with counting() as costs:
            read(table(1, rows))
        return costs.total()

    assert cost(4_000) <= cost(2_000) + 20


def test_a_line_reads_a_large_collection_again_only_if_a_member_is_replaced():
    rows, large = table(1), {}
    first = of_call(rows, large)
    rows[0]["cents"] = 5
    assert of_call(rows, large) == first
    rows[0] = rows[0].copy()
    assert of_call(rows, large) == of_call(rows) != first


def test_a_call_has_a_bounded_number_of_digests():
    assert len(of_call(MAKERS["wide"](1))) <= PATHS_MAX + 2


def test_what_lies_beyond_the_limits_is_unknown(monkeypatch):
    monkeypatch.setattr(call_values, "MEMBERS_MAX", 100)
    assert UNKNOWN in of_call(table(1))
    assert of_compensation(table(1)) != of_compensation(table(1))


def test_the_digest_of_format_4_is_as_it_was_stored():
    value = [linked(1, 4), table(1, 200), Level.LOW, {1.5, "a"}, date(2030, 1, 1), Order(other=1)]
    assert format_4_digest(partial(print, value), sources()).hex()[:16] == "a11f06d985718dfc"


@pytest.mark.slow
def test_many_short_collections_count_as_a_large_one():
    pages, large = [table(1, 200) for _ in range(200)], {}
    first = of_call(pages, large)
    pages[0][0]["cents"] = 5
    assert of_call(pages, large) == first
    pages[0][0] = pages[0][0].copy()
    assert of_call(pages, large) != first
