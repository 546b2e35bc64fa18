"""Whether the open file is still the one of that name, and whether the log beside it is its own.

SQLite goes on with the file that it has opened. If a backup is put in its place meanwhile, commits
are acknowledged that nobody finds again, or end up in the backup and damage it. And a write-ahead log
that the former file has left behind would be taken for that of the new one.

So a file has an identity: its place on the disk, and the number of its schema. That grows by one with
each change of a table, and a backup gets one that is far away. The identity is compared after every commit
and at every look for changes, and noted beside the file for the next one who opens it.
"""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from flowfabric import errors
from flowfabric.stores.sqlite.schema import rows_patiently

if TYPE_CHECKING:
    from flowfabric.stores.sqlite.driver import Connection, Driver
    from flowfabric.stores.sqlite.lock import FileLock

SCHEMA_CHANGES_MAX: Final = 2**16
"""Numbers of schemas that are nearer than this belong to the same file."""

_NOTE: Final = re.compile(r"\d+ \d+")
_logger = logging.getLogger("flowfabric.stores")


class FileIdentity:
    """Which file a connection has opened.

    Args:
        path: the name that it was opened by.
        connection: a connection to it, which nobody else uses during a call.
    """

    def __init__(self, path: str, connection: Connection) -> None:
        self._path = os.path.abspath(path)  # noqa: PTH100 - the process may go to another folder later
        self._connection = connection
        found = Path(path).stat()
        self._place = found.st_dev, found.st_ino
        self._written_ns = found.st_mtime_ns
        self._schema_version = connection.schema_version()

    def __str__(self) -> str:
        # Without the device, whose number may be another one after a restart of the machine.
        return f"{self._place[1]} {self._schema_version}"

    def has_schema_of(self, noted: str) -> bool:
        """Whether the content may be that of a file that was noted like this, wherever that was."""
        return _are_near(int(noted.split()[1]), self._schema_version)

    def require_same(self) -> None:
        """Refuse to go on if the file of that name is another one now.

        Raises:
            StoreReplaced: it was replaced, overwritten with a backup, moved or removed.
        """
        try:
            found = os.stat(self._path)  # noqa: PTH116 - it is called after each commit
        except FileNotFoundError:
            raise self._replaced("was moved or removed") from None
        if (found.st_dev, found.st_ino) != self._place:
            raise self._replaced("was replaced")
        if found.st_mtime_ns != self._written_ns:
            self._written_ns = found.st_mtime_ns
            if not _are_near(self._connection.schema_version(), self._schema_version):
                raise self._replaced("was overwritten with a backup")

    def _replaced(self, how: str) -> errors.StoreReplaced:
        return errors.StoreReplaced(
            f"{self._path} {how} while it was open, so nothing can be written any more. Stop all processes "
            f"that use it, remove {self._path}-wal and {self._path}-shm if they are still there, put the "
            "file that you want in place, and start again."
        )


def require_own_log(path: str, driver: Driver, lock: FileLock) -> None:
    """Refuse a write-ahead log that does not belong to the file, before anybody moves it into the file.

    The log of a file with a far schema is never its own. One that only has another place on the disk may
    be: the folder was copied as a whole. So the two are checked together, which takes time, and is done
    only once.

    Raises:
        StoreCorrupt: the two do not fit together.
    """
    noted = lock.note
    if not (_NOTE.fullmatch(noted) and log_bytes(path) and Path(path).exists()):
        return
    connection = driver.connect(path, read_only=True)
    try:
        found = FileIdentity(path, connection)
        is_own = found.has_schema_of(noted)
        if is_own and str(found).split()[0] != noted.split()[0]:
            _logger.warning("%s is another file than the last time; checking whether its log fits.", path)
            is_own = rows_patiently(connection, "PRAGMA integrity_check(1)", path) == [("ok",)]
    except errors.StoreCorrupt:
        is_own = False
    finally:
        connection.close()
    if not is_own:
        raise errors.StoreCorrupt(
            f"{path} and its log do not fit together: {path}-wal is that of the file that was there before. "
            f"Stop all processes that use it and move {path}-wal and {path}-shm away."
        )


def _are_near(one: int, other: int) -> bool:
    return abs(one - other) < SCHEMA_CHANGES_MAX


def log_bytes(path: str) -> int:
    """How long the write-ahead log of a file is."""
    try:
        return Path(f"{path}-wal").stat().st_size
    except FileNotFoundError:
        return 0
