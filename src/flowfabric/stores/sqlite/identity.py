"""Detection of a replaced database file, and of a write-ahead log that belongs to another file.

SQLite keeps using the file that it opened. If a backup is restored meanwhile, acknowledged commits are either
lost or corrupt the restored file. Likewise, a write-ahead log left by the old file would be applied to the
new file.

A file is therefore identified by its inode and its schema version. The schema version increases by one with
each schema change, and a backup gets a distant value when it is made and again when it is first opened. The
identity is checked after every commit and on every poll for changes, and is saved in the lock file for the
next process that opens the database.
"""

import logging
import os
import re
from pathlib import Path
from typing import Final

from flowfabric import errors
from flowfabric.stores.sqlite.driver import Connection, Driver
from flowfabric.stores.sqlite.lock import FileLock
from flowfabric.stores.sqlite.schema import rows_with_retry
from flowfabric.util import platform

SCHEMA_CHANGES_MAX: Final = 2**16
"""The threshold for deciding whether two SQLite schema versions belong to the same database.

Versions that differ by this much or more are assumed to belong to different databases.
"""

_NOTE: Final = re.compile(r"\d+ \d+")
_logger = logging.getLogger("flowfabric.stores")


class FileIdentity:
    """The identity of the database file that a connection has opened.

    Args:
        path: the path by which the file was opened.
        connection: a connection to the file. It must not be used concurrently with this object's methods.
    """

    def __init__(self, path: str, connection: Connection) -> None:
        self._path = os.path.abspath(path)  # noqa: PTH100 - the working directory may change later
        self._connection = connection
        status = Path(path).stat()
        self._inode = status.st_dev, status.st_ino
        self._written_ns = status.st_mtime_ns
        self._schema_version = connection.schema_version()

    def __str__(self) -> str:
        # Omit the device number, which can change when the machine restarts.
        return f"{self._inode[1]} {self._schema_version}"

    def has_schema_of(self, saved: str) -> bool:
        """Return whether this file's schema version is close to the version in a saved file identity.

        Close versions indicate the same database. The inodes are not compared.
        """
        return _are_near(int(saved.split()[1]), self._schema_version)

    def require_same(self) -> None:
        """Check that the path still refers to the same database file.

        Raises:
            StoreReplaced: the file was replaced, overwritten with a backup, moved or deleted.
        """
        # On Windows, an open file stays in its place, and asking for its status would open it once more.
        may_differ = not platform.CAN_MOVE_OPEN_FILES or self._was_written()
        if may_differ and not _are_near(self._connection.schema_version(), self._schema_version):
            raise self._replaced("was overwritten with a backup")

    def _was_written(self) -> bool:
        """Return whether the file has changed since the last call. Raise if the path names another file."""
        try:
            status = os.stat(self._path)  # noqa: PTH116 - hot path, run after each commit
        except FileNotFoundError:
            raise self._replaced("was moved or removed") from None
        if (status.st_dev, status.st_ino) != self._inode:
            raise self._replaced("was replaced")
        before, self._written_ns = self._written_ns, status.st_mtime_ns
        return before != self._written_ns

    def _replaced(self, how: str) -> errors.StoreReplaced:
        real = os.path.realpath(self._path)
        return errors.StoreReplaced(
            f"{self._path} {how} while it was open, so nothing can be written any more. Stop all processes "
            f"that use it, remove {real}-wal and {real}-shm if they are still there, put the "
            "correct database file in place, and restart the processes."
        )


def require_own_log(path: str, driver: Driver, lock: FileLock) -> None:
    """Reject a write-ahead log that belongs to another database, before it can be checkpointed.

    The database file is compared with the identity saved in the lock file. If the schema versions are far
    apart, the log belongs to another database. If only the inode differs, the whole directory may have been
    copied together with its log. SQLite's integrity check then decides; it is slow, but runs only once.

    Raises:
        StoreCorrupt: the write-ahead log does not belong to the database.
    """
    saved = lock.note
    if not (_NOTE.fullmatch(saved) and log_bytes(path) and Path(path).exists()):
        return
    connection = driver.connect(path, read_only=True)
    try:
        identity = FileIdentity(path, connection)
        is_own = identity.has_schema_of(saved)
        if is_own and str(identity).split()[0] != saved.split()[0]:
            _logger.warning("%s has a new inode; checking that its write-ahead log belongs to it.", path)
            is_own = is_intact(connection, path)
    except errors.StoreCorrupt:
        is_own = False
    finally:
        connection.close()
    if not is_own:
        real = os.path.realpath(path)
        raise errors.StoreCorrupt(
            f"{path} and its log do not fit together: {real}-wal belongs to the previous database file. "
            f"Stop all processes that use the database, and move {real}-wal and {real}-shm away."
        )


def is_intact(connection: Connection, path: str) -> bool:
    """Run SQLite's integrity check, omitting tables that need the application's collations or functions."""

    def check(argument: str) -> bool | None:
        try:
            return rows_with_retry(connection, f"PRAGMA integrity_check({argument})", path) == [("ok",)]
        except errors.StoreError as error:
            if type(error) is not errors.StoreError:  # damage and failures of the disk have subclasses
                raise
            return None

    if (result := check("1")) is not None:
        return result
    tables = rows_with_retry(connection, "SELECT quote(name) FROM sqlite_master WHERE type = 'table'", path)
    return all(check(name) is not False for (name,) in tables)


def _are_near(first: int, second: int) -> bool:
    return abs(first - second) < SCHEMA_CHANGES_MAX


def log_bytes(path: str) -> int:
    """Return the size of a database's write-ahead log in bytes, or 0 if there is none."""
    try:
        # SQLite keeps the log beside the target of a symbolic link.
        return Path(f"{os.path.realpath(path)}-wal").stat().st_size
    except FileNotFoundError:
        return 0
