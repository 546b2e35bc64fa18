"""A view of the SQLite store that works inside a transaction on the application's own connection.

Invariants:

- The connection is to the store's file, and no other copy of SQLite has that file open in this process.
  As for any other user of the file, its lock file is held until the connection is closed.
- The write lock is acquired before any read, so the records cannot change before they are written.
- Only savepoints are created and released. A transaction is begun only where the driver itself would begin
  it implicitly.
"""

import sys
import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import Final
lazy import ctypes
lazy import sqlite3

lazy import apsw

from flowfabric import errors
from flowfabric.core.records import Key
from flowfabric.stores.base import Commit, Loaded
from flowfabric.stores.clock import StoreClock
from flowfabric.stores.sqlite import records
from flowfabric.stores.sqlite.driver import (
    MEMORY,
    ApswDriver,
    BorrowedApswConnection,
    BorrowedStandardConnection,
    Busy,
    Connection,
    Outdated,
    StandardDriver,
)
from flowfabric.stores.sqlite.identity import FileIdentity
from flowfabric.stores.sqlite.lock import FileLock
from flowfabric.stores.sqlite.schema import (
    MIGRATIONS,
    check_ownership,
    is_backup,
    pending_migrations,
    skip_lost_numbers,
)

SAVEPOINT: Final = "flowfabric"

HOLD: Final = "flowfabric_hold"
"""The name of an SQL function that is registered on the application's connection to hold the file lock.

SQLite drops the function when the connection is closed, which releases the lock.
"""

_HAS_MOVED: Final = 20
"""SQLite's ``SQLITE_FCNTL_HAS_MOVED`` file control opcode."""


def borrowed_file(connection: object, path: str, clock: StoreClock) -> BorrowedFile | None:
    """Return a view of the store that works inside the transaction of the application's connection.

    Return None if the connection is neither a sqlite3 nor an apsw connection.
    """
    if isinstance(connection, sqlite3.Connection):
        return BorrowedFile(connection, BorrowedStandardConnection(connection, path), path, clock)
    # There is no need to import apsw: a caller that has an apsw connection has already imported it.
    apsw = sys.modules.get("apsw")
    if apsw is not None and isinstance(connection, apsw.Connection):
        return BorrowedFile(connection, BorrowedApswConnection(connection, path), path, clock)
    return None


class BorrowedFile:
    """A view of the SQLite store that works inside the application's own transaction.

    Args:
        app_connection: the application's connection, with its own settings.
        connection: the store's wrapper around ``app_connection``.
        path: the store's database file.
        clock: the store's clock.
    """

    is_awaited = False

    def __init__(
        self,
        app_connection: sqlite3.Connection | apsw.Connection,
        connection: Connection,
        path: str,
        clock: StoreClock,
    ) -> None:
        self.connection_id = id(app_connection)
        self._app_connection = app_connection
        self._connection = connection
        self._path = path
        self._clock = clock

    async def begin(self) -> None:
        connection = self._connection
        try:
            self._require_not_overwritten()
            self._require_file()
            hold = self._hold_file()
            check_ownership(connection, self._path)
            self._require_current_schema()
            self._require_transaction()
            connection.run(f"SAVEPOINT {SAVEPOINT}")
            try:
                connection.run("UPDATE main.state SET last_commit = last_commit")
                if is_backup(connection, self._path):
                    skip_lost_numbers(connection)
                elif hold.identity is None:  # a backup's identity changes when a store first opens it
                    hold.identity = str(FileIdentity(self._path, connection))
            except BaseException:
                await self.undo()
                raise
        except Outdated as outdated:
            raise errors.TransactionOutdated(
                f"another connection wrote to {self._path} after this transaction's first read, so the "
                "transaction cannot write. Roll it back and run all of it again. To avoid this error, "
                "start the transaction with BEGIN IMMEDIATE."
            ) from outdated
        except Busy as busy:
            raise errors.StoreTimeout(
                f"{self._path} stayed locked for longer than the connection's busy timeout. Nothing was "
                "written: roll back and try again, with a longer timeout or BEGIN IMMEDIATE."
            ) from busy

    async def keep(self) -> None:
        self._connection.run(f"RELEASE {SAVEPOINT}")

    async def undo(self) -> None:
        if self._app_connection.in_transaction:  # some errors, such as a full disk, end the transaction
            self._connection.run(f"ROLLBACK TO {SAVEPOINT}")
            self._connection.run(f"RELEASE {SAVEPOINT}")

    async def now(self) -> int:
        state = records.read_state(self._connection)
        return self._clock.read(state.mark_ms, state.clock_offset_ms)

    async def load(self, keys: Iterable[Key]) -> Loaded:
        return records.load_records(self._connection, keys, self._clock)

    async def read_index(
        self,
        index: str,
        scope: str,
        *,
        after: tuple[int, str] | None = None,
        upto: int | None = None,
        limit: int,
        descending: bool = False,
    ) -> list[tuple[int, str]]:
        return records.read_index(
            self._connection, index, scope, after=after, upto=upto, limit=limit, descending=descending
        )

    async def list_owned(self, identity: str, *, limit: int = 100) -> list[Key]:
        return records.list_owned(self._connection, identity, limit)

    async def commit(self, commit: Commit) -> int:
        return records.apply_commit(self._connection, commit, self._clock)

    # Connection checks

    def _require_file(self) -> None:
        """Reject a connection to another file, or with temporary tables that shadow the store's tables."""
        files = {name: file for _, name, file in self._connection.rows("PRAGMA database_list")}
        main = files.get("main")
        if not main or self._path == MEMORY or not _is_same_file(main, self._path):
            raise errors.UnusableConnection(
                f"the connection's main database is {main or MEMORY!r}, but the store is {self._path!r}. "
                "Connect to the store's file as the main database; attached databases commit separately."
            )
        if _has_moved(self._app_connection):
            raise errors.UnusableConnection(
                f"{self._path} was replaced after this connection opened it, so its commits would be lost. "
                "Connect again to use the new file."
            )
        hidden = self._connection.rows(
            "SELECT t.name FROM temp.sqlite_master AS t JOIN main.sqlite_master AS m ON m.name = t.name"
        )
        if hidden:
            raise errors.UnusableConnection(
                f"the connection's temporary table {hidden[0][0]!r} hides a table of {self._path}. Rename "
                "the temporary table."
            )

    def _require_not_overwritten(self) -> None:
        """Reject a connection whose file was overwritten with a backup since its first call."""
        hold = _holds.get(id(self._app_connection))
        if hold is None or hold.identity is None or not Path(self._path).exists():
            return
        if FileIdentity(self._path, self._connection).has_schema_of(hold.identity):
            return
        self._connection.stop_checkpoints()
        raise errors.StoreReplaced(
            f"{self._path} was overwritten with a backup after this connection opened it, so its commits "
            "would damage the file. Roll back, stop all processes that use the file, and restore it again."
        )

    def _require_transaction(self) -> None:
        """Ensure that a transaction is open, since the application could not otherwise undo the writes."""
        if self._app_connection.in_transaction:
            return
        if isinstance(self._app_connection, sqlite3.Connection) and _begins_implicitly(self._app_connection):
            # Begin the transaction implicitly, as sqlite3 does before an INSERT, because PEP 249 has no
            # explicit BEGIN.
            self._connection.run("BEGIN IMMEDIATE")
            return
        raise errors.TransactionRequired(
            "the connection is in autocommit mode and has no open transaction. Execute BEGIN IMMEDIATE "
            "before this call, and COMMIT after it."
        )

    def _hold_file(self) -> _Hold:
        """Hold the database's lock file until the connection is closed."""
        if (hold := _holds.get(id(self._app_connection))) is not None:
            return hold
        if isinstance(self._app_connection, sqlite3.Connection):
            hold = _Hold(FileLock(self._path, StandardDriver()))
            self._app_connection.create_function(HOLD, 0, hold)
        else:
            hold = _Hold(FileLock(self._path, ApswDriver()))
            self._app_connection.create_scalar_function(HOLD, hold, 0)
        _holds[id(self._app_connection)] = hold
        return hold

    def _require_current_schema(self) -> None:
        if pending_migrations(self._connection, self._path, MIGRATIONS):
            raise errors.StoreUnusable(
                f"{self._path} has not been migrated to this version. Run `flowfabric migrate`."
            )


class _Hold:
    """A callable that holds a file lock until it is garbage-collected.

    It is registered on a connection as an SQL function. SQLite releases its functions when the connection is
    closed, which is the only way to detect the close.
    """

    def __init__(self, lock: FileLock) -> None:
        self.identity: str | None = None
        """The file's identity as text, because a reference to the connection would keep it open."""
        weakref.finalize(self, lock.release)

    def __call__(self, *_: object) -> str:
        return SAVEPOINT


_holds: weakref.WeakValueDictionary[int, _Hold] = weakref.WeakValueDictionary()
"""The object that holds the file lock for each application connection, keyed by the connection's ``id()``.

An entry disappears when its connection is closed, so it cannot be mistaken for a later connection with the
same id.
"""


def _begins_implicitly(connection: sqlite3.Connection) -> bool:
    """Return whether sqlite3 implicitly opens a transaction before the connection's first write."""
    legacy = connection.autocommit == sqlite3.LEGACY_TRANSACTION_CONTROL
    return legacy and connection.isolation_level is not None


def _has_moved(connection: sqlite3.Connection | apsw.Connection) -> bool:
    """Return whether the connection's file was moved or replaced. Only apsw can detect this."""
    if isinstance(connection, sqlite3.Connection):
        return False
    moved = ctypes.c_int()
    connection.file_control("main", _HAS_MOVED, ctypes.addressof(moved))
    return bool(moved.value)


def _is_same_file(first: str, second: str) -> bool:
    try:
        return Path(first).samefile(second)
    except FileNotFoundError:
        return False
