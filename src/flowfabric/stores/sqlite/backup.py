"""Online backup of a SQLite store.

The latest commits are in the write-ahead log, so a copy of the database file alone would miss them. A backup
reads all pages from one snapshot while other connections keep writing. It gets its final name only once it
is complete, verified and synced to disk.

A backup includes the user's own tables, but its integrity check skips those with custom collations or
functions. A killed backup leaves a ``.partial-`` file, which can be deleted.
"""

import os
import secrets
from collections.abc import Callable
from pathlib import Path

from flowfabric import errors
from flowfabric.stores.sqlite.driver import Driver, default_driver
from flowfabric.stores.sqlite.identity import is_intact
from flowfabric.stores.sqlite.lock import FileLock
from flowfabric.stores.sqlite.schema import (
    BACKUP_MARK,
    FORMAT_3_MIGRATIONS,
    LEAP,
    check_ownership,
    draw_schema_version,
)
from flowfabric.util import platform


def back_up(
    path: str, target: str, progress: Callable[[int, int], None], driver: Driver | None = None
) -> None:
    """Write a consistent backup of the database at ``path`` to ``target``.

    Args:
        path: the store's database file, which may be in use.
        target: the path of the backup, which must not exist.
        progress: called periodically with the remaining and the total number of pages.
        driver: the SQLite driver. Defaults to apsw if it is installed.

    Raises:
        Conflict: ``target`` already exists.
        StoreError: the database cannot be read, or the backup cannot be written.
    """
    chosen = driver or default_driver()
    partial = f"{target}.partial-{secrets.token_hex(4)}"
    _require_absent(target)
    lock = FileLock(path, chosen)
    try:
        _create_file(partial, mode=Path(path).stat().st_mode)
        _copy(chosen, path, partial, progress)
        _finish(chosen, partial)
        _publish(partial, target)
    finally:
        lock.release()
        for leftover in (partial, f"{partial}-journal", f"{partial}-wal", f"{partial}-shm"):
            Path(leftover).unlink(missing_ok=True)


def _require_absent(target: str) -> None:
    if os.path.lexists(target):
        raise errors.Conflict(
            f"{target} exists already, and a backup never overwrites a file. Choose another file name."
        )


def _create_file(path: str, mode: int) -> None:
    """Create an empty backup file with the original's permissions, since it will hold the same secrets."""
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, mode & 0o777))
    except OSError as error:
        raise errors.StoreUnusable(
            f"{path} cannot be created: {error.strerror}. Choose a file in a writable directory."
        ) from error


def _copy(driver: Driver, path: str, target: str, progress: Callable[[int, int], None]) -> None:
    source = driver.connect(path, read_only=True)
    try:
        # A transaction pins one snapshot. Without it, the backup would restart whenever another process
        # writes.
        source.run("BEGIN")
        check_ownership(source, path)
        if not source.rows("SELECT 1 FROM sqlite_master WHERE name = 'state'"):
            raise errors.StoreUnusable(f"{path} is empty, so there is nothing to copy. Check the path.")
        source.copy_to(target, progress)
        source.run("COMMIT")
    finally:
        source.close()


def _finish(driver: Driver, path: str) -> None:
    """Turn the copy into a standalone file that can replace the original, and check its integrity."""
    copy = driver.connect(path)
    try:
        for pragma in ("fullfsync = 1", "journal_mode = DELETE"):
            copy.rows(f"PRAGMA {pragma}")
        copy.run(f"CREATE TABLE IF NOT EXISTS {BACKUP_MARK} (unused)")
        draw_schema_version(copy)
        if copy.rows("SELECT max(number) FROM migration")[0][0] <= FORMAT_3_MIGRATIONS:
            # An earlier release may restore this backup, and ignores the mark.
            copy.run("UPDATE state SET last_commit = last_commit + ?1, last_event = last_event + ?1", (LEAP,))
        if not is_intact(copy, path):
            raise errors.StoreCorrupt(
                "the store's file is damaged, so no backup was made. Stop all processes and restore an "
                "earlier backup."
            )
    finally:
        copy.close()


def _publish(partial: str, target: str) -> None:
    """Move the finished backup to ``target``, failing if that path has been created meanwhile."""
    try:
        os.link(partial, target)
    except FileExistsError:
        _require_absent(target)
        raise
    except OSError:  # some file systems have no hard links
        _require_absent(target)
        os.rename(partial, target)  # noqa: PTH104 - matches os.link above
    platform.sync_folder(Path(target).absolute().parent)
