"""String enumerations that newer releases may extend.

Requests must use known values. A response from a newer server may contain unknown values, which a client can
usually tolerate: inside ``unknown_words_kept``, they are decoded as ad hoc members.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import StrEnum
from functools import cache
from typing import Final, Self

from msgspec import Struct
from msgspec.structs import force_setattr

_keeps_unknown: Final = ContextVar("flowfabric_keeps_unknown", default=False)


class Word(StrEnum):
    """A string enumeration that accepts unknown values while the ``unknown_words_kept`` context is active."""

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        if not (_keeps_unknown.get() and isinstance(value, str)):
            return None
        member = str.__new__(cls, value)
        member._name_ = member._value_ = value
        return member


class OpenWord:
    """Marks a string field that accepts both the members of an enumeration and any other string."""


def promote_to_word(struct: Struct, field: str, known: type[Word]) -> None:
    """Convert a string field of a newly constructed struct to the matching member of the enum ``known``.

    Callers can then compare the field with ``is``. A string that matches no member is left unchanged.
    """
    text = getattr(struct, field)
    if type(text) is str and (member := _members_by_value(known).get(text)) is not None:
        force_setattr(struct, field, member)


@cache
def _members_by_value(known: type[Word]) -> dict[str, Word]:
    return {member.value: member for member in known}


@contextmanager
def unknown_words_kept() -> Iterator[None]:
    """Make every ``Word`` enumeration accept unknown values while the context is active.

    >>> from flowfabric.contracts.states import PublicState
    >>> with unknown_words_kept():
    ...     PublicState("resting")
    <PublicState.resting: 'resting'>
    """
    token = _keeps_unknown.set(True)
    try:
        yield
    finally:
        _keeps_unknown.reset(token)
