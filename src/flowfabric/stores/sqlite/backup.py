"""Copying a file that is in use.

What was committed last is in the log beside the file, so a copy of the file alone lacks it. Here all
pages are read from one snapshot, while others go on writing. The copy gets its name only when it is
complete, checked and on the disk.
"""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import TYPE_CHECKING, Final

from flowfabric import errors
from flowfabric.stores.sqlite.driver import default_driver
from flowfabric.stores.sqlite.lock import FileLock
from flowfabric.stores.sqlite.schema import check_ownership, rows_patiently

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.stores.sqlite.driver import Driver

LEAP: Final = 2**32
"""How far the numbers of commits and events are ahead in a copy. What the original counts until the copy
takes its place must not come to stand for something else: cursors of subscribers, above all."""


def back_up(path: str, target: str, told: Callable[[int, int], None], driver: Driver | None = None) -> None:
    """Write a consistent copy of the file at ``path`` to ``target``, which must not exist.

    Args:
        path: the store's file; it may be in use.
        target: the copy.
        told: is called now and then with how many pages are left, and how many there are.
        driver: another one than the default.

    Raises:
        Conflict: there is something called ``target`` already.
        StoreError: the file cannot be read, or the copy not written.
    """
    chosen = driver or default_driver()
    partial = f"{target}.partial-{secrets.token_hex(4)}"
    _require_absent(target)
    lock = FileLock(path, chosen)
    try:
        _make_file(partial, mode=Path(path).stat().st_mode)
        _copy(chosen, path, partial, told)
        _finish(chosen, partial)
        _publish(partial, target)
    finally:
        lock.release()
        for leftover in (partial, f"{partial}-journal", f"{partial}-wal", f"{partial}-shm"):
            Path(leftover).unlink(missing_ok=True)


def _require_absent(target: str) -> None:
    if os.path.lexists(target):
        raise errors.Conflict(f"{target} exists already, and a backup overwrites nothing. Name another file.")


def _make_file(path: str, mode: int) -> None:
    """Make an empty file that is no more readable than the original: it has the same secrets."""
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, mode & 0o777))
    except OSError as error:
        raise errors.StoreUnusable(
            f"{path} cannot be made: {error.strerror}. Name a file in a folder that you may write to."
        ) from error


def _copy(driver: Driver, path: str, target: str, told: Callable[[int, int], None]) -> None:
    source = driver.connect(path, read_only=True)
    try:
        # Within a transaction all is read from one snapshot. Else copying would begin anew whenever
        # another process has written.
        source.run("BEGIN")
        check_ownership(source, path)
        if not source.rows("SELECT 1 FROM sqlite_master WHERE name = 'state'"):
            raise errors.StoreUnusable(f"{path} is empty. Check the path; there is nothing to copy.")
        source.copy_to(target, told)
        source.run("COMMIT")
    finally:
        source.close()


def _finish(driver: Driver, path: str) -> None:
    """Make the copy one file that can take the original's place, and check it."""
    copy = driver.connect(path)
    try:
        # By its number the copy can be told from the original (see ``identity``); nobody else has it open.
        version = (copy.schema_version() + 2**20 + secrets.randbits(29)) % 2**31
        for pragma in ("fullfsync = 1", "journal_mode = DELETE", f"schema_version = {version}"):
            copy.rows(f"PRAGMA {pragma}")
        copy.run("UPDATE state SET last_commit = last_commit + ?1, last_event = last_event + ?1", (LEAP,))
        if rows_patiently(copy, "PRAGMA integrity_check(1)", path) != [("ok",)]:
            raise errors.StoreCorrupt(
                "the store's file is damaged, and so would be the copy. Stop all processes and restore an "
                "earlier backup."
            )
    finally:
        copy.close()


def _publish(partial: str, target: str) -> None:
    """Give the copy its name, unless something else has it by now."""
    try:
        os.link(partial, target)
    except FileExistsError:
        _require_absent(target)
        raise
    except OSError:  # there are file systems without links
        _require_absent(target)
        os.rename(partial, target)  # noqa: PTH104 - beside its sibling
    folder = os.open(Path(target).absolute().parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
