"""The fence of a SQLite store: a further migration, and another name for the clock's column.

The statements block the event loop, because a copy has nothing else to do meanwhile.
"""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from flowfabric.stores.clock import host_clock_ms
from flowfabric.stores.copy import FENCE_MIGRATION, Fence, Log, parse_fence, replaced_fence
from flowfabric.stores.sqlite.driver import Connection, Driver
from flowfabric.stores.sqlite.lock import FileLock
from flowfabric.stores.sqlite.schema import applied_checksums, check_ownership, rows_with_retry
from flowfabric.stores.tables import TABLES

_COLUMN: Final = "clock_seen_ms"
_FENCED_COLUMN: Final = "clock_fenced_ms"
_LAST_VERSION: Final = " UNION ALL ".join(f"SELECT max(version) AS version FROM {table}" for table in TABLES)


class FileFences:
    """The access to the fence of a SQLite file; see ``Fences``."""

    def __init__(self, path: str, driver: Driver) -> None:
        self.label = os.path.realpath(path)
        self._path = path
        self._driver = driver

    async def read(self) -> Fence | None:
        if not Path(self._path).is_file():  # noqa: ASYNC240 - see the module's docstring
            return None
        with closing(self._driver.connect(self._path, read_only=True)) as connection:
            check_ownership(connection, self._path)
            return self._fence(connection)

    async def stamp(self) -> str:
        with closing(self._driver.connect(self._path, read_only=True)) as connection:
            ((last_commit,),) = rows_with_retry(connection, "SELECT last_commit FROM state", self._path)
        return str(last_commit)

    async def place(self, fence: Fence, replacing: Fence | None = None) -> bool:
        with self._writer() as connection, self._transaction(connection):
            present = self._fence(connection)
            if present != replacing:
                return present == fence
            if present is None:
                connection.run(f"ALTER TABLE state RENAME COLUMN {_COLUMN} TO {_FENCED_COLUMN}")
            connection.run(
                "INSERT OR REPLACE INTO migration VALUES (?, ?, ?, ?)",
                (FENCE_MIGRATION, _name_of(fence.id), fence.text, host_clock_ms()),
            )
        return True

    async def lift(self, fence: Fence) -> None:
        with self._writer() as connection, self._transaction(connection):
            if self._fence(connection) == fence:
                connection.run(f"ALTER TABLE state RENAME COLUMN {_FENCED_COLUMN} TO {_COLUMN}")
                connection.run("DELETE FROM migration WHERE number = ?", (FENCE_MIGRATION,))

    async def write_log(self, fence: Fence, log: Log) -> None:
        with self._writer() as connection:
            with self._transaction(connection, behind=fence):
                connection.run("DELETE FROM ff_log")
                connection.run("DELETE FROM ff_log_topic")
            async for page in log.pages():
                with self._transaction(connection, behind=fence):
                    connection.many("INSERT INTO ff_log VALUES (?, ?)", [entry[:2] for entry in page])
                    topics = [(topic, entry.sequence) for entry in page for topic in entry.topics]
                    connection.many("INSERT INTO ff_log_topic VALUES (?, ?)", topics)
            with self._transaction(connection, behind=fence):
                # The copy's commits have counted in their temporary table.
                ((version,),) = connection.rows(f"SELECT coalesce(max(version), 0) FROM ({_LAST_VERSION})")
                connection.run(
                    "UPDATE state SET last_commit = max(last_commit, ?) + 1, last_event = ?, "
                    f"trimmed_event = ?, {_FENCED_COLUMN} = ?",
                    (version, log.last, log.trimmed, log.now),
                )

    def _fence(self, connection: Connection) -> Fence | None:
        text = applied_checksums(connection, self._path).get(FENCE_MIGRATION)
        return None if text is None else parse_fence(text)

    @contextmanager
    def _writer(self) -> Iterator[Connection]:
        """Provide a connection whose commits reach the disk, and with them all earlier ones."""
        lock = FileLock(self._path, self._driver)
        try:
            with closing(self._driver.connect(self._path)) as connection:
                for pragma in ("synchronous = FULL", "fullfsync = 1", "checkpoint_fullfsync = 1"):
                    rows_with_retry(connection, f"PRAGMA {pragma}", self._path)
                yield connection
        finally:
            lock.release()

    @contextmanager
    def _transaction(self, connection: Connection, *, behind: Fence | None = None) -> Iterator[None]:
        rows_with_retry(connection, "BEGIN IMMEDIATE", self._path)
        try:
            if behind is not None and self._fence(connection) != behind:
                raise replaced_fence(self.label)
            yield
            rows_with_retry(connection, "COMMIT", self._path)
        finally:
            connection.roll_back()


def pass_fence(connection: Connection, path: str, fence_id: int) -> None:
    """Let one connection load and commit for as long as the file has the fence with this id.

    A temporary table hides ``state``, and has the clock's column under its usual name.
    """
    table = f"CREATE TEMP TABLE state AS SELECT *, {_FENCED_COLUMN} AS {_COLUMN} FROM main.state"
    trigger = (
        "CREATE TEMP TRIGGER fence BEFORE UPDATE ON temp.state "
        f"WHEN NOT EXISTS (SELECT 1 FROM main.migration WHERE name = '{_name_of(fence_id)}') "
        "BEGIN SELECT RAISE(ABORT, 'the fence was replaced'); END"
    )
    for statement in (table, trigger):
        rows_with_retry(connection, statement, path)


def _name_of(fence_id: int) -> str:
    return f"fence {fence_id} of flowfabric copy"
