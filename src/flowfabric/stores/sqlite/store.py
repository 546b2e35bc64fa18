"""The store implementation for a single SQLite file.

Statements run directly on the event loop's thread: they take microseconds, and a second thread would only
contend for the GIL. The exception is ``COMMIT``, which writes the write-ahead log and waits for the disk, so
it runs in a dedicated thread. That thread owns the write connection meanwhile, and reads use a second
connection.

Invariants:

- Commits are serialised: ``_lock`` is held from ``BEGIN IMMEDIATE`` until ``COMMIT`` has finished.
- No transaction outlives its commit. A caller that is cancelled during ``COMMIT`` stops waiting, and the
  lock is released when the thread finishes.
- Waiting for another process's write lock does not block the event loop, and is limited to
  ``busy_timeout_ms``.
"""

import asyncio
import os
import random
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Final, Literal

import msgspec

from flowfabric import errors
from flowfabric.core.indexes import IndexRow
from flowfabric.core.records import Key
from flowfabric.core.work import Frame
from flowfabric.stores.base import ERA, Commit, Conflict, Durability, Loaded, Take, Taken
from flowfabric.stores.clock import StoreClock
from flowfabric.stores.formats import needs_migration
from flowfabric.stores.log import PackedLog, Rewrite
from flowfabric.stores.notifications import Notice, Notices, notice_of
from flowfabric.stores.sqlite.driver import MEMORY, Busy, Connection, Driver, default_driver
from flowfabric.stores.sqlite.preflight import OpenFile, Settings, migrate, pending
from flowfabric.stores.sqlite.schema import FORMATS, MIGRATIONS
from flowfabric.stores.tables import writes_of
lazy from flowfabric.stores.sqlite import queues, records
lazy from flowfabric.stores.sqlite.copy import FileFences
lazy from flowfabric.stores.sqlite.transactions import BorrowedFile, borrowed_file

WAL_PAGES_MAX: Final = 4_000
"""The size of the write-ahead log, in pages, above which it is checkpointed (16 MiB)."""

BUSY_TIMEOUT_MS: Final = 5_000
POLL_S: Final = 0.002
IDLE_POLL_S: Final = 0.01
IDLE_AFTER_S: Final = 5.0
"""The time without changes after which ``wait_for_change`` polls less often.

The polling interval then grows from ``POLL_S`` to ``IDLE_POLL_S``.
"""
POLL_S_MAX: Final = 0.5
LATENESS_FACTOR: Final = 10
"""The factor by which an overloaded process slows down its polling for changes.

If a process keeps waking up late, its pause between polls becomes about this many times the delay. A single
stall, such as the start of a worker, does not count.
Without this backoff, hundreds of processes that share a file would spend all their time polling.
"""


class Statistics(msgspec.Struct):
    """Counts of the store's operations since it was opened."""

    commits: int = 0
    conflicts: int = 0
    busy_waits: int = 0
    """The number of waits for a lock held by another process."""
    pages_written: int | None = None
    """The number of pages written to the write-ahead log and the database, or None if it is unknown."""


class SqliteStore(PackedLog):
    """A ``Store`` in a SQLite file or an in-memory SQLite database.

    Args:
        path: the database file, created if it does not exist. ``:memory:`` persists nothing.
        synchronous: ``FULL`` survives power loss; ``NORMAL`` survives only a process crash.
        required_level: the minimum durability level; ``open`` fails below it. Defaults to the level that
            ``synchronous`` provides on a local disk, with only a warning if the file system provides less.
        wal_pages_max: checkpoint when the write-ahead log exceeds this many pages.
        busy_timeout_ms: how long to wait for another process's write lock.
        allow_clock_offset: accept a file whose clock was shifted by a test.
        for_reading: whether ``open`` accepts an earlier format; see ``stores/formats.py``.
        clock: the store's clock. Pass your own to be notified when the host's clock is set back.
        driver: the SQLite driver. Defaults to apsw if it is installed.
    """

    def __init__(
        self,
        path: str,
        *,
        synchronous: Literal["FULL", "NORMAL"] = "FULL",
        required_level: str | None = None,
        wal_pages_max: int = WAL_PAGES_MAX,
        busy_timeout_ms: int = BUSY_TIMEOUT_MS,
        allow_clock_offset: bool = False,
        for_reading: bool = False,
        clock: StoreClock | None = None,
        driver: Driver | None = None,
    ) -> None:
        self.path = path
        self.for_reading = for_reading
        self.clock = clock or StoreClock()
        self._settings = Settings(
            path=path,
            driver=driver or default_driver(),
            synchronous=synchronous,
            required_level=required_level,
            wal_pages_max=wal_pages_max,
            busy_timeout_ms=busy_timeout_ms,
            allow_clock_offset=allow_clock_offset,
        )
        self._statistics = Statistics()
        self._lock = asyncio.Lock()
        self._file: OpenFile | None = None
        self._commit_thread: ThreadPoolExecutor | None = None
        self._scan_thread: ThreadPoolExecutor | None = None
        self._committing = False
        self._data_version = self._era_base = 0
        self._notices = Notices()
        self._last_seen = 0
        """The number of the commit up to which all notices have been read."""
        self._changed_at = self._late_s = self._last_late_s = 0.0

    # Opening and closing

    async def open(self) -> Durability:
        async with self._lock:
            if self._file is not None:
                raise errors.StoreUnusable(
                    f"{self.path} is open already. Close this store before reopening it."
                )
            self._file = await self._open_in_thread()
            self._data_version = _data_version(self._file.writer)
            self._notices, self._last_seen = Notices(), records.read_state(self._file.writer).last_commit
            self._statistics = Statistics()
            self._era_base = 2**32 + int.from_bytes(os.urandom(6))
            return self._file.durability

    async def attest(self) -> Durability:
        # Durability depends on the settings of this store's own connection, which cannot change.
        file = self._open_file()
        file.warn_of_large_log(self.path)
        return file.durability

    async def has_newer_format(self) -> bool:
        ((latest,),) = await self._read(lambda reader: reader.rows("SELECT max(number) FROM migration"))
        return bool(latest > MIGRATIONS[-1].number)

    async def stored_format(self) -> int | None:
        if self.path == MEMORY or not await asyncio.to_thread(os.path.exists, self.path):
            return None
        applied = len(MIGRATIONS) - len(await asyncio.to_thread(pending, self.path, self._settings.driver))
        return max((found for first, found in FORMATS.items() if first <= applied), default=None)

    async def migrations(self, *, apply: bool) -> tuple[str, ...]:
        if self.path == MEMORY:
            return ()
        found = await asyncio.to_thread(migrate if apply else pending, self.path, self._settings.driver)
        return tuple(f"{migration.number} {migration.name}" for migration in found)

    async def _open_in_thread(self) -> OpenFile:
        if self.path == MEMORY:
            return OpenFile(self._settings)
        thread = ThreadPoolExecutor(1, thread_name_prefix="flowfabric-commit")
        opening = thread.submit(OpenFile, self._settings, for_reading=self.for_reading)
        try:
            file = await asyncio.wrap_future(opening)
        except BaseException:
            # If the caller was cancelled, the thread may still finish opening the file. Close it in that
            # case.
            opening.add_done_callback(_close_if_opened)
            thread.shutdown(wait=False)
            raise
        self._commit_thread = thread
        self._scan_thread = ThreadPoolExecutor(1, thread_name_prefix="flowfabric-walk")
        return file

    async def close(self) -> None:
        async with self._lock:
            file, self._file = self._file, None
            if file is None:
                return
            commit_thread, scan_thread = self._commit_thread, self._scan_thread
            self._commit_thread = self._scan_thread = None
            # An asyncio lock is bound to one event loop, and the store may be reopened on another.
            self._lock = asyncio.Lock()
            if commit_thread is None or scan_thread is None:
                file.close()
                return
            closing = _submit(commit_thread, lambda: _close(file, scan_thread))
            commit_thread.shutdown(wait=False)
            await asyncio.shield(asyncio.wrap_future(closing))

    @property
    def statistics(self) -> Statistics:
        """Counts of the store's operations since it was opened."""
        if self._file is not None and not self._committing:
            self._statistics.pages_written = self._file.writer.pages_written()
        return self._statistics

    # Reading

    async def now(self) -> int:
        def read(connection: Connection) -> int:
            state = records.read_state(connection)
            return self.clock.read(state.mark_ms, state.clock_offset_ms)

        return await self._read(read)

    async def load(self, keys: Iterable[Key]) -> Loaded:
        wanted = list(keys)
        if not wanted:
            return Loaded(now=await self.now(), rows=[])
        return await self._read(lambda connection: records.load_records(connection, wanted, self.clock))

    async def load_data(self, kind: str, identities: Collection[str], containing: bytes) -> list[bytes]:
        return await self._read(
            lambda connection: records.load_data(connection, kind, identities, containing)
        )

    async def read_index(
        self,
        index: str,
        scope: str,
        *,
        after: tuple[int, str] | None = None,
        upto: int | None = None,
        limit: int = 100,
        descending: bool = False,
    ) -> list[tuple[int, str]]:
        return await self._read(
            lambda connection: records.read_index(
                connection, index, scope, after=after, upto=upto, limit=limit, descending=descending
            )
        )

    async def read_snapshot(self, indexes: Sequence[str], prefix: str, *, limit: int) -> list[IndexRow]:
        """Return rows of several indexes from one snapshot; see ``Store``."""
        return await self._read_in_thread(
            lambda connection: records.read_snapshot(connection, indexes, prefix, limit)
        )

    async def count_index(self, index: str, scope: str, *, limit: int | None = None) -> int:
        return await self._read_in_thread(
            lambda connection: records.count_index(connection, index, scope, limit)
        )

    async def index_scopes(
        self, index: str, prefix: str, *, after: str | None = None, limit: int = 1_000
    ) -> list[str]:
        return await self._read(
            lambda connection: records.index_scopes(connection, index, prefix, after, limit)
        )

    async def list_keys(self, prefix: Key, *, after: Key | None = None, limit: int = 100) -> list[Key]:
        return await self._read_in_thread(
            lambda connection: records.list_keys(connection, prefix, after, limit)
        )

    async def list_owned(self, identity: str, *, limit: int = 100) -> list[Key]:
        return await self._read(lambda connection: records.list_owned(connection, identity, limit))

    async def record_sizes(self, keys: Sequence[Key]) -> dict[Key, int]:
        return await self._read(lambda connection: records.record_sizes(connection, keys))

    async def read_frames(
        self,
        stream: str,
        *,
        first: tuple[int, int] = (0, 0),
        last: tuple[int, int] | None = None,
        limit: int = 100,
    ) -> list[Frame]:
        return await self._read(
            lambda connection: records.read_frames(connection, stream, first, last, limit)
        )

    async def take(self, takes: list[Take]) -> list[Taken]:
        peeks = [take._replace(reserves=False) for take in takes]
        results = await self._read(lambda connection: [queues.read_rows(connection, take) for take in peeks])
        if any(
            take.reserves and len(taken.rows) == take.limit
            for take, taken in zip(takes, results, strict=True)
        ):
            results = await self._transact(
                lambda connection: [queues.read_rows(connection, take) for take in takes]
            )
        pairs = list(zip(takes, results, strict=True))
        return await self._read(lambda connection: [queues.add_records(connection, *pair) for pair in pairs])

    async def read_entries(self, topics: list[str] | None, after: int, limit: int) -> list[tuple[int, bytes]]:
        return await self._read(lambda connection: records.read_entries(connection, topics, after, limit))

    async def last_event(self) -> int:
        return await self._read(records.last_event)

    async def trimmed_events(self) -> int:
        return await self._read(records.trimmed_events)

    async def wait_for_change(self, timeout_ms: int) -> bool:
        deadline = time.monotonic() + timeout_ms / 1_000
        while (began := time.monotonic()) < deadline:
            pause = POLL_S if began < self._changed_at + IDLE_AFTER_S else IDLE_POLL_S
            pause = min(max(pause, LATENESS_FACTOR * (self._late_s - POLL_S)), POLL_S_MAX, deadline - began)
            await asyncio.sleep(pause)
            late_s = time.monotonic() - began - pause
            self._late_s += (min(late_s, self._last_late_s, POLL_S_MAX) - self._late_s) / 4
            self._last_late_s = late_s
            if await self._changed_elsewhere():
                self._changed_at = time.monotonic()
                return True
        return False

    def pop_notice(self) -> Notice:
        return self._notices.pop()

    async def _changed_elsewhere(self) -> bool:
        """Return whether another process has committed since the last call, and read its notices.

        SQLite's ``data_version`` changes only when another connection commits. It is therefore read on the
        write connection, which excludes this store's own commits.
        """
        async with self._lock:
            version = await self._retry_if_busy(lambda: _data_version(self._open_file().writer))
            self._open_file().require_same_file()
            if version == self._data_version:
                return False
            self._last_seen, notices = await self._retry_if_busy(
                lambda: records.read_notices(self._open_file().writer, self._last_seen)
            )
        self._data_version = version
        if notices is None:
            self._notices.mark_lost()
        for notice in notices or ():
            self._notices.receive(notice)
        return True

    async def _read[R](self, read: Callable[[Connection], R]) -> R:
        """Run a read on the event loop's thread, preferring the write connection for its warm cache."""
        return await self._retry_if_busy(lambda: read(self._idle_connection()))

    async def _read_in_thread[R](self, read: Callable[[Connection], R]) -> R:
        """Run a potentially long read in a thread, so that it does not block the event loop."""
        scan_reader = self._open_file().scan_reader
        if scan_reader is None:
            return await self._read(read)
        walking = asyncio.get_running_loop().run_in_executor(self._scan_thread, read, scan_reader)
        try:
            return await walking
        except Busy as busy:
            raise self._locked_too_long() from busy

    def _idle_connection(self) -> Connection:
        file = self._open_file()
        return file.reader if self._committing and file.reader is not None else file.writer

    def _open_file(self) -> OpenFile:
        if self._file is None:
            raise errors.StoreUnreachable(f"the store {self.path} is not open. Open it before using it.")
        if self._file.replaced is not None:
            raise errors.StoreReplaced(self._file.replaced.message)
        return self._file

    # Writing

    @property
    def batches_at_once(self) -> int:
        return 1

    def place_of(self, key: Key) -> int:
        return 0

    async def commit(self, commit: Commit) -> int:
        writes, notice = writes_of(commit), self._notices.format(notice_of(commit))

        def write(connection: Connection) -> int:
            # A file loses commits only while it is closed, or through SQLite's own restore, which counts
            # as a change of the schema.
            ((schema_version,),) = connection.rows("PRAGMA schema_version")
            commit.reported_era = self._era_base + schema_version
            if commit.era not in (0, commit.reported_era):
                raise Conflict(frozenset({ERA}))
            number = records.apply_commit(connection, commit, self.clock, writes, notice)
            commit.taken = [queues.read_rows(connection, take) for take in commit.takes]
            return number

        try:
            number = await self._transact(write)
        except Conflict:
            self._statistics.conflicts += 1
            raise
        self._statistics.commits += 1
        if number == self._last_seen + 1:
            self._last_seen = number
        # Prefetch the queued executions' records after the write lock is released. If that fails, the commit
        # is not affected, and the records are loaded later.
        for take, taken in zip(commit.takes, commit.taken, strict=True):
            with suppress(errors.StoreError, Busy):
                queues.add_records(self._idle_connection(), take, taken)
        return number

    async def rewrite_entries(self, rewrites: list[Rewrite], trimmed: int, upto: int) -> None:
        await self._transact(lambda connection: records.rewrite_entries(connection, rewrites, trimmed, upto))

    def borrow(self, connection: object) -> BorrowedFile | None:
        """Return a view of this store that works inside the open transaction of ``connection``.

        Return None if the type of the connection is not supported.
        """
        return borrowed_file(connection, self.path, self.clock)

    def fences(self) -> FileFences:
        """Return the access to this store's fence; see ``CopyableStore``."""
        return FileFences(self.path, self._settings.driver)

    def pass_fence(self, fence_id: int) -> None:
        """Let the next ``open`` pass a target's fence; see ``CopyableStore``."""
        self._settings = msgspec.structs.replace(self._settings, fence_id=fence_id)

    async def set_clock_offset(self, offset_ms: int) -> None:
        """Shift the store's clock, persistently. Used only by tests."""
        await self._transact(lambda connection: records.set_clock_offset(connection, offset_ms))

    async def _transact[R](self, write: Callable[[Connection], R]) -> R:
        """Run ``write`` in a write transaction and return its result."""
        if self._file is not None and self._file.is_earlier_format:
            raise needs_migration(self.path)
        file = await self._begin()
        try:
            written = write(file.writer)
        except BaseException:
            try:
                file.writer.roll_back()
            finally:
                self._lock.release()
            raise
        await self._end(file)
        return written

    async def _begin(self) -> OpenFile:
        """Acquire the store's lock and begin a write transaction. Cancellation leaves no lock held."""
        lock = self._lock
        await lock.acquire()
        try:
            file = self._open_file()
            await self._retry_if_busy(file.begin)
        except BaseException:
            # Release the same lock object that was acquired above, since close() may have replaced self._lock
            # meanwhile.
            lock.release()
            raise
        return file

    async def _end(self, file: OpenFile) -> None:
        """Commit the transaction and release the lock, even if the caller is cancelled."""
        if self._commit_thread is None:
            try:
                _finish(file)
            finally:
                self._lock.release()
            return
        self._committing = True
        ended = asyncio.wrap_future(_submit(self._commit_thread, lambda: _finish(file)))
        ended.add_done_callback(self._release)
        await asyncio.shield(ended)

    def _release(self, _: asyncio.Future[None]) -> None:
        self._committing = False
        self._lock.release()

    async def _retry_if_busy[R](self, action: Callable[[], R]) -> R:
        """Call ``action``, retrying with backoff while another process holds the database lock."""
        deadline, pause_s = 0.0, 0.002
        while True:
            try:
                return action()
            except Busy as busy:
                now = time.monotonic()
                deadline = deadline or now + self._settings.busy_timeout_ms / 1_000
                if now >= deadline:
                    raise self._locked_too_long() from busy
            self._statistics.busy_waits += 1
            await asyncio.sleep(random.uniform(0.000_5, pause_s))  # noqa: S311 - retry jitter
            # Lengthen the pause on each retry. Otherwise many waiting processes would starve the process that
            # holds the lock.
            pause_s = min(pause_s * 1.25, 0.05)

    def _locked_too_long(self) -> errors.StoreTimeout:
        return errors.StoreTimeout(
            f"{self.path} stayed locked by another process for {self._settings.busy_timeout_ms} ms. Find "
            "the process that holds the lock, then send the same request again."
        )


def _submit[R](thread: ThreadPoolExecutor, action: Callable[[], R]) -> Future[R]:
    """Run ``action`` in the executor's thread, or in the calling thread if the executor is shut down.

    Python shuts executors down before it runs ``atexit`` functions.
    """
    try:
        return thread.submit(action)
    except RuntimeError:
        done: Future[R] = Future()
    try:
        done.set_result(action())
    except Exception as error:  # noqa: BLE001 - passed on through the future
        done.set_exception(error)
    return done


def _finish(file: OpenFile) -> None:
    """Commit, rolling back on failure. Raise ``StoreReplaced`` if the database file was replaced."""
    try:
        file.writer.run("COMMIT")
    except Busy as busy:
        file.writer.roll_back()
        raise errors.StoreTimeout("the commit was blocked by another process; nothing was written.") from busy
    except BaseException:
        file.writer.roll_back()
        raise
    file.require_same_file()


def _close(file: OpenFile, scan_thread: ThreadPoolExecutor) -> None:
    scan_thread.shutdown(wait=True)
    file.close()


def _close_if_opened(opening: Future[OpenFile]) -> None:
    if not opening.cancelled() and opening.exception() is None:
        opening.result().close()


def _data_version(connection: Connection) -> int:
    ((version,),) = connection.rows("PRAGMA data_version")
    return int(version)
