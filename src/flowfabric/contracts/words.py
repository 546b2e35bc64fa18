"""The words of the contracts: enumerations that a newer release may add to.

What we are asked for must be in words that we know. An answer of a newer server may have others, and
whoever reads it can mostly go on: inside of ``unknown_words_kept`` they become members by themselves.
"""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from enum import StrEnum
from functools import cache
from typing import TYPE_CHECKING, Final, Self

from msgspec.structs import force_setattr

if TYPE_CHECKING:
    from collections.abc import Iterator

    from msgspec import Struct


_keeps_unknown: Final = ContextVar("keeps_unknown", default=False)


class Word(StrEnum):
    """An enumeration whose members are texts."""

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        if not (_keeps_unknown.get() and isinstance(value, str)):
            return None
        member = str.__new__(cls, value)
        member._name_ = member._value_ = value
        return member


class OpenWord:
    """Marks a text field that takes the members of an enumeration as well as any other text."""


def promote_to_word(struct: Struct, field: str, known: type[Word]) -> None:
    """Replace the text in a new struct's field by the member that equals it, so that ``is`` works."""
    text = getattr(struct, field)
    if type(text) is str and (member := _members_by_value(known).get(text)) is not None:
        force_setattr(struct, field, member)


@cache
def _members_by_value(known: type[Word]) -> dict[str, Word]:
    return {member.value: member for member in known}


@contextmanager
def unknown_words_kept() -> Iterator[None]:
    """Take every text for a word, for as long as the context is open.

    >>> from flowfabric.contracts.states import PublicState
    >>> with unknown_words_kept():
    ...     PublicState("resting")
    <PublicState.resting: 'resting'>
    """
    before = _keeps_unknown.set(True)
    try:
        yield
    finally:
        _keeps_unknown.reset(before)
