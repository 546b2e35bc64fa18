"""The ledger: append-only files outside the store, one for each process.

An entry is one line of JSON and one ``write``, so a killed process loses nothing that it has written.
``at`` is the host's monotonic clock, which all processes share.
"""

import json
import os
import time
from functools import cache
from pathlib import Path
from types import SimpleNamespace

FOLDER_VARIABLE, ROLE_VARIABLE = "SOAK_FOLDER", "SOAK_ROLE"


def run_folder():
    return Path(os.environ[FOLDER_VARIABLE])


def write(event, **fields):
    """Append an entry to this process's file."""
    role = os.environ[ROLE_VARIABLE]
    entry = {"event": event, "at": time.monotonic(), "role": role, "pid": os.getpid(), **fields}
    os.write(_descriptor(run_folder(), role), json.dumps(entry, default=str).encode() + b"\n")


@cache
def _descriptor(folder, role):
    return os.open(folder / "ledger" / f"{role}-{os.getpid()}.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


class Entries(list):
    """Entries in the order of their time."""

    def where(self, event, **fields):
        """Return the entries of one event that have these values."""
        return Entries(
            entry
            for entry in self
            if entry.event == event and all(getattr(entry, name) == value for name, value in fields.items())
        )

    def by(self, *names):
        """Group the entries by one field, or by a tuple of several."""
        groups = {}
        for entry in self:
            key = tuple(getattr(entry, name, None) for name in names)
            groups.setdefault(key if len(key) > 1 else key[0], Entries()).append(entry)
        return groups

    def values(self, name):
        return [getattr(entry, name) for entry in self]


class Reader:
    """Reads all files of a ledger, also while they grow."""

    def __init__(self, folder):
        self._folder, self._offsets = folder / "ledger", {}

    def read_new(self):
        """Return the entries that no earlier call has returned."""
        entries = []
        for path in self._folder.iterdir():
            offset = self._offsets.get(path, 0)
            if path.stat().st_size > offset:
                with path.open("rb") as file:
                    file.seek(offset)
                    *lines, _unfinished = file.read().split(b"\n")
                self._offsets[path] = offset + sum(len(line) + 1 for line in lines)
                entries += [SimpleNamespace(**json.loads(line)) for line in lines]
        return Entries(sorted(entries, key=lambda entry: entry.at))
