"""The label of one value whose class JSON does not show, and the conversion that a label stands for.

A label names one of a few standard classes, or an enum. No label imports anything or selects any other class.
"""

import base64
import functools
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

import msgspec

from flowfabric.codec.json_form import write_json, zone_name
from flowfabric.codec.roundtrip import in_zone, is_equal
from flowfabric.core.payloads.payload_marks import VALUE_LABEL

_CLASSES: Final = (Enum, Decimal, UUID, datetime, date, time, timedelta, bytes, bytearray, memoryview, int)
"""The classes that have a label, each before its base classes. An ``int`` needs one only as a key."""

_SCRIPT: Final = "__main__"
_YEARS: Final = re.compile(r"(\d+)Y(?:(\d+)D)?")
_ERRORS: Final = (TypeError, ValueError, LookupError, ArithmeticError)


def _read_duration(text: str) -> timedelta:
    # Pydantic writes 365 days as a year, which msgspec refuses.
    days = _YEARS.sub(lambda found: f"{int(found[1]) * 365 + int(found[2] or 0)}D", text)
    return msgspec.convert(days, timedelta)


_READERS: Final[dict[str, Callable[[str], Any]]] = {
    **{kind.__name__: functools.partial(msgspec.convert, type=kind) for kind in (datetime, date, time, UUID)},
    "Decimal": Decimal,
    "timedelta": _read_duration,
    "int": int,
    "bytes": lambda text: base64.b64decode(text.replace("-", "+").replace("_", "/"), validate=True),
    "utf8": str.encode,  # Pydantic's form of bytes
}


def label_of(value: Any, parsed: Any, *, is_key: bool = False) -> str:
    """Return the label that turns a value's parsed JSON back into the value, or else an empty string.

    A subclass of a standard class gets the label of that class. No label fits a custom serializer's output.
    """
    kind: Any = type(value)
    if (base := _labelled_class(kind)) is None or (base is int and not is_key):
        return ""
    if base is Enum:
        with suppress(*_ERRORS):
            return _enum_label(kind) if _member_of(kind, parsed) is value else ""
        return ""
    if type(parsed) is not str:
        return ""
    zone = zone_name(value.tzinfo) if base in (datetime, time) and value.tzinfo is not None else ""
    for name in ("bytes", "utf8") if base in (bytes, bytearray, memoryview) else (base.__name__,):
        try:
            read = _READERS[name](parsed)
        except _ERRORS:
            continue
        # A time in a named zone may equal no time in another zone, so the texts decide then.
        if is_equal(read, value) or (zone and write_json(read) == write_json(value)):
            return f"{VALUE_LABEL}{name} {zone}" if zone else VALUE_LABEL + name
    return ""


def reader_for(label: str) -> Callable[[Any], Any] | None:
    """Return the function that applies a label to parsed JSON, or None if this process lacks its class.

    The function returns JSON that does not fit the label unchanged.
    """
    name, _, zone = label.removeprefix(VALUE_LABEL).replace("@", " ").partition(" ")
    kind = _enum_named(name) if ":" in name else None
    convert = _READERS.get(name) if kind is None else functools.partial(_member_of, kind)
    if convert is None:
        return None

    def read(parsed: Any) -> Any:
        if kind is None and type(parsed) is not str:
            return parsed
        try:
            value = convert(parsed)
        except _ERRORS:
            return parsed
        return in_zone(value, zone) if zone and isinstance(value, (datetime, time)) else value

    return read


@functools.lru_cache(1_024)
def _labelled_class(kind: Any) -> Any:
    return next((base for base in _CLASSES if issubclass(kind, base)), None)


@functools.lru_cache(1_024)
def _enum_label(kind: type[Enum]) -> str:
    """Return ``module:class``, with ``__main__.name`` for a script. A local class has no label."""
    module = kind.__module__
    if module in (_SCRIPT, "__mp_main__"):
        module = f"{_SCRIPT}.{_script_name()}"
    name = f"{module}:{kind.__qualname__}"
    return "" if re.search(r"[<,@ ]", name) else VALUE_LABEL + name


def _enum_named(name: str) -> type[Enum] | None:
    module, _, qualname = name.partition(":")
    for found in _modules_named(module):
        for attribute in qualname.split("."):
            # A module's own `__getattr__` might import something.
            found = getattr(found, "__dict__", {}).get(attribute)  # noqa: PLW2901
        if isinstance(found, type) and issubclass(found, Enum):
            return found
    return None


def _modules_named(name: str) -> Iterator[Any]:
    """Yield the imported modules that a name may mean: one process may run a file that another imports."""
    yield sys.modules.get(name)
    last = name.rpartition(".")[2]
    is_script = name.startswith(f"{_SCRIPT}.")
    if is_script or last == _script_name():
        yield sys.modules.get(_SCRIPT)
    if is_script:
        yield from (module for own, module in sys.modules.copy().items() if own.rpartition(".")[2] == last)


def _script_name() -> str:
    return re.sub(r"[^\w-]", "_", PurePath(getattr(sys.modules.get(_SCRIPT), "__file__", None) or "").stem)


def _member_of(kind: type[Enum], parsed: Any) -> Enum:
    """Return the member that is written as ``parsed``, as a value or as a key.

    Raises:
        LookupError, TypeError, ValueError: there is none.
    """
    if issubclass(kind, Flag):
        return kind(int(parsed))
    members, text = _members_by_json(kind), write_json(parsed)
    return members[text] if text in members else members[str(parsed).encode()]


@functools.lru_cache(1_024)
def _members_by_json(kind: type[Enum]) -> dict[bytes, Enum]:
    members = {}
    for member in kind:
        with suppress(*_ERRORS):
            members[write_json(member)] = member
    return members
