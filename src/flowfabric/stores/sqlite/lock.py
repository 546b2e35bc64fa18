"""The lock that keeps apart what must not share a file, and the note beside it of which file that is.

Beside the file lies ``<file>-lock``. Every process that opens the file locks it: shared where its
SQLite is safe to share (``driver.SAFE_VERSION``), exclusively otherwise. It is a file of its own
because closing any handle of the database itself would drop SQLite's locks.

For the same reason all connections of a process to one file go through one copy of SQLite: the
locks belong to the process, and a copy does not know of those that another one holds.

A forked process inherits what SQLite remembers of locks, and not the locks. So a file that was open at
the fork is not opened there: it would be damaged as soon as the process before closes it.
"""

from __future__ import annotations

import fcntl
import os
import threading
from collections import Counter, defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, Final

from flowfabric import errors
from flowfabric.stores.sqlite.driver import is_safe_to_share

if TYPE_CHECKING:
    from flowfabric.stores.sqlite.driver import Driver

_NOTE_BYTES_MAX: Final = 64


class FileLock:
    """The lock that a process holds while it has the file open.

    Raises:
        StoreUnusable: the directory is missing; or the file is open elsewhere, and one of the two
            has a SQLite that is not safe to share; or this process has it open through another
            copy of SQLite, or was forked while it was open.
    """

    def __init__(self, path: str, driver: Driver) -> None:
        self._driver = driver.name
        self._descriptor = _open_lock_file(path)
        self._file = os.fstat(self._descriptor).st_ino, os.fstat(self._descriptor).st_dev
        try:
            self._lock(path, shared=is_safe_to_share(driver.version))
            self._join(path)
        except errors.StoreUnusable:
            self._close()
            raise

    def _lock(self, path: str, *, shared: bool) -> None:
        try:
            fcntl.flock(self._descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except OSError as error:
            raise errors.StoreUnusable(
                f"{path} is open in another process or over another connection of this one, and one of the "
                "two has a SQLite that is too old to share a file. Close the other one, or install apsw and "
                "use it for both."
            ) from error

    def _join(self, path: str) -> None:
        with _users_lock:
            if self._file in _open_at_fork:
                raise errors.StoreUnusable(
                    f"{path} was open when this process was forked from another one, and SQLite would damage "
                    "it if it was opened here as well. Start FlowFabric after the fork, or start processes "
                    "with the method 'spawn'."
                )
            others = _users[self._file].keys() - {self._driver}
            if others:
                raise errors.StoreUnusable(
                    f"{path} is open in this process through {min(others)}, so it cannot be used through "
                    f"{self._driver} as well: each has a SQLite of its own, and the two drop each other's "
                    f"locks. Use {min(others)} for both, or another process for one of them."
                )
            _users[self._file][self._driver] += 1

    @property
    def note(self) -> str:
        """What was noted last, by whichever process."""
        return os.pread(self._descriptor, _NOTE_BYTES_MAX, 0).decode("ascii", "replace").strip()

    @note.setter
    def note(self, text: str) -> None:
        os.pwrite(self._descriptor, text.ljust(_NOTE_BYTES_MAX).encode("ascii"), 0)

    def release(self) -> None:
        """Let go of the lock. Doing so twice is harmless."""
        with _users_lock:
            if self._descriptor < 0:
                return
            _users[self._file] -= Counter([self._driver])
            if not _users[self._file]:
                del _users[self._file]
            self._close()

    def _close(self) -> None:
        os.close(self._descriptor)
        self._descriptor = -1


_users: defaultdict[tuple[int, int], Counter[str]] = defaultdict(Counter)
"""For each lock file, how often this process has the database open through which driver."""

_users_lock = threading.RLock()
"""Not a plain lock: a connection that is collected lets go of its file at any moment."""

_open_at_fork: set[tuple[int, int]] = set()
"""The lock files of what was open when this process was forked."""


def _after_fork() -> None:
    global _users_lock  # noqa: PLW0603 - somebody who is not here may hold it
    _users_lock = threading.RLock()
    _open_at_fork.update(_users)


os.register_at_fork(after_in_child=_after_fork)


def _open_lock_file(path: str) -> int:
    """Open the lock file; it is made if needed."""
    directory = Path(path).absolute().parent
    if not directory.is_dir():
        raise errors.StoreUnusable(
            f"the directory {directory} does not exist. Create it, or choose another path."
        )
    if Path(path).is_dir():
        raise errors.StoreUnusable(f"{path} is a directory. Name a file in it.")
    try:
        return os.open(f"{path}-lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
    except OSError as error:
        raise errors.StoreUnusable(
            f"{path}-lock cannot be opened: {error.strerror}. Check the permissions."
        ) from error
