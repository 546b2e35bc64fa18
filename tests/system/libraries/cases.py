"""The description of a library under test. Each library's step does the same: it books a key."""

import inspect
import secrets
from collections.abc import Callable
from datetime import date
from decimal import Decimal
from typing import Any, NamedTuple

import pydantic

SECRET = "planted-Marker-4711"


class Receipt(pydantic.BaseModel):
    key: str
    amount: Decimal
    day: date

    @classmethod
    def of(cls, key):
        return cls(key=key, amount=Decimal("1.10"), day=date(2027, 1, 4))


class Case(NamedTuple):
    step: Callable[[str, bool], Any]
    """Books a key and returns its receipt; with ``refused`` it lets the library raise."""
    error: type[Exception]
    read: Callable[[Any], Any]
    """What a handler reads from the error."""
    expected: Any
    effects: Callable[[str], int]
    """How often a key was booked, according to the server."""
    prepare: Callable[[], Any]


def new_key(delay_ms=0):
    """A key that no other test has. Booking it takes this long."""
    return f"{secrets.token_hex(4)}-{delay_ms}"


def delay_s(key):
    return int(key.partition("-")[2]) / 1_000


def off_the_loop(task, case):
    """The task for a step of an async handler. With a timeout, a blocking function runs in a thread."""
    return task if inspect.iscoroutinefunction(case.step) else task.with_options(timeout=60)
