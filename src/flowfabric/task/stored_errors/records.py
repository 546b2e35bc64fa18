"""The stored form of an exception: a table of objects and a table of their classes.

A value is plain JSON or ``{"$": tag, "v": data}``. Objects refer to each other by index, so shared and
circular references are kept.
"""

from __future__ import annotations

from typing import Any, Final, Literal, TypeAlias

import msgspec

TAG: Final = "$"

Lookup: TypeAlias = Literal["name", "local", "generated"]
"""How a class is found: by its name in its module, as defined inside a function, or as made at run time."""

ClassName: TypeAlias = tuple[str, str, Lookup]
"""Module, qualified name and lookup."""


class StoredClass(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A class, with enough of it to make a stand-in for an exception class."""

    mro: tuple[ClassName, ...]
    constants: dict[str, Any] = {}
    """Public class attributes that are numbers or short strings."""
    methods: tuple[str, ...] = ()
    """The names of its other public class attributes."""

    @property
    def name(self) -> str:
        """The full name, for messages."""
        module, qualname, _ = self.mro[0]
        return qualname if module == "builtins" else f"{module}.{qualname}"


class StoredObject(msgspec.Struct, kw_only=True, omit_defaults=True):
    """An exception, or an object that it refers to."""

    cls: int
    form: Literal["exception", "instance", "snapshot", "omitted"]
    """A snapshot has only public attributes. Of an omitted object, only the class is known."""
    content: Any = None
    """The ``args`` of an exception, the items of a collection, or the value of an enum member."""
    fields: dict[str, Any] = {}
    text: str | None = None
    """``str()`` of it."""
    shown: str | None = None
    """``repr()`` of a snapshot."""
    members: tuple[int, ...] = ()
    cause: int | None = None
    context: int | None = None
    suppress_context: bool = False


def tagged(tag: str, data: Any) -> dict[str, Any]:
    """The stored form of a value that JSON does not have."""
    return {TAG: tag, "v": data}


def printable(text: str) -> str:
    """The text without lone surrogates, which JSON cannot hold."""
    return text.encode(errors="backslashreplace").decode()
