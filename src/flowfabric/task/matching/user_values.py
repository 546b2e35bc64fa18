"""Looking into a user's objects and closures without running any of their code."""

import dis
import functools
import gc
import inspect
from collections import UserDict, UserList, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import PurePath
from types import (
    CodeType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    SimpleNamespace,
)
from typing import Any, Final
from uuid import UUID

from flowfabric.codec.json_form import field_keys
from flowfabric.util.classes import DICTS

SCALARS: Final = (
    str,
    int,
    float,
    complex,
    bytes,
    type(None),
    Decimal,
    Fraction,
    UUID,
    PurePath,
    Enum,
    range,
    date,
    time,
    timedelta,
)
SEQUENCES: Final = (list, tuple, deque, bytearray, UserList)
SETS: Final[tuple[type[Any], ...]] = (set, frozenset, type({}.keys()), type({}.values()), type({}.items()))
MAPPINGS: Final[tuple[type[Any], ...]] = (*DICTS, UserDict, MappingProxyType)
ADDRESS_MODULES: Final = ("ipaddress", "pydantic.networks")


def follow(
    value: Any,
    path: list[str],
    is_shared: Callable[[Any], bool],
    read: Callable[[Any], dict[str, Any] | None],
) -> Any:
    """Return the part of a value that a path selects. A method or a property selects the whole object.

    ``read`` returns a record's fields.
    """
    for name in path:
        fields = value if type(value) in DICTS else read(value)
        if (
            is_shared(value)
            or fields is None
            or name not in fields
            or (fields is value and hasattr(dict, name))
        ):
            break
        value = fields[name]
    return value


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the attributes in an object's dict and slots, without running its code."""
    try:
        attributes: dict[str, Any] = dict(object.__getattribute__(value, "__dict__"))
    except AttributeError, TypeError:
        attributes = {}
    kind: Any = type(value)
    for name, slot in _slots_of(kind):
        with suppress(AttributeError):
            attributes[name] = slot.__get__(value)
    return attributes


@functools.lru_cache(1_024)
def _slots_of(kind: type) -> list[tuple[str, MemberDescriptorType]]:
    members = (item for base in kind.__mro__ if "__slots__" in vars(base) for item in vars(base).items())
    return [(name, slot) for name, slot in members if type(slot) is MemberDescriptorType]


def record_fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a record, such as a dataclass, or None for any other value.

    A field that is not stored in the record, because an ORM would have to load it, has its plain default or
    is None.
    """
    kind: Any = type(value)
    if issubclass(kind, SimpleNamespace):
        return attributes_of(value)
    if (names := field_keys(kind)) is None:
        return None
    stored = attributes_of(value)
    if stored.keys() == names.keys():
        return stored
    fields = {name: stored[name] if name in stored else _default_of(kind, name) for name in names}
    return fields | (stored.get("__pydantic_extra__") or {})


@functools.lru_cache(1_024)
def _default_of(kind: type, name: str) -> Any:
    default = inspect.getattr_static(kind, name, None)
    return default if issubclass(type(default), SCALARS) else None


def members_of(value: Any) -> Collection[Any]:
    """Return the members of one of the ``SEQUENCES`` or ``SETS``, without the methods of a subclass."""
    if type(value) in (list, tuple):
        members: Collection[Any] = value
        return members
    base: Any = next(kind for kind in SEQUENCES + SETS if kind in type(value).__mro__)
    return members_of(attributes_of(value)["data"]) if base is UserList else list(base.__iter__(value))


def items_of(value: Any) -> dict[Any, Any]:
    """Return the items of one of the ``MAPPINGS``, without the methods of a subclass."""
    if type(value) is dict:
        return value
    if type(value) is MappingProxyType:
        return items_of(gc.get_referents(value)[0])
    for base in DICTS:
        if base in type(value).__mro__:
            return dict(base.items(value))
    return items_of(attributes_of(value)["data"])


def is_scalar(kind: type) -> bool:
    """Return whether ``scalar_text`` takes the values of a class."""
    return issubclass(kind, SCALARS) or kind.__module__ in ADDRESS_MODULES


def scalar_text(value: Any) -> str:
    """Return a text that is equal for equal scalars of one class, without the methods of a subclass."""
    kind: Any = type(value)
    return _text_function(kind)(value)


@functools.lru_cache(1_024)
def _text_function(kind: Any) -> Callable[[Any], str]:
    if issubclass(kind, Enum):
        return lambda member: str(member._name_)
    if issubclass(kind, int):
        return hex  # Decimal digits have a limit.
    base: Any = next((one for one in (datetime, *SCALARS) if issubclass(kind, one)), kind)
    text: Callable[[Any], str] = base.__repr__ if base in (float, complex, bytes) else base.__str__
    return getattr(base, "isoformat", text)


def closure_of(function: Any) -> dict[str, Any]:
    """Return the values of a function's closure variables, by name."""
    values = {}
    if isinstance(function, FunctionType):
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable is not assigned yet.
                values[name] = cell.cell_contents
    return values


@functools.lru_cache(1_024)
def closure_paths(code: CodeType) -> list[list[Any]]:
    """Return each use of a closure variable, with the attributes and constant keys that follow it.

    So ``lambda: refund(order.cents)`` is not changed by the order's address. Unknown bytecode ends a path
    early, and then more is compared.
    """
    instructions = list(dis.get_instructions(code))
    paths = [
        [one.argval, *_selectors(instructions, index + 1)]
        for index, one in enumerate(instructions)
        if one.opname in ("LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF")
    ]
    return paths + [
        path for inner in code.co_consts if isinstance(inner, CodeType) for path in closure_paths(inner)
    ]


def _selectors(instructions: list[dis.Instruction], index: int) -> Iterator[Any]:
    while index + 1 < len(instructions):
        one, following = instructions[index : index + 2]
        is_subscript = following.opname == "BINARY_SUBSCR" or following.argrepr == "[]"
        if one.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            index += 1
        elif one.opname == "LOAD_CONST" and type(one.argval) is str and is_subscript:
            index += 2
        else:
            return
        yield one.argval
