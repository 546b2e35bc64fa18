"""A common interface to two SQLite drivers: apsw and the standard library's sqlite3.

Both run in autocommit mode, so only explicit SQL begins and ends transactions. Driver exceptions are
translated to ``StoreError``, except for lock contention. That raises ``Busy``, because the caller decides how
long to wait.
"""

import errno
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol
lazy import sqlite3  # It loads a second SQLite library, which most processes do not need.

from flowfabric import errors
from flowfabric.util import platform

try:
    import apsw
except ImportError:  # pragma: no cover - apsw is a dependency, yet the engine works without it
    apsw = None  # type: ignore[assignment]


MEMORY: Final = ":memory:"

SAFE_VERSION: Final = (3, 51, 3)
"""The first SQLite version that cannot corrupt a file during concurrent writes or checkpoints."""

_SCHEMA_VERSION: Final = (40, 4)
"""The offset and length of the schema version in the database file's header."""

_STATEMENTS_CACHED: Final = 128
_PAGES_AT_ONCE: Final = 1_024
"""The number of pages that a backup copies between progress callbacks."""

_BUSY: Final = 5
_LOCKED: Final = 6
_NOMEM: Final = 7
_READONLY: Final = 8
_IOERR: Final = 10
_CORRUPT: Final = 11
_FULL: Final = 13
_CANTOPEN: Final = 14
_PROTOCOL: Final = 15
"""SQLite's result code for a statement that repeatedly failed to lock the write-ahead log.

The statement had no effect.
"""
_TOOBIG: Final = 18
_CONSTRAINT: Final = 19
_NOTADB: Final = 26

_BUSY_SNAPSHOT: Final = _BUSY | 2 << 8
"""SQLite's extended result code for a write attempted from an outdated read snapshot."""
_IOERR_SHMSIZE: Final = _IOERR | 19 << 8
"""SQLite's extended result code for a failure to grow the shared-memory (``-shm``) file."""
_LOCK_ERRORS: Final = frozenset(_IOERR | reason << 8 for reason in (8, 9, 15, 20))


class Busy(Exception):
    """Another connection holds the database lock. The statement had no effect and can be retried."""


class Outdated(Busy):
    """The transaction can never write, because another connection committed after its first read."""


class Connection(Protocol):
    """The connection interface that the store needs from a SQLite driver. Not thread-safe."""

    def run(self, sql: str, values: Sequence[Any] = ()) -> None:
        """Execute one statement."""

    def rows(self, sql: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Execute one statement and return all its rows."""

    def many(self, sql: str, sequence: Iterable[Sequence[Any]]) -> int:
        """Execute a statement once per set of values, and return the number of changed rows."""

    def roll_back(self) -> None:
        """Roll back the open transaction, if any."""

    def pages_written(self) -> int | None:
        """Return the number of pages this connection has written, or None if the driver cannot report it."""

    def schema_version(self) -> int:
        """Return the schema version from the header of the database file.

        With the sqlite3 driver, the value may come from the write-ahead log instead.
        """

    def copy_to(self, path: str, on_progress: Callable[[int, int], None]) -> None:
        """Copy a snapshot of the whole database to a new file.

        Args:
            path: the destination file.
            on_progress: called periodically with the remaining and the total number of pages.
        """

    def stop_checkpoints(self) -> None:
        """Keep this connection from copying its log into the database file, as far as the driver allows."""

    def close(self, *, checkpoint: bool = True) -> None:
        """Close the connection. ``checkpoint=False`` skips the final checkpoint if the driver allows it."""


class ApswConnection:
    """A connection through apsw, which bundles its own copy of SQLite."""

    def __init__(self, path: str, *, read_only: bool = False) -> None:
        flags = (
            apsw.SQLITE_OPEN_READONLY if read_only else apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE
        )
        try:
            self._connection = apsw.Connection(path, flags=flags, statementcachesize=_STATEMENTS_CACHED)
        except apsw.Error as error:
            raise _translate_error(error, apsw_code(error), path) from error
        # Keep query plans independent of bound values, or a query with a bound limit is recompiled each time.
        self._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
        self._cursor = self._connection.cursor()
        self._path = path

    def run(self, sql: str, values: Sequence[Any] = ()) -> None:
        self.rows(sql, values)

    def rows(self, sql: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        try:
            return self._cursor.execute(sql, values).fetchall()
        except apsw.Error as error:
            raise self._translate(error) from error

    def many(self, sql: str, sequence: Iterable[Sequence[Any]]) -> int:
        before = self._connection.total_changes()
        try:
            self._cursor.executemany(sql, sequence)
        except apsw.Error as error:
            raise self._translate(error) from error
        return self._connection.total_changes() - before

    def roll_back(self) -> None:
        if self._connection.in_transaction:
            self.run("ROLLBACK")

    def pages_written(self) -> int | None:
        return self._connection.status(apsw.SQLITE_DBSTATUS_CACHE_WRITE)[0]

    def schema_version(self) -> int:
        return int.from_bytes(self._connection.read("main", 0, *_SCHEMA_VERSION)[1])

    def copy_to(self, path: str, on_progress: Callable[[int, int], None]) -> None:
        try:
            target = apsw.Connection(path, flags=apsw.SQLITE_OPEN_READWRITE)
            try:
                with target.backup("main", self._connection, "main") as copying:
                    while not copying.done:
                        copying.step(_PAGES_AT_ONCE)
                        on_progress(copying.remaining, copying.page_count)
            finally:
                target.close()
        except apsw.Error as error:
            raise _translate_error(error, apsw_code(error), path) from error

    def stop_checkpoints(self) -> None:
        self._connection.wal_autocheckpoint(0)
        self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)

    def close(self, *, checkpoint: bool = True) -> None:
        if not checkpoint:
            self.stop_checkpoints()
        self._connection.close()

    def _translate(self, error: apsw.Error) -> Exception:
        """Translate an apsw error, using the system's errno where that is more specific."""
        code = apsw_code(error)
        reason = (
            self._connection.system_errno if code in (_IOERR, _CANTOPEN) and platform.REPORTS_ERRNO else 0
        )
        return _translate_error(error, _CODE_OF_ERRNO.get(reason, code), self._path)


class StandardConnection:
    """A connection through the standard library's sqlite3."""

    def __init__(self, path: str, *, read_only: bool = False) -> None:
        self._path = path
        location = path if path == MEMORY else _uri(path, read_only=read_only)
        try:
            self._connection = sqlite3.connect(
                location,
                uri=path != MEMORY,
                timeout=0,
                isolation_level=None,
                check_same_thread=False,
                cached_statements=_STATEMENTS_CACHED,
            )
        except sqlite3.Error as error:
            raise _translate_error(error, standard_code(error), path) from error

    def run(self, sql: str, values: Sequence[Any] = ()) -> None:
        self.rows(sql, values)

    def rows(self, sql: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        try:
            return self._connection.execute(sql, values).fetchall()
        except sqlite3.Error as error:
            raise _translate_error(error, standard_code(error), self._path) from error

    def many(self, sql: str, sequence: Iterable[Sequence[Any]]) -> int:
        before = self._connection.total_changes
        try:
            self._connection.executemany(sql, sequence)
        except sqlite3.Error as error:
            raise _translate_error(error, standard_code(error), self._path) from error
        return self._connection.total_changes - before

    def roll_back(self) -> None:
        if self._connection.in_transaction:
            self.run("ROLLBACK")

    def pages_written(self) -> int | None:
        return None

    def schema_version(self) -> int:
        ((version,),) = self.rows("PRAGMA schema_version")
        return int(version)

    def copy_to(self, path: str, on_progress: Callable[[int, int], None]) -> None:
        try:
            target = sqlite3.connect(_uri(path, read_only=False), uri=True)
            try:
                self._connection.backup(
                    target, pages=_PAGES_AT_ONCE, progress=lambda _, left, pages: on_progress(left, pages)
                )
            finally:
                target.close()
        except sqlite3.Error as error:
            raise _translate_error(error, standard_code(error), path) from error

    def stop_checkpoints(self) -> None:
        pass

    def close(self, *, checkpoint: bool = True) -> None:
        self._connection.close()


class BorrowedApswConnection(ApswConnection):
    """A wrapper for the application's apsw connection that bypasses its row and execution tracers."""

    def __init__(self, connection: apsw.Connection, path: str) -> None:
        self._connection = connection
        self._cursor = connection.cursor()
        self._cursor.row_trace = lambda _cursor, row: row
        self._cursor.exec_trace = lambda _cursor, _sql, _values: True
        self._path = path


class BorrowedStandardConnection(StandardConnection):
    """A wrapper for the application's sqlite3 connection that bypasses its row and text factories."""

    def __init__(self, connection: sqlite3.Connection, path: str) -> None:
        self._connection = connection
        self._path = path

    def rows(self, sql: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        connection = self._connection
        text_factory, connection.text_factory = connection.text_factory, str
        try:
            cursor = sqlite3.Cursor(connection)
            cursor.row_factory = None
            return cursor.execute(sql, values).fetchall()
        except sqlite3.Error as error:
            raise _translate_error(error, standard_code(error), self._path) from error
        finally:
            connection.text_factory = text_factory


class Driver(Protocol):
    """A SQLite driver: its name, the version of its SQLite library, and a connection factory."""

    name: str
    version: tuple[int, int, int]

    def connect(self, path: str, *, read_only: bool = False) -> Connection:
        """Open a connection, or raise ``StoreError``."""


class ApswDriver:
    """The default SQLite driver, based on apsw."""

    name = "apsw"

    def __init__(self) -> None:
        self.version = _version(apsw.sqlite_lib_version())

    def connect(self, path: str, *, read_only: bool = False) -> Connection:
        return ApswConnection(path, read_only=read_only)


class StandardDriver:
    """The fallback SQLite driver, for installations without apsw."""

    name = "sqlite3"

    def __init__(self) -> None:
        self.version = _version(sqlite3.sqlite_version)

    def connect(self, path: str, *, read_only: bool = False) -> Connection:
        return StandardConnection(path, read_only=read_only)


def default_driver() -> Driver:
    """Return the apsw driver if apsw is installed, otherwise the standard library's driver."""
    return StandardDriver() if apsw is None else ApswDriver()


def is_safe_to_share(version: tuple[int, int, int]) -> bool:
    """Return whether several processes can safely share a file with this SQLite version."""
    return version >= SAFE_VERSION


def apsw_code(error: Exception) -> int:
    """Return the primary SQLite result code of an apsw error, or 0 if it has none."""
    return getattr(error, "result", 0) & 0xFF


def standard_code(error: Exception) -> int:
    """Return the primary SQLite result code of a sqlite3 error, or 0 if it has none."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _extended_code(error: Exception) -> int:
    code: int = getattr(error, "extendedresult", 0) or getattr(error, "sqlite_errorcode", 0)
    return code


def _translate_error(error: Exception, code: int, path: str) -> Exception:
    """Translate a driver error to ``Busy``, ``Outdated`` or a ``StoreError``."""
    if _extended_code(error) == _BUSY_SNAPSHOT:
        return Outdated(str(error))
    if code in {_BUSY, _LOCKED, _PROTOCOL}:
        return Busy(str(error))
    known = _EXTENDED_ERRORS.get(_extended_code(error)) or _ERRORS.get(code)
    if known is None:
        return errors.StoreError(
            f"{path}: SQLite refused a statement: {error}. Please report this as a FlowFabric bug."
        )
    error_type, message = known
    return error_type(f"{path}: {message} ({error})")


_ERRORS: Final[dict[int, tuple[type[errors.StoreError], str]]] = {
    _NOMEM: (errors.StoreOverloaded, "the process is out of memory or file descriptors."),
    _READONLY: (
        errors.StoreReadOnly,
        (
            "the file cannot be written. Check the permissions of the file and its directory, and that the "
            "disk is writable."
        ),
    ),
    _IOERR: (
        errors.StoreUnreachable,
        "reading or writing failed. Check the disk, then send the same request again.",
    ),
    _CORRUPT: (errors.StoreCorrupt, "the file is damaged. Stop all processes and restore a backup."),
    _FULL: (errors.StoreFull, "the disk is full. Free space, then try again."),
    _CANTOPEN: (errors.StoreUnreachable, "the file cannot be opened. Check the path and its permissions."),
    _TOOBIG: (errors.StoreRejected, "a value is longer than SQLite can hold. Nothing was written."),
    _CONSTRAINT: (
        errors.StoreCorrupt,
        "a row exists already, which means that an index does not match its records.",
    ),
    _NOTADB: (errors.StoreCorrupt, "this is not a SQLite database. Choose another path or restore a backup."),
}

_EXTENDED_ERRORS: Final[dict[int, tuple[type[errors.StoreError], str]]] = {
    _IOERR_SHMSIZE: _ERRORS[_FULL],
    **dict.fromkeys(
        _LOCK_ERRORS,
        (errors.StoreUnreachable, "the file system does not support locking. Put the file on a local disk."),
    ),
}
"""The error type and message for SQLite extended result codes, which override the primary codes."""

_CODE_OF_ERRNO: Final = {
    errno.ENOSPC: _FULL,
    errno.EDQUOT: _FULL,
    errno.EROFS: _READONLY,
    errno.EMFILE: _NOMEM,
    errno.ENFILE: _NOMEM,
}
"""A map from ``errno`` values to SQLite result codes.

The mapped code replaces the less specific code that SQLite itself reports for the failure.
"""


def _version(text: str) -> tuple[int, int, int]:
    major, minor, patch = (int(part) for part in text.split(".")[:3])
    return major, minor, patch


def _uri(path: str, *, read_only: bool) -> str:
    quoted = path.replace("%", "%25").replace("?", "%3f").replace("#", "%23")
    return f"file:{quoted}?mode={'ro' if read_only else 'rwc'}"
