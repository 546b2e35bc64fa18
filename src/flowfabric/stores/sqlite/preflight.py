"""Opening a SQLite file: connection settings, migrations and the durability check."""

import logging
from typing import Final

import msgspec

from flowfabric import errors
from flowfabric.stores.base import Durability
from flowfabric.stores.formats import needs_migration
from flowfabric.stores.sqlite import filesystem
from flowfabric.stores.sqlite.driver import MEMORY, Busy, Connection, Driver, default_driver, is_safe_to_share
from flowfabric.stores.sqlite.identity import FileIdentity, log_bytes, require_own_log
from flowfabric.stores.sqlite.lock import FileLock
from flowfabric.stores.sqlite.records import read_state
from flowfabric.stores.sqlite.schema import (
    EARLIER_VIEWS,
    MIGRATIONS,
    Migration,
    check_ownership,
    migrate_connection,
    pending_migrations,
    rows_with_retry,
)
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.stores.sqlite.copy import pass_fence

LEVELS: Final = ("D0", "D1", "D2", "D3")
LEVEL_OF_SYNCHRONOUS: Final = {0: "D0", 1: "D1", 2: "D2", 3: "D2"}
"""The durability level of each ``PRAGMA synchronous`` value in WAL mode."""

CACHE_KIB: Final = 64 * 1024
"""The page cache size of the write connection, from its first write transaction on."""
READING_CACHE_KIB: Final = 2 * 1024
"""The page cache size until then. An export would fill a larger cache with pages that it reads once."""
READER_PAGES: Final = 64
"""The page cache size of a read connection.

The cache is small, because every commit invalidates it and a small cache is faster to clear.
"""
WAL_BYTES_KEPT: Final = 64 * 1024 * 1024
"""The size to which a larger write-ahead log is truncated after a checkpoint."""

WAL_BYTES_MAX: Final = 512 * 1024 * 1024
"""The write-ahead log size above which a long-running reader is assumed to block checkpoints."""

_logger = logging.getLogger("flowfabric.stores")


def migrate(path: str, driver: Driver | None = None) -> list[Migration]:
    """Apply the pending migrations to the file at ``path``, creating it if needed.

    Returns:
        The migrations that this call applied, oldest first.

    Raises:
        StoreError: for the same reasons as ``SqliteStore.open``.
    """
    chosen = driver or default_driver()
    lock = FileLock(path, chosen)
    try:
        require_own_log(path, chosen, lock)
        connection = chosen.connect(path)
        try:
            applied = migrate_connection(connection, path)
            lock.note = str(FileIdentity(path, connection))
            return applied
        finally:
            connection.close()
    finally:
        lock.release()


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The options for opening a SQLite file."""

    path: str
    driver: Driver
    synchronous: str
    required_level: str | None
    """The minimum durability level, or None to accept any level that the settings and file system give."""
    wal_pages_max: int
    busy_timeout_ms: int
    allow_clock_offset: bool
    fence_id: int = 0
    """The id of the fence through which the file is opened, or 0; see ``copy.py``."""


def pending(path: str, driver: Driver | None = None) -> list[Migration]:
    """Return the migrations that the file at ``path`` still needs, without applying them.

    Raises:
        StoreError: the file is unreadable, or belongs to another program or a newer FlowFabric version.
    """
    connection = (driver or default_driver()).connect(path, read_only=True)
    try:
        check_ownership(connection, path)
        return pending_migrations(connection, path, MIGRATIONS)
    finally:
        connection.close()


class OpenFile:
    """The connections and file lock of an open store. Opened and closed in a thread, as both can block.

    Attributes:
        writer: the only connection that writes and checkpoints.
        reader: the connection for reads while the writer commits. None for an in-memory database.
        scan_reader: the connection for long reads, which run in a thread. None for an in-memory database.
        is_earlier_format: whether the file was left in an earlier format, and so can only be read.
        replaced: the error that all operations raise once the database file has been replaced.
    """

    reader: Connection | None = None
    scan_reader: Connection | None = None
    _has_large_cache = False

    def __init__(self, settings: Settings, *, for_reading: bool = False) -> None:
        path, in_file = settings.path, settings.path != MEMORY
        self._lock = FileLock(path, settings.driver) if in_file else None
        self.replaced: errors.StoreReplaced | None = None
        try:
            self.writer, self._identity, view = _open_writer(settings, self._lock, for_reading=for_reading)
        except BaseException:
            self._release_lock()
            raise
        self.is_earlier_format = view is not None
        try:
            self.durability = _attest(self.writer, settings)
            if not settings.allow_clock_offset:
                _require_no_clock_offset(self.writer, path)
            if in_file:
                self.reader = _open_reader(settings, busy_timeout_ms=0, view=view)
                self.scan_reader = _open_reader(settings, busy_timeout_ms=settings.busy_timeout_ms, view=view)
        except BaseException:
            self.close()
            raise

    def begin(self) -> None:
        """Begin a write transaction. The first one also enlarges the page cache."""
        if not self._has_large_cache:
            self.writer.run(f"PRAGMA cache_size = -{CACHE_KIB}")
            self._has_large_cache = True
        self.writer.run("BEGIN IMMEDIATE")

    def require_same_file(self) -> None:
        """Check, using the write connection, that the store's path still refers to the file that is open.

        Raises:
            StoreReplaced: the file was replaced, moved or deleted.
        """
        if self._identity is None:
            return
        try:
            self._identity.require_same()
        except errors.StoreReplaced as replaced:
            self.replaced = replaced
            _logger.error("%s", replaced)  # noqa: TRY400 - a traceback adds nothing
            raise

    def warn_of_large_log(self, path: str) -> None:
        """Log a warning if the write-ahead log is so large that it may grow until the disk is full."""
        size = log_bytes(path)
        if size > WAL_BYTES_MAX:
            _logger.warning(
                "%s-wal has grown to %d MiB because of a long-running read. Find the connection that has "
                "left a transaction open, or wait for a running backup to finish.",
                path,
                size // 1024**2,
            )

    def close(self) -> None:
        """Close all connections, the writer last, because the last connection checkpoints the log.

        If the file was replaced, the checkpoint is skipped so that the new file is not touched.
        """
        try:
            for connection in (self.reader, self.scan_reader):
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


def _open_writer(
    settings: Settings, lock: FileLock | None, *, for_reading: bool
) -> tuple[Connection, FileIdentity | None, str | None]:
    """Open the write connection.

    Also return the file's identity (None for an in-memory database), and its entry of ``EARLIER_VIEWS`` if it
    was left in an earlier format.
    """
    path = settings.path
    identity = None
    if lock is not None:
        require_own_log(path, settings.driver, lock)
    connection = settings.driver.connect(path)
    try:
        view = None
        if not settings.fence_id:
            count = _usable_migrations(connection, path, for_reading=for_reading)
            view = EARLIER_VIEWS.get(count)
            migrate_connection(connection, path, MIGRATIONS[:count])
        for pragma in (
            f"synchronous = {settings.synchronous}",
            # On macOS, SQLite flushes the drive's cache only if the two fullfsync pragmas are set. On other
            # systems they have no effect.
            "fullfsync = 1",
            "checkpoint_fullfsync = 1",
            f"cache_size = -{READING_CACHE_KIB}",
            f"wal_autocheckpoint = {settings.wal_pages_max}",
            f"journal_size_limit = {WAL_BYTES_KEPT}",
            "temp_store = MEMORY",
            "mmap_size = 0",
        ):
            rows_with_retry(connection, f"PRAGMA {pragma}", path)
        if view is not None:
            rows_with_retry(connection, view, path)
        if settings.fence_id:
            pass_fence(connection, path, settings.fence_id)
        if lock is not None:
            identity = FileIdentity(path, connection)
            lock.note = str(identity)
    except errors.StoreReadOnly as error:
        connection.close()
        raise errors.StoreUnusable(error.message) from error
    except BaseException:
        connection.close()
        raise
    return connection, identity, view


def _usable_migrations(connection: Connection, path: str, *, for_reading: bool) -> int:
    """Return how many migrations the file has, or gets if it is new. Refuse a format that cannot be used."""
    check_ownership(connection, path)
    applied = len(MIGRATIONS) - len(pending_migrations(connection, path, MIGRATIONS))
    if applied not in (0, len(MIGRATIONS)) and not (for_reading and applied in EARLIER_VIEWS):
        raise needs_migration(path)
    return applied or len(MIGRATIONS)


def _open_reader(settings: Settings, *, busy_timeout_ms: int, view: str | None) -> Connection:
    """Open a read-only connection that never checkpoints."""
    connection = settings.driver.connect(settings.path, read_only=True)
    try:
        for pragma in (
            f"busy_timeout = {busy_timeout_ms}",
            f"cache_size = {READER_PAGES}",
            "wal_autocheckpoint = 0",
            "temp_store = MEMORY",
            "mmap_size = 0",
        ):
            rows_with_retry(connection, f"PRAGMA {pragma}", settings.path)
        if view is not None:
            rows_with_retry(connection, view, settings.path)
        if settings.fence_id:
            pass_fence(connection, settings.path, settings.fence_id)
        rows_with_retry(connection, "PRAGMA query_only = 1", settings.path)
    except BaseException:
        connection.close()
        raise
    return connection


def _close_writer(writer: Connection) -> None:
    try:
        # Try to empty the write-ahead log even if other processes have the file open. If they are using the
        # log, the attempt fails immediately.
        writer.run("PRAGMA wal_checkpoint(TRUNCATE)")
    except Busy:
        pass
    finally:
        writer.close()


def _attest(connection: Connection, settings: Settings) -> Durability:
    """Determine the durability level from the connection's settings and the file system.

    Raises:
        StoreUnusable: the level is lower than required.
    """
    path, driver = settings.path, settings.driver
    ((journal_mode,),) = rows_with_retry(connection, "PRAGMA journal_mode", path)
    ((synchronous,),) = rows_with_retry(connection, "PRAGMA synchronous", path)
    default_level = "D0" if path == MEMORY else LEVEL_OF_SYNCHRONOUS[synchronous]
    level = default_level if journal_mode == "wal" else "D0"
    required_level = settings.required_level or default_level
    file_system = filesystem.file_system_of(path)
    if level == "D2" and file_system in filesystem.IN_MEMORY | filesystem.REMOTE:
        level = "D1"
        if settings.required_level is None:
            required_level = level
            _warn_of_file_system(path, file_system)
    if LEVELS.index(level) < LEVELS.index(required_level):
        raise errors.StoreUnusable(
            f"{path} gives durability level {level}, but {required_level} is required "
            f"(journal_mode={journal_mode}, synchronous={synchronous}, file system {file_system}). Use "
            "synchronous=FULL and a local disk, or lower the required level."
        )
    safe = is_safe_to_share(driver.version)
    version = ".".join(str(part) for part in driver.version)
    if not safe and path != MEMORY:
        warn(
            _logger,
            Code.VERSION_OUTDATED,
            f"SQLite {version} has a bug that can corrupt a shared file, so {path} is locked for this "
            "process only",
            "Install apsw to share the file between processes",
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


def _warn_of_file_system(path: str, file_system: str) -> None:
    if file_system in filesystem.IN_MEMORY:
        warn(
            _logger,
            Code.STORAGE_UNSAFE,
            f"{path} is on a {file_system} file system, which is held in memory, so a power loss erases it",
            "Use a local disk",
        )
        return
    warn(
        _logger,
        Code.STORAGE_UNSAFE,
        f"{path} is on a {file_system} file system. Durability depends on the remote machine, and processes "
        "on two machines (including a host and its virtual machine) can corrupt the file",
        "Use a local disk, or a PostgreSQL or Valkey server for several machines",
    )


def _require_no_clock_offset(connection: Connection, path: str) -> None:
    offset_ms = read_state(connection).clock_offset_ms
    if offset_ms != 0:
        raise errors.StoreUnusable(
            f"the clock of {path} was shifted by {offset_ms} ms in a test. Use a file that no test has used."
        )
