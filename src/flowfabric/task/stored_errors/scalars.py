"""Standard library value types that are stored as text or numbers and restored exactly."""

import datetime as dt
import ipaddress
import pathlib
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final
from uuid import UUID
lazy from zoneinfo import ZoneInfo


def _write_time(value: dt.datetime | dt.time) -> list[Any]:
    return [value.isoformat(), value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None, value.fold]


def _read_time(kind: type[dt.datetime | dt.time], data: list[Any]) -> dt.datetime | dt.time:
    text, zone, fold = data
    value = kind.fromisoformat(text)
    return value.replace(tzinfo=ZoneInfo(zone) if zone else value.tzinfo, fold=fold)


_PARSED_FROM_STR: Final = (
    float,
    complex,
    Decimal,
    Fraction,
    UUID,
    type(pathlib.Path()),
    pathlib.PurePosixPath,
    pathlib.PureWindowsPath,
    ipaddress.IPv4Address,
    ipaddress.IPv6Address,
    ipaddress.IPv4Network,
    ipaddress.IPv6Network,
)

SCALARS: Final[dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]]] = {
    **{kind: (str, kind) for kind in _PARSED_FROM_STR},
    int: (hex, lambda text: int(text, 16)),
    range: (lambda value: [value.start, value.stop, value.step], lambda data: range(*data)),
    dt.date: (str, dt.date.fromisoformat),
    dt.datetime: (_write_time, lambda data: _read_time(dt.datetime, data)),
    dt.time: (_write_time, lambda data: _read_time(dt.time, data)),
    dt.timedelta: (
        lambda span: [span.days, span.seconds, span.microseconds],
        lambda data: dt.timedelta(*data),
    ),
}
"""The encoder and decoder for each supported type. A stored value is tagged with its type's name."""

SCALAR_READERS: Final = {kind.__name__: read for kind, (_, read) in SCALARS.items()}
