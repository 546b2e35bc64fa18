"""The lock file that prevents unsafe sharing of a SQLite database and records the database's identity.

Every process that opens the database locks ``<file>-lock``: shared if its SQLite version is safe to share
(``driver.SAFE_VERSION``), otherwise exclusive. A separate file is needed because closing any descriptor of
the database itself would drop SQLite's locks.

For the same reason, all of a process's connections to one database must use the same copy of SQLite. The
locks belong to the process, and each copy tracks only its own.

A forked process inherits SQLite's record of its locks, but not the locks themselves. A database that was open
during the fork therefore cannot be opened in the child: it would be corrupted when the parent closes it.
"""

import os
import threading
from collections import Counter, defaultdict
from pathlib import Path
from typing import Final

from flowfabric import errors
from flowfabric.stores.sqlite.driver import Driver, is_safe_to_share
from flowfabric.util import platform
from flowfabric.util.forks import after_fork, close_in_children, notice_fork

_NOTE_BYTES_MAX: Final = 64


class FileLock:
    """The lock that a process holds while it has a database file open.

    Raises:
        StoreUnusable: the directory does not exist; the file is open elsewhere and either side uses a
            SQLite version that is unsafe to share; this process has it open through another copy of
            SQLite; or this process was forked while the file was open.
    """

    def __init__(self, path: str, driver: Driver) -> None:
        notice_fork()
        self._driver = driver.name
        self._descriptor = _open_lock_file(path)
        close_in_children(self._descriptor)
        self._file = os.fstat(self._descriptor).st_ino, os.fstat(self._descriptor).st_dev
        try:
            self._lock(path, shared=is_safe_to_share(driver.version))
            self._register(path)
        except errors.StoreUnusable:
            self._close()
            raise

    def _lock(self, path: str, *, shared: bool) -> None:
        try:
            platform.lock_file(self._descriptor, shared=shared)
        except OSError as error:
            raise errors.StoreUnusable(
                f"{path} is open in another process or connection, and one of the two uses a SQLite version "
                "that is too old to share a file. Close the other process or connection, or install apsw and "
                "use it for both."
            ) from error

    def _register(self, path: str) -> None:
        with _users_lock:
            if self._file in _open_at_fork:
                raise errors.StoreUnusable(
                    f"{path} was open when this process was forked, so opening it here would corrupt it. "
                    "Start FlowFabric after the fork, or use the 'spawn' start method or uWSGI's lazy-apps."
                )
            others = _users[self._file].keys() - {self._driver}
            if others:
                raise errors.StoreUnusable(
                    f"{path} is open in this process through {min(others)}, so it cannot be used through "
                    f"{self._driver} as well: each has its own copy of SQLite, and they drop each other's "
                    f"locks. Use {min(others)} for both connections, or open them in separate processes."
                )
            _users[self._file][self._driver] += 1

    @property
    def note(self) -> str:
        """The content of the lock file: the identity of the database file, as last saved by any process."""
        return platform.read_start(self._descriptor, _NOTE_BYTES_MAX).decode("ascii", "replace").strip()

    @note.setter
    def note(self, text: str) -> None:
        platform.write_start(self._descriptor, text.ljust(_NOTE_BYTES_MAX).encode("ascii"))

    def release(self) -> None:
        """Release the lock. Releasing twice is harmless."""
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
"""For each lock file, the number of times this process has opened the database with each driver."""

_users_lock = threading.RLock()
"""The lock that protects ``_users``.

It is reentrant, because garbage collection can release a ``FileLock`` at any moment.
"""

_open_at_fork: set[tuple[int, int]] = set()
"""The lock files of the databases that were open when this process was forked."""


def is_any_held() -> bool:
    """Return whether this process has a database file open."""
    return bool(_users)


def _note_open_files() -> None:
    global _users_lock  # noqa: PLW0603 - a thread of the parent may have held it
    _users_lock = threading.RLock()
    _open_at_fork.update(_users)


after_fork(_note_open_files)


def _open_lock_file(path: str) -> int:
    """Open a database's lock file, creating it if needed. Like SQLite's log, it is beside a link's target."""
    if Path(path).is_symlink():
        path = os.path.realpath(path)
    directory = Path(path).absolute().parent
    if not directory.is_dir():
        raise errors.StoreUnusable(
            f"the directory {directory} does not exist. Create it, or choose another path."
        )
    if Path(path).is_dir():
        raise errors.StoreUnusable(f"{path} is a directory. Specify the path of a database file instead.")
    try:
        return os.open(f"{path}-lock", os.O_RDWR | os.O_CREAT, 0o666)
    except OSError as error:
        raise errors.StoreUnusable(
            f"{path}-lock cannot be opened: {error.strerror}. Check the permissions."
        ) from error
