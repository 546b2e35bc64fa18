"""The stored form of an exception: a table of objects and a table of their classes.

A value is plain JSON or ``{"$": tag, "v": data}``. Objects refer to each other by index, so shared and
circular references are kept.
"""

from typing import Any, Final, Literal, TypeAlias

import msgspec

TAG: Final = "$"

Lookup: TypeAlias = Literal["name", "local", "generated"]
"""The method by which a stored class is found again.

A class is looked up by name in its module, inside a function, or among the classes generated at run time.
"""

ClassName: TypeAlias = tuple[str, str, Lookup]
"""A class's module, qualified name and lookup method."""


class StoredClass(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored description of a class.

    For an exception class, it has enough detail to build a substitute if the class cannot be found.
    """

    mro: tuple[ClassName, ...]
    constants: dict[str, Any] = {}
    """Public class attributes that are numbers or short strings."""
    methods: tuple[str, ...] = ()
    """The names of the public class attributes that are not in ``constants``."""

    @property
    def name(self) -> str:
        """The class's full name, for messages."""
        module, qualname, _ = self.mro[0]
        return qualname if module == "builtins" else f"{module}.{qualname}"


class StoredObject(msgspec.Struct, kw_only=True, omit_defaults=True):
    """An exception, or an object that it refers to."""

    cls: int
    form: Literal["exception", "instance", "snapshot", "omitted"]
    """The form in which the object is stored.

    An ``exception`` or ``instance`` is stored in full. For a ``snapshot``, only the public data is stored,
    and for ``omitted``, only the class.
    """
    content: Any = None
    """The ``args`` of an exception, the items of a collection, or the value of an enum member."""
    fields: dict[str, Any] = {}
    text: str | None = None
    """The result of ``str()`` on the object."""
    shown: str | None = None
    """The result of ``repr()`` on the object. It is stored only if ``form`` is ``snapshot``."""
    members: tuple[int, ...] = ()
    cause: int | None = None
    context: int | None = None
    suppress_context: bool = False


def tagged(tag: str, data: Any) -> dict[str, Any]:
    """Return the stored form of a value that has no JSON type: its data, with a tag that names the type."""
    return {TAG: tag, "v": data}


def printable(text: str) -> str:
    """Escape lone surrogates in a text, since JSON cannot hold them."""
    return text.encode(errors="backslashreplace").decode()
