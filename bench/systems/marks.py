"""Marks: timestamps that handlers append to a shared file, so that observing them costs the store nothing."""

import os
import struct
import sys
import time
from collections import defaultdict
from functools import cache
from typing import IO, NamedTuple

_RECORD = struct.Struct("16pdd")


class Mark(NamedTuple):
    value: float
    at: float
    """The time by the machine's monotonic clock, which all processes share."""


def mark(name: str, value: float = 0, path: str | None = None) -> None:
    """Append a mark to a file, by default the one that this process's last argument names."""
    os.write(_file(path), _RECORD.pack(name.encode(), value, time.monotonic()))


@cache
def _file(path: str | None) -> int:
    return os.open(path or sys.argv[-1], os.O_WRONLY | os.O_APPEND)


class Marks:
    """The reader of a file of marks."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._unparsed = b""
        self._by_name: defaultdict[bytes, list[Mark]] = defaultdict(list)

    def read(self, name: str) -> list[Mark]:
        """Return all marks with this name so far."""
        data = self._unparsed + self._file.read()
        whole = len(data) - len(data) % _RECORD.size
        self._unparsed = data[whole:]
        for found, value, at in _RECORD.iter_unpack(data[:whole]):
            self._by_name[found].append(Mark(value, at))
        return list(self._by_name[name.encode()])
