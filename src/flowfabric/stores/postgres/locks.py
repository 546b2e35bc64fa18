"""Choosing how a commit locks each of its keys. No I/O; ``commits.sql`` takes the locks.

- A row that the commit changes is locked exclusively. A row that it only relies on gets a shared lock, which
  is requested by negating the expected version.
- An absent key is locked by inserting it. If the commit only relies on its absence, the row is deleted again.
  Unlike advisory locks, such locks need no room in the server's lock table.
- Lanes, handler declarations and the keyring are read by most commits and are often absent, so inserting them
  would serialise these commits. They are protected by *guards*, which are advisory locks.
"""

import time
import zlib
from collections.abc import Collection, Iterable
from operator import itemgetter
from typing import Final, NamedTuple

from flowfabric.core.records import Key, Keyring, KindDeclarations, Lane, key_for
from flowfabric.stores.base import Commit
from flowfabric.stores.keys import stored_key
from flowfabric.stores.tables import Writes, table_of

GUARDS: Final = 1_024
"""The number of advisory locks that the guarded keys are spread over, and so the most that a commit holds."""
SUSPECTED_S: Final = 1.0
"""How long commits do not wait for a key after it was found to be held by an application's transaction."""

_FIRST_GUARD: Final = 0x466C7000
_GUARDED: Final = tuple(key_for(record_type, "") for record_type in (Lane, KindDeclarations, Keyring))


class Guard(NamedTuple):
    """An advisory lock for one key. Guards sort in locking order, with exclusive locks before shared ones."""

    lock: int
    is_shared: bool
    key: str
    version: int


class Suspects:
    """The keys that were recently held by an application's transaction.

    Without them, every retry of a command on such a key would again delay the other commands of its batch.
    """

    def __init__(self) -> None:
        self._until: dict[Key, float] = {}

    def add(self, keys: Iterable[Key]) -> None:
        """Suspect keys for ``SUSPECTED_S``, unless they are suspected already."""
        for key in keys:
            # A writer must queue for a guard. Otherwise it would never get one that is always shared.
            if not key.startswith(_GUARDED):
                self._until.setdefault(key, time.monotonic() + SUSPECTED_S)

    def current(self) -> Collection[Key]:
        """Return the suspected keys, and forget those whose time has passed."""
        if self._until:
            now = time.monotonic()
            self._until = {key: until for key, until in self._until.items() if until > now}
        return self._until


def plan_locks(commit: Commit, writes: Writes) -> list[Guard]:
    """Add a commit's row locks to ``writes``, and return its guards in locking order."""
    guards, changed = [], set()
    for change in commit.changes:
        changed.add(change.key)
        if change.key.startswith(_GUARDED):
            guards.append(_guard(change.key, change.version, is_shared=False))
        if change.record is None and not change.version:
            writes.written[table_of(change.key)].append((stored_key(change.key), b""))
    for key, version in dict(commit.relied_on).items():
        if key in changed:
            continue
        name, table = stored_key(key), table_of(key)
        if key.startswith(_GUARDED):
            guards.append(_guard(key, version, is_shared=True))
            del writes.versions[table][name]
        elif version:
            writes.versions[table][name] = -version
        else:
            writes.written[table].append((name, b""))
            writes.removed[table].append(name)
    for rows in writes.written.values():
        rows.sort(key=itemgetter(0))
    return sorted(guards)


def locks_of(keys: Iterable[Key], writes: Writes) -> dict[str, dict[str, int]]:
    """Return the part of ``writes.versions`` that concerns ``keys``, without empty tables."""
    locks: dict[str, dict[str, int]] = {}
    for key in keys:
        name, table = stored_key(key), table_of(key)
        if name in writes.versions[table]:
            locks.setdefault(table, {})[name] = writes.versions[table][name]
    return locks


def _guard(key: Key, version: int, *, is_shared: bool) -> Guard:
    name = stored_key(key)
    return Guard(_FIRST_GUARD + zlib.crc32(name.encode()) % GUARDS, is_shared, name, version)
