"""Opening the file: with which settings, and what an acknowledged commit then survives."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric import errors
from flowfabric.stores.base import Durability
from flowfabric.stores.sqlite import filesystem
from flowfabric.stores.sqlite.driver import MEMORY, Busy, Driver, default_driver, is_safe_to_share
from flowfabric.stores.sqlite.identity import FileIdentity, log_bytes, require_own_log
from flowfabric.stores.sqlite.lock import FileLock
from flowfabric.stores.sqlite.records import read_state
from flowfabric.stores.sqlite.schema import (
    MIGRATIONS,
    Migration,
    check_ownership,
    migrate_connection,
    pending_migrations,
    rows_patiently,
)

if TYPE_CHECKING:
    from flowfabric.stores.sqlite.driver import Connection

LEVELS: Final = ("D0", "D1", "D2", "D3")
LEVEL_OF_SYNCHRONOUS: Final = {0: "D0", 1: "D1", 2: "D2", 3: "D2"}
"""What ``PRAGMA synchronous`` promises together with a write-ahead log."""

CACHE_KIB: Final = 64 * 1024
READER_PAGES: Final = 64
"""A reader's cache is worthless after every commit of the writer; a small one is soon forgotten."""
WAL_BYTES_KEPT: Final = 64 * 1024 * 1024
"""A write-ahead log that had to grow beyond this is cut back once it was checkpointed."""

WAL_BYTES_MAX: Final = 512 * 1024 * 1024
"""A write-ahead log that is longer cannot be moved into the file, because somebody still reads from it."""

_logger = logging.getLogger("flowfabric.stores")


def migrate(path: str, driver: Driver | None = None) -> list[Migration]:
    """Bring the file at ``path`` up to date, creating it if needed, and close it again.

    Returns:
        The migrations that were applied now, oldest first.

    Raises:
        StoreError: as ``SqliteStore.open`` does.
    """
    chosen = driver or default_driver()
    lock = FileLock(path, chosen)
    try:
        connection = chosen.connect(path)
        try:
            return migrate_connection(connection, path)
        finally:
            connection.close()
    finally:
        lock.release()


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """How a file is to be opened."""

    path: str
    driver: Driver
    synchronous: str
    required_level: str | None
    """Refuse less than this. None for what ``synchronous`` gives, whatever the file system adds to that."""
    wal_pages_max: int
    busy_timeout_ms: int
    allow_clock_offset: bool


def pending(path: str, driver: Driver | None = None) -> list[Migration]:
    """The migrations that the file at ``path`` still lacks. Nothing is changed.

    Raises:
        StoreError: the file cannot be read, belongs to another program, or is newer than this one.
    """
    connection = (driver or default_driver()).connect(path, read_only=True)
    try:
        check_ownership(connection, path)
        return pending_migrations(connection, path, MIGRATIONS)
    finally:
        connection.close()


class OpenFile:
    """What a store holds while its file is open. Made and closed in a thread, as both may block.

    Attributes:
        writer: the one connection that writes, and checkpoints.
        reader: reads while the writer commits. None in memory, where only the writer exists.
        walker: for reads that walk over many rows, in a thread of their own. None in memory.
        replaced: why nothing can be done any more, once another file has this one's name.
    """

    reader: Connection | None = None
    walker: Connection | None = None

    def __init__(self, settings: Settings) -> None:
        path, in_file = settings.path, settings.path != MEMORY
        self._lock = FileLock(path, settings.driver) if in_file else None
        self.replaced: errors.StoreReplaced | None = None
        try:
            self.writer, self._identity = _open_writer(settings, self._lock)
        except BaseException:
            self._release_lock()
            raise
        try:
            self.durability = _attest(self.writer, settings)
            if not settings.allow_clock_offset:
                _require_no_clock_offset(self.writer, path)
            if in_file:
                self.reader = _open_reader(settings, busy_timeout_ms=0)
                self.walker = _open_reader(settings, busy_timeout_ms=settings.busy_timeout_ms)
        except BaseException:
            self.close()
            raise

    def require_in_place(self) -> None:
        """Refuse to go on with a file that does not have its name any more. Uses the writer.

        Raises:
            StoreReplaced: somebody has replaced, moved or removed it.
        """
        if self._identity is None:
            return
        try:
            self._identity.require_same()
        except errors.StoreReplaced as replaced:
            self.replaced = replaced
            _logger.error("%s", replaced)  # noqa: TRY400 - what it says is all that there is
            raise

    def warn_of_endless_log(self, path: str) -> None:
        """Tell whoever watches that the log grows until the disk is full."""
        size = log_bytes(path)
        if size > WAL_BYTES_MAX:
            _logger.warning(
                "%s-wal has grown to %d MiB, because a connection has been reading for long. Find the "
                "one that has left a transaction open, or wait for the backup that is being made.",
                path,
                size // 1024**2,
            )

    def close(self) -> None:
        """Close everything, the writer last: the last connection moves the log into the file.

        Unless the file was replaced: what has its name now must be left alone.
        """
        try:
            for connection in (self.reader, self.walker):
                if connection is not None:
                    connection.close(checkpoint=self.replaced is None)
            if self.replaced is None:
                _close_writer(self.writer)
            else:
                self.writer.close(checkpoint=False)
        finally:
            self._release_lock()

    def _release_lock(self) -> None:
        if self._lock is not None:
            self._lock.release()


def _open_writer(settings: Settings, lock: FileLock | None) -> tuple[Connection, FileIdentity | None]:
    """The connection that writes, and which file it has opened; None in memory."""
    path = settings.path
    identity = None
    if lock is not None:
        require_own_log(path, settings.driver, lock)
    connection = settings.driver.connect(path)
    try:
        migrate_connection(connection, path)
        for pragma in (
            f"synchronous = {settings.synchronous}",
            # On macOS only these reach the disk behind the cache of the drive; elsewhere they are no-ops.
            "fullfsync = 1",
            "checkpoint_fullfsync = 1",
            f"cache_size = -{CACHE_KIB}",
            f"wal_autocheckpoint = {settings.wal_pages_max}",
            f"journal_size_limit = {WAL_BYTES_KEPT}",
            "temp_store = MEMORY",
            "mmap_size = 0",
        ):
            rows_patiently(connection, f"PRAGMA {pragma}", path)
        if lock is not None:
            identity = FileIdentity(path, connection)
            lock.note = str(identity)
    except errors.StoreReadOnly as fault:
        connection.close()
        raise errors.StoreUnusable(fault.message) from fault
    except BaseException:
        connection.close()
        raise
    return connection, identity


def _open_reader(settings: Settings, *, busy_timeout_ms: int) -> Connection:
    """A connection that only reads, and never checkpoints."""
    connection = settings.driver.connect(settings.path, read_only=True)
    try:
        for pragma in (
            f"busy_timeout = {busy_timeout_ms}",
            "query_only = 1",
            f"cache_size = {READER_PAGES}",
            "wal_autocheckpoint = 0",
            "temp_store = MEMORY",
            "mmap_size = 0",
        ):
            rows_patiently(connection, f"PRAGMA {pragma}", settings.path)
    except BaseException:
        connection.close()
        raise
    return connection


def _close_writer(writer: Connection) -> None:
    try:
        # Empties the log even when other processes keep the file open; if they are using it, it
        # stays, and this does not wait.
        writer.run("PRAGMA wal_checkpoint(TRUNCATE)")
    except Busy:
        pass
    finally:
        writer.close()


def _attest(connection: Connection, settings: Settings) -> Durability:
    """Read back the settings and say what an acknowledged commit survives.

    Raises:
        StoreUnusable: that is less than was required.
    """
    path, driver = settings.path, settings.driver
    ((journal_mode,),) = rows_patiently(connection, "PRAGMA journal_mode", path)
    ((synchronous,),) = rows_patiently(connection, "PRAGMA synchronous", path)
    usual_level = "D0" if path == MEMORY else LEVEL_OF_SYNCHRONOUS[synchronous]
    level = usual_level if journal_mode == "wal" else "D0"
    required_level = settings.required_level or usual_level
    file_system = filesystem.file_system_of(path)
    if level == "D2" and file_system in filesystem.IN_MEMORY | filesystem.REMOTE:
        level = "D1"
        if settings.required_level is None:
            required_level = level
            _warn_of_medium(path, file_system)
    if LEVELS.index(level) < LEVELS.index(required_level):
        raise errors.StoreUnusable(
            f"{path} gives durability level {level}, but {required_level} is required "
            f"(journal_mode={journal_mode}, synchronous={synchronous}, file system {file_system}). Use "
            "synchronous FULL on a local disk, or require less."
        )
    safe = is_safe_to_share(driver.version)
    version = ".".join(str(part) for part in driver.version)
    if not safe and path != MEMORY:
        _logger.warning(
            "SQLite %s has a defect that can damage a shared file, so %s is locked for this process alone. "
            "Install apsw to share it.",
            version,
            path,
        )
    return Durability(
        level=level,
        store="sqlite",
        settings={
            "path": path,
            "driver": driver.name,
            "sqlite_version": version,
            "journal_mode": str(journal_mode),
            "synchronous": str(synchronous),
            "file_system": file_system,
            "processes": "many" if safe and path != MEMORY else "one",
        },
    )


def _warn_of_medium(path: str, file_system: str) -> None:
    if file_system in filesystem.IN_MEMORY:
        _logger.warning("%s is on a %s, in memory: power loss takes all of it.", path, file_system)
        return
    _logger.warning(
        "%s is on a %s. What a commit survives is up to the other machine, and processes on two machines, a "
        "host and its virtual machine included, damage the file. Use a local disk, or a PostgreSQL or Valkey "
        "server for several machines.",
        path,
        file_system,
    )


def _require_no_clock_offset(connection: Connection, path: str) -> None:
    offset_ms = read_state(connection).clock_offset_ms
    if offset_ms != 0:
        raise errors.StoreUnusable(
            f"the clock of {path} was set {offset_ms} ms off by a test. Use a file that no test has touched."
        )
