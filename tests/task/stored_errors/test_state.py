"""A rebuilt exception has the arguments, attributes and cause of the original, or the work is held back."""

import asyncio
import configparser
import dataclasses
import datetime as dt
import enum
import itertools
import json
import re
import smtplib
import socket
import ssl
import subprocess
import threading
import tomllib
import uuid
import xml.etree.ElementTree as ET
from collections import Counter, OrderedDict, defaultdict, deque
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from zoneinfo import ZoneInfo

import attrs
import msgspec
import numpy as np
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from flowfabric import Fatal, Retry, SignalTimeout, errors
from flowfabric.task.journal.step_values import step_bytes
from flowfabric.task.stored_errors.exceptions import StepFailure, failure_of
from tests.task.stored_errors.journal import HeldBack, loaded, raised_by, rebuilt, stored


class Colour(enum.Enum):
    RED = (1, 0, 0)


class Access(enum.IntFlag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass(frozen=True, slots=True)
class Money:
    amount: Decimal
    anything: object = None


class Point(NamedTuple):
    x: int
    y: object


class Row(msgspec.Struct, frozen=True):
    day: object


@attrs.define
class Box:
    size: tuple


class Order(pydantic.BaseModel):
    cents: int
    note: str = ""

    @pydantic.field_validator("cents")
    @classmethod
    def double(cls, cents):
        return 2 * cents


class Plain:
    def __init__(self, number):
        self._number = number

    def __eq__(self, other):
        return self._number == other._number

    __hash__ = None


class Label(str):
    __slots__ = ()


class Carrier(Exception):
    def __init__(self, *, value):
        super().__init__("carries something")
        self.value = value


class Slotted(Exception):
    __slots__ = ("__hidden", "code", "empty", "unset")

    def __init__(self, code):
        super().__init__(f"code {code}")
        self.code, self.empty, self.__hidden = code, None, 2 * code

    @property
    def hidden(self):
        return self.__hidden


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    price: Money


class Described(Exception):
    def __init__(self, lock):
        super().__init__()
        self.lock = lock

    def __str__(self):
        return f"locked: {self.lock.locked()}"


VALUES = [
    *(None, True, 7, 2**80, -0.5, float("inf"), 1j, "text", "\0\ud800", "**********", b"\xff\0", b"abc"),
    *(bytearray(b"a"), (1, (2, [3])), {1, 2}, frozenset({(1, 2)}), {"z": 1, "a": 2}, {1: "a", (2,): "b"}),
    *(
        {"$": "object", "v": 0},
        Decimal("1.10"),
        uuid.UUID(int=5),
        Path("/a/b"),
        range(3),
        dt.date(2027, 1, 4),
    ),
    dt.datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1),
    *(dt.datetime(2027, 1, 4, tzinfo=dt.UTC), dt.time(1, 2), dt.timedelta(days=-1, microseconds=1)),
    *(Colour.RED, Access.READ | Access.WRITE, Money(Decimal(5), Colour.RED), {Money(Decimal(1)): 1}),
    *(
        Point(1, (2,)),
        Row(dt.date(2027, 1, 4)),
        Box((1,)),
        Order(cents=4),
        Label("a"),
        SimpleNamespace(a=(1,)),
    ),
    *(OrderedDict(b=1, a=2), Counter("aab"), defaultdict(list, a=[1]), deque([1], maxlen=3)),
    *(np.float64(0.5), np.int32(3), np.True_, int, Order, KeyError),
]


@pytest.mark.central
@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_an_attribute_and_an_argument_keep_their_value_and_type(value):
    assert failure_of(Carrier(value=value)).lost == ()
    for made in (rebuilt(Carrier(value=value)).value, rebuilt(ValueError(value)).args[0]):
        assert (type(made), made, repr(made)) == (type(value), value, repr(value))


@given(
    st.recursive(
        st.none()
        | st.integers()
        | st.floats(allow_nan=False)
        | st.text('a$\0é"', max_size=5)
        | st.binary(max_size=4),
        lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(st.text("$v", max_size=1), inner),
    )
)
def test_any_plain_value_is_kept(value):
    assert repr(rebuilt(Carrier(value=value)).value) == repr(value)


def test_an_object_of_the_application_is_an_instance_of_its_class():
    made = rebuilt(Carrier(value=[Plain(3), Order(cents=1)])).value
    assert (type(made[0]), made[0]) == (Plain, Plain(3))
    assert made[1].model_dump(exclude_unset=True) == {"cents": 2}


ERRORS = [
    (ValueError("no such page", 7), ""),
    (KeyError("key"), ""),
    (SystemExit(3), "code"),
    (StopIteration((1,)), "value"),
    (Slotted(4), "code empty hidden"),
    (Frozen(Money(Decimal(1))), "price"),
    (OSError("only a message"), "errno strerror filename"),
    (raised_by(Path("/no/such").rename, "/other"), "errno strerror filename filename2"),
    (BlockingIOError(11, "again", 5), "errno characters_written"),
    (socket.gaierror(-2, "unknown"), "errno"),
    (raised_by(ssl.create_default_context, cadata="x"), "errno strerror"),
    (raised_by(b"a\xff".decode), "encoding object start end reason"),
    (raised_by("é".encode, "ascii"), "encoding object start end reason"),
    (raised_by(json.loads, '{"a":\n!'), "msg doc pos lineno colno"),
    (raised_by(compile, "1 +", "file", "exec"), "msg filename lineno offset text"),
    (raised_by(__import__, "no_such_module"), "name path msg"),
    (raised_by(getattr, threading.Lock(), "nothing"), "name"),
    (raised_by(re.compile, "("), "msg pattern pos"),
    (raised_by(tomllib.loads, "="), ""),
    (raised_by(ET.fromstring, "<"), "code position"),
    (raised_by(configparser.ConfigParser().get, "a", "b"), "section message"),
    (raised_by(Decimal, "x"), ""),
    (smtplib.SMTPRecipientsRefused({"a@example.com": (550, b"unknown")}), "recipients"),
    (asyncio.IncompleteReadError(b"ab", 5), "partial expected"),
    (subprocess.CalledProcessError(2, ["ls", Path("x")], b"out", b"\xff"), "returncode cmd stdout stderr"),
    (subprocess.TimeoutExpired("sleep 9", 0.5), "cmd timeout stdout"),
    (errors.RunFailed("it broke", category="fatal"), "message details code"),
    (errors.BudgetExceeded(name="team", hard_limit=5), "message details"),
    (errors.InvalidInput(field="lane", rule="too long"), "field rule"),
    (Retry("later", category="rate", after=dt.timedelta(seconds=3)), "category after delay_ms instant_ms"),
    (Retry(after=dt.datetime(2027, 1, 4, tzinfo=dt.UTC)), "after delay_ms instant_ms"),
    (Fatal("never"), ""),
    (SignalTimeout("too late"), "errno"),
]


@pytest.mark.parametrize(("error", "names"), ERRORS, ids=[type(error).__name__ for error, _ in ERRORS])
def test_an_exception_is_rebuilt_as_it_was(error, names):
    for made in (rebuilt(error), rebuilt(rebuilt(error))):
        assert (type(made), str(made), repr(made)) == (type(error), str(error), repr(error))
        for name in ("args", *names.split()):
            assert getattr(made, name) == getattr(error, name), name


def test_causes_notes_groups_and_shared_references_are_kept():
    root = OSError(28, "full")
    inner = Carrier(value=root)
    inner.__cause__, inner.itself = root, inner
    inner.add_note("on the second disk")
    group = ExceptionGroup("two", [inner, ExceptionGroup("one", [KeyError(1)])])
    group.__context__ = ValueError("before")
    made = rebuilt(group)
    first, second = made.exceptions
    assert (type(made), made.message, str(made)) == (ExceptionGroup, "two", str(group))
    assert first.value is first.__cause__
    assert first.itself is first
    assert (first.__cause__.errno, first.__notes__) == (28, ["on the second disk"])
    assert (second.exceptions[0].args, repr(made.__context__)) == ((1,), "ValueError('before')")
    assert (made.__suppress_context__, first.__suppress_context__) == (False, True)


USES = [bool, len, iter, hash, str, int, json.loads, lambda one: one == 1, lambda one: one[0]]
USES += [lambda one: "a" in one, lambda one: 1 + one, lambda one: f"{one}", lambda one: one.upper()]


@pytest.mark.parametrize("use", USES)
def test_using_an_attribute_that_was_too_large_holds_back(use):
    error = Carrier(value="x" * 2_000_000)
    error.code = 7
    assert failure_of(error).lost == ("value (str)",)
    for made in (rebuilt(error), rebuilt(rebuilt(error))):
        assert (type(made), made.code) == (Carrier, 7)
        with pytest.raises(HeldBack, match="the handler uses value"):
            use(made.value)


def test_a_library_object_keeps_its_public_data_and_holds_back_at_its_methods():
    thread = threading.Timer(5.0, print)
    assert failure_of(Carrier(value=thread)).lost == ("value (Timer)",)
    for made in (rebuilt(Carrier(value=thread)), rebuilt(rebuilt(Carrier(value=thread)))):
        assert isinstance(made.value, threading.Timer)
        assert (made.value.interval, repr(made.value)) == (5.0, repr(thread))
        with pytest.raises(HeldBack, match=r"value\.start \(threading\.Timer\)"):
            made.value.start()


def test_a_message_that_needs_an_unstored_attribute_is_the_same():
    made = rebuilt(Described(threading.Lock()))
    assert (made.__class__, type(made).__name__, str(made)) == (Described, "Described", "locked: False")
    with pytest.raises(HeldBack):
        made.lock.locked()


def causes(length):
    links = [ValueError("x" * 3_000) for _ in range(length)]
    for error, cause in itertools.pairwise(links):
        error.__cause__ = cause
    return links[0]


def circular():
    items = []
    items.append(items)
    return items


EXTREMES = {
    "long message": lambda: ValueError("\0" * 3_000_000),
    "long document": lambda: raised_by((b"a" * 3_000_000 + b"\xff").decode),
    "many items": lambda: Carrier(value=list(range(200_000))),
    "many objects": lambda: Carrier(value=[Money(Decimal(number)) for number in range(6_000)]),
    "many members": lambda: ExceptionGroup("all", [ValueError("x" * 500) for _ in range(2_000)]),
    "many causes": lambda: causes(2_000),
    "circular list": lambda: Carrier(value=circular()),
    "failing str": lambda: Carrier(value=Described(None)),
}


@pytest.mark.parametrize("name", EXTREMES)
def test_an_extreme_exception_is_stored_within_the_limit_and_keeps_its_class(name):
    error = EXTREMES[name]()
    made = rebuilt(error)
    assert isinstance(made, type(error))
    assert str(made)[:1_000] == str(error)[:1_000]
    assert bool(failure_of(error).lost) == (name != "failing str")


@pytest.mark.slow
def test_reading_a_member_beyond_the_size_limit_holds_the_execution_back():
    made = rebuilt(ExceptionGroup("all", [OSError(5, "x" * 500) for _ in range(2_000)]))
    assert len(made.subgroup(OSError).exceptions) == 2_000
    assert made.exceptions[0].errno == 5
    with pytest.raises(HeldBack):
        _ = made.exceptions[-1].errno


@pytest.mark.slow
def test_a_group_whose_members_cannot_even_be_listed_holds_back():
    data = stored(ExceptionGroup("all", [ValueError() for _ in range(10_000)]))
    with pytest.raises(HeldBack, match="ExceptionGroup cannot be rebuilt"):
        loaded(data)


def earlier(kind, **fields):
    """A failure with only the fields that earlier releases know."""
    classes = tuple((base.__module__, base.__qualname__) for base in kind.__mro__[:-1])
    return StepFailure(classes=classes, text="text", **fields)


def test_failures_of_earlier_releases_are_rebuilt():
    members = (earlier(FileNotFoundError, args=(2, "gone")), earlier(Carrier, attributes={"value": [1]}))
    made = loaded(step_bytes("step", earlier(ExceptionGroup, args=("two",), members=members), StepFailure))
    assert [type(member) for member in made.exceptions] == [FileNotFoundError, Carrier]
    assert (made.exceptions[0].errno, made.exceptions[1].value) == (2, [1])


def test_a_failure_of_an_earlier_release_whose_class_is_gone_holds_back():
    failure = StepFailure(classes=((__name__, "Refused"), *earlier(Exception).classes), text="no")
    with pytest.raises(HeldBack, match="Refused"):
        loaded(step_bytes("step", failure, StepFailure))
