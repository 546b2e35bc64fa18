"""The JSON form of scalar values that msgspec does not support.

These are subclasses of plain types (Django's ``SafeString``, pandas' ``Timestamp``), paths, IP addresses,
NumPy scalars, and classes that define their own Pydantic schema, such as ``HttpUrl``. This module imports
none of those libraries: if such a value exists, its library is already imported.
"""

import functools
import inspect
import sys
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

import msgspec

_COPIES: Final[dict[type[Any], Callable[[Any, Any], Any]]] = {
    str: lambda kind, value: kind(str.__str__(value)),
    int: lambda kind, value: kind(int.__int__(value)),
    float: lambda kind, value: kind(float.__float__(value)),
    bytes: lambda kind, value: kind(memoryview(value).tobytes()),
    Decimal: lambda kind, value: kind(value),
    UUID: lambda kind, value: kind(str(value)),
    datetime: lambda kind, value: kind(*value.timetuple()[:6], value.microsecond, tzinfo=value.tzinfo),
    date: lambda kind, value: kind(value.year, value.month, value.day),
    time: lambda kind, value: kind(value.hour, value.minute, value.second, value.microsecond, value.tzinfo),
    timedelta: lambda kind, value: kind(
        days=value.days, seconds=value.seconds, microseconds=value.microseconds
    ),
}
"""Maps each plain type to a function that converts a value to that type or to one of its subclasses."""

_NUMPY_BASES: Final = {"b": bool, "i": int, "u": int, "f": float, "M": str}
"""The plain type of a NumPy scalar, by the ``kind`` of its dtype."""


def plain_scalar(value: Any) -> Any:
    """Return the plain value to encode instead of ``value``, or ``NotImplemented`` if there is none."""
    kind: Any = type(value)
    # msgspec calls this function with a bool only if the bool is a mapping key, which must be a string.
    if kind is bool:
        return "true" if value else "false"
    if (base := _numpy_base(kind) or _text_base(kind)) is not None:
        return base(value)
    if (base := _plain_base(kind)) is not None:
        plain = _COPIES[base](base, value)
        return plain.replace(fold=1) if base is datetime and value.fold else plain
    if _has_pydantic_schema(kind):
        return _adapter(kind).dump_python(value, mode="json")
    if (kind.__module__, kind.__name__) == ("django.utils.functional", "__proxy__"):
        # Reject a Django lazy plural string whose count has not been supplied yet, because it renders as "".
        # Such a string is recognised by its custom `__reduce__` method.
        return str(value) if hasattr(kind, "casefold") and "__reduce__" not in vars(value) else NotImplemented
    return NotImplemented


def is_scalar(kind: Any) -> bool:
    """Return whether ``read_scalar`` can create instances of this class."""
    kind = _concrete(kind)
    return inspect.isclass(kind) and bool(
        _numpy_base(kind) or _text_base(kind) or _plain_base(kind) or _has_pydantic_schema(kind)
    )


def read_scalar(kind: Any, value: Any) -> Any:
    """Create an instance of ``kind`` from parsed JSON.

    Raises:
        ValueError, TypeError: the value is not valid for that class.
    """
    kind = _concrete(kind)
    if _has_pydantic_schema(kind):
        return _adapter(kind).validate_json(msgspec.json.encode(value))
    if (base := _numpy_base(kind) or _text_base(kind)) is not None:
        try:
            return kind(msgspec.convert(value, base))
        except OverflowError as error:
            raise ValueError(str(error)) from None
    base = _plain_base(kind)
    assert base is not None
    return _COPIES[base](kind, msgspec.convert(value, base))


def _concrete(kind: Any) -> Any:
    """Return the concrete class to use for an abstract NumPy type, such as ``float64`` for ``floating``.

    Abstract types occur in annotations, for example as the return type of ``mean``.
    """
    numpy = sys.modules.get("numpy")
    if numpy is not None and kind is numpy.floating:
        return numpy.float64
    return numpy.int64 if numpy is not None and kind in (numpy.integer, numpy.signedinteger) else kind


def _plain_base(kind: type[Any]) -> type[Any] | None:
    return next((base for base in _COPIES if issubclass(kind, base)), None)


def _text_base(kind: type[Any]) -> type[Any] | None:
    return str if issubclass(kind, PurePath) or kind.__module__ == "ipaddress" else None


def _numpy_base(kind: type[Any]) -> type[Any] | None:
    numpy = sys.modules.get("numpy")
    if numpy is None or kind not in numpy.sctypeDict.values() or kind is numpy.longdouble:
        return None
    return _NUMPY_BASES.get(numpy.dtype(kind).kind)


def _has_pydantic_schema(kind: type[Any]) -> bool:
    """Return whether a class defines its own Pydantic schema.

    The result is false for Pydantic's secret types, because they are encoded as asterisks.
    """
    return (
        "pydantic" in sys.modules
        and hasattr(kind, "__get_pydantic_core_schema__")
        and not hasattr(kind, "get_secret_value")
    )


@functools.lru_cache(256)
def _adapter(kind: Any) -> Any:
    return sys.modules["pydantic"].TypeAdapter(kind)
