"""The SQLite schema, defined as forward-only migrations.

A file records the checksum of each applied migration. It is rejected before any write if it was created by
another program or a newer version, or if an applied migration has since been altered. All pending migrations
run in one transaction under the write lock, so several processes can open a new file at the same time.

Tables:

- ``ff_execution`` has one row per execution (see ``stores/tables.py``).
- ``record`` and ``large_record`` hold all other records. Payloads have a separate table, so that the pages
  of frequently updated records stay dense.
- ``index_row`` holds index rows. Its four columns are its primary key.
- ``ff_log`` and ``ff_log_topic`` are the event log (see ``stores/log.py``), numbered under the write lock.
- ``ff_reservation`` holds the ranges of queue rows that processes are about to claim.
- ``frame`` holds stream frames, numbered per stream so that trimming needs no count.
- ``state`` has a single row: the latest commit, the latest event, the log's trim position, the clock, and the
  notices of the latest commits.

Keys are stored with the partition tag at the end (see ``stores/keys.py``). Execution ids start with a
timestamp, so new rows are adjacent and a commit changes few pages.
"""

import hashlib
import random
import secrets
import time
from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.stores.clock import host_clock_ms
from flowfabric.stores.copy import FENCE_MIGRATION, parse_fence
from flowfabric.stores.sqlite.driver import Busy, Connection
from flowfabric.stores.tables import MOVE_EXECUTIONS

APPLICATION_ID: Final = 0x466C6F46
"""The SQLite application id of a FlowFabric database: "FloF" in ASCII."""

LOCK_TIMEOUT_MS: Final = 10_000
"""How long to wait for another process that is opening the same file."""
CONVERTED_PAGES_PER_MS: Final = 2
"""The slowest expected migration speed, in pages per millisecond.

It is used to wait longer for another process's migration when the file is large.
"""


class Migration(msgspec.Struct, frozen=True):
    """A schema migration. It must never change once released."""

    number: int
    name: str
    script: str
    """The SQL statements, each terminated by a semicolon at the end of a line."""

    @property
    def statements(self) -> list[str]:
        """The script's individual statements. Inside a transaction, drivers run one statement at a time."""
        return [statement for part in self.script.split(";\n") if (statement := part.strip())]

    @property
    def checksum(self) -> str:
        """The script's SHA-256 hash, which is recorded in the file when the migration is applied."""
        return hashlib.sha256(self.script.encode()).hexdigest()


_FIRST_TABLES: Final = """
CREATE TABLE record (
    id INTEGER PRIMARY KEY,
    key TEXT NOT NULL UNIQUE,
    version INTEGER NOT NULL,
    data BLOB NOT NULL
);
CREATE TABLE large_record (
    id INTEGER PRIMARY KEY,
    key TEXT NOT NULL UNIQUE,
    version INTEGER NOT NULL,
    data BLOB NOT NULL
);
CREATE TABLE index_row (
    name TEXT NOT NULL,
    scope TEXT NOT NULL,
    sort INTEGER NOT NULL,
    member TEXT NOT NULL,
    PRIMARY KEY (name, scope, sort, member)
) WITHOUT ROWID;
CREATE TABLE event (
    sequence INTEGER PRIMARY KEY,
    family TEXT NOT NULL,
    execution TEXT NOT NULL,
    data BLOB NOT NULL
);
CREATE INDEX event_by_family ON event (family) WHERE family NOT IN ('execution', 'lease');
CREATE INDEX event_by_execution ON event (execution);
CREATE TABLE frame (
    stream TEXT NOT NULL,
    ms INTEGER NOT NULL,
    seq INTEGER NOT NULL,
    number INTEGER NOT NULL,
    data BLOB NOT NULL,
    PRIMARY KEY (stream, ms, seq)
) WITHOUT ROWID;
CREATE TABLE state (
    id INTEGER PRIMARY KEY CHECK (id = 1),
    last_commit INTEGER NOT NULL,
    last_event INTEGER NOT NULL,
    mark_ms INTEGER NOT NULL,
    clock_offset_ms INTEGER NOT NULL
);
INSERT INTO state VALUES (1, 0, 0, 0, 0);
"""

_FEEDS: Final = """
ALTER TABLE event ADD COLUMN namespace TEXT NOT NULL DEFAULT '';
CREATE INDEX event_by_namespace ON event (namespace, family);
ALTER TABLE state ADD COLUMN trimmed_event INTEGER NOT NULL DEFAULT 0;
"""

# The ``ff_`` prefix avoids clashes with users' own tables in the file. A column of ``state`` is renamed so
# that an older FlowFabric version that is still running fails before it writes.
_LOG_ENTRIES: Final = """
ALTER TABLE state RENAME COLUMN mark_ms TO high_water_ms;
CREATE TABLE ff_log (sequence INTEGER PRIMARY KEY, data BLOB NOT NULL);
CREATE TABLE ff_log_topic (
    topic TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY (topic, sequence)
) WITHOUT ROWID;
INSERT INTO ff_log SELECT sequence, data FROM event;
INSERT INTO ff_log_topic SELECT execution, sequence FROM event
UNION ALL SELECT family, sequence FROM event
UNION ALL SELECT family || ':' || namespace, sequence FROM event;
DROP TABLE event;
CREATE TABLE ff_reservation (
    scope TEXT NOT NULL,
    taker TEXT NOT NULL,
    ends_at INTEGER NOT NULL,
    first_sort INTEGER NOT NULL,
    first TEXT NOT NULL,
    last_sort INTEGER NOT NULL,
    last TEXT NOT NULL,
    PRIMARY KEY (scope, taker)
) WITHOUT ROWID;
"""

_EXECUTIONS: Final = """
ALTER TABLE state RENAME COLUMN high_water_ms TO clock_mark_ms;
CREATE TABLE ff_execution (
    key TEXT NOT NULL UNIQUE, version INTEGER NOT NULL, data BLOB NOT NULL, id TEXT,
    state TEXT, scope TEXT, sort INTEGER,
    lane TEXT, worker TEXT, lease_expires_at INTEGER,
    due_at INTEGER, retention TEXT, retention_from INTEGER
);
{move}
CREATE INDEX ff_by_state ON ff_execution (state, scope, sort, id) WHERE state IS NOT NULL;
CREATE INDEX ff_by_lane ON ff_execution (lane, lease_expires_at, id) WHERE lane IS NOT NULL;
CREATE INDEX ff_by_worker ON ff_execution (worker, lease_expires_at, id) WHERE worker IS NOT NULL;
CREATE INDEX ff_by_due ON ff_execution (due_at, id) WHERE due_at IS NOT NULL;
CREATE INDEX ff_by_retention ON ff_execution (retention, retention_from, id) WHERE retention IS NOT NULL;
""".replace("{move}", MOVE_EXECUTIONS.replace("{schema}", "main"))

# The column is renamed so that every load and commit fails in an older FlowFabric version that is still
# running.
_FORMAT_3: Final = """
ALTER TABLE state RENAME COLUMN clock_mark_ms TO clock_peak_ms;
ALTER TABLE state ADD COLUMN notices TEXT NOT NULL DEFAULT '';
"""

# Each later format renames the column again, for the same reason.
_FORMAT_4: Final = """
ALTER TABLE state RENAME COLUMN clock_peak_ms TO clock_latest_ms;
"""

_FORMAT_5: Final = """
ALTER TABLE state RENAME COLUMN clock_latest_ms TO clock_highest_ms;
"""

_FORMAT_6: Final = """
ALTER TABLE state RENAME COLUMN clock_highest_ms TO clock_reached_ms;
"""

_FORMAT_7: Final = """
ALTER TABLE state RENAME COLUMN clock_reached_ms TO clock_seen_ms;
"""

MIGRATIONS: Final = (
    Migration(1, "records, indexes, events and frames", _FIRST_TABLES),
    Migration(2, "events by namespace, and a log that is trimmed", _FEEDS),
    Migration(3, "one log entry for a commit, and reservations in queues", _LOG_ENTRIES),
    Migration(4, "one row for an execution", _EXECUTIONS),
    Migration(5, "small flows in one record, which older programs cannot read", "SELECT 1;"),
    Migration(6, "format 3: journals and rollbacks that older programs would get wrong", _FORMAT_3),
    Migration(7, "format 4: journal entries with roles, which older programs would drop", _FORMAT_4),
    Migration(8, "format 5: records of retries that older programs would misread", _FORMAT_5),
    Migration(9, "format 6: leases of shielded steps, which older programs would end", _FORMAT_6),
    Migration(10, "format 7: fields and bulk actions that older programs would drop", _FORMAT_7),
)
FORMATS: Final = {1: 1, 5: 2, 6: 3, 7: 4, 8: 5, 9: 6, 10: 7}
"""The store formats, by the number of the migration with which each begins."""

FORMAT_3_MIGRATIONS: Final = 6
"""The number of migrations that a file of format 3 has."""
EARLIER_VIEWS: Final = {
    count: f"CREATE TEMP VIEW state AS SELECT *, clock_{word}_ms AS clock_seen_ms FROM main.state"
    for count, word in {6: "peak", 7: "latest", 8: "highest", 9: "reached"}.items()
}
"""The statement that lets one connection read an earlier format as it is, by its number of migrations."""

BACKUP_MARK: Final = "ff_backup"
"""The name of an empty table that marks a file as a backup, until a store first opens it."""

LEAP: Final = 2**32
"""How far the commit and event counters advance after a restore if the clock cannot be used."""

_MIGRATION_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS migration ("
    "number INTEGER PRIMARY KEY, name TEXT NOT NULL, checksum TEXT NOT NULL, applied_at INTEGER NOT NULL)"
)


def migrate_connection(
    connection: Connection, path: str, migrations: tuple[Migration, ...] = MIGRATIONS
) -> list[Migration]:
    """Apply the pending migrations over an open connection, and return them.

    Raises:
        StoreUnusable: the file belongs to another program or to a newer FlowFabric version.
        StoreTimeout: another process kept the file locked.
    """
    check_ownership(connection, path)
    pending = pending_migrations(connection, path, migrations)
    if is_backup(connection, path):
        _adopt_backup(connection, path)
    rows_with_retry(connection, "PRAGMA journal_mode = WAL", path)
    if not pending:
        return []
    ((pages,),) = rows_with_retry(connection, "PRAGMA page_count", path)
    rows_with_retry(connection, "BEGIN IMMEDIATE", path, pages // CONVERTED_PAGES_PER_MS)
    try:
        # Another process may have migrated the file while this process waited for the lock.
        pending = pending_migrations(connection, path, migrations)
        _apply(connection, pending)
        connection.run("COMMIT")
    except BaseException:
        connection.roll_back()
        raise
    return pending


def is_backup(connection: Connection, path: str) -> bool:
    """Return whether the file is a backup that no store has opened yet."""
    sql = f"SELECT 1 FROM main.sqlite_master WHERE name = '{BACKUP_MARK}'"
    return bool(rows_with_retry(connection, sql, path))


def skip_lost_numbers(connection: Connection) -> None:
    """Advance the counters of a restored backup past all numbers that versions and cursors may still hold.

    The clock in microseconds is also ahead of the numbers that were issued after an earlier restore.
    """
    connection.run(
        "UPDATE main.state SET last_commit = iif(last_commit < ?1, ?1, last_commit + ?2), "
        "last_event = iif(last_event < ?1, ?1, last_event + ?2)",
        (time.time_ns() // 1_000, LEAP),
    )


def draw_schema_version(connection: Connection) -> None:
    """Give the file a distant schema version, so that ``identity.py`` can tell it from its original."""
    version = (connection.schema_version() + 2**20 + secrets.randbits(29)) % 2**31
    connection.run(f"PRAGMA schema_version = {version}")


def _adopt_backup(connection: Connection, path: str) -> None:
    """Turn a restored backup into a store that differs from every other restore of that backup."""
    rows_with_retry(connection, "BEGIN IMMEDIATE", path)
    try:
        if is_backup(connection, path):  # unless another process was faster
            skip_lost_numbers(connection)
            connection.run(f"DROP TABLE {BACKUP_MARK}")
            # In WAL mode the version would reach the file at a later checkpoint, and look like a restore.
            if connection.rows("PRAGMA journal_mode") != [("wal",)]:
                draw_schema_version(connection)
        rows_with_retry(connection, "COMMIT", path)
    except BaseException:
        connection.roll_back()
        raise


def check_ownership(connection: Connection, path: str) -> None:
    """Raise ``StoreUnusable`` if the database was created by another program."""
    # Count the tables first, because another process may be migrating a new file right now. Its tables and
    # application id are written in one transaction, so if the tables are visible, the id is too.
    ((tables,),) = rows_with_retry(connection, "SELECT count(*) FROM sqlite_master", path)
    ((application_id,),) = rows_with_retry(connection, "PRAGMA application_id", path)
    if application_id == APPLICATION_ID or (application_id == 0 and tables == 0):
        return
    raise errors.StoreUnusable(f"{path} is the database of another program. Choose another path.")


def pending_migrations(
    connection: Connection, path: str, migrations: tuple[Migration, ...]
) -> list[Migration]:
    """Verify the checksums of the applied migrations, and return the migrations not yet applied."""
    known = {migration.number: migration for migration in migrations}
    applied = applied_checksums(connection, path)
    if FENCE_MIGRATION in applied:
        raise parse_fence(applied[FENCE_MIGRATION]).refusal(path)
    for number, checksum in applied.items():
        if number not in known:
            raise errors.StoreUnusable(
                f"{path} was written by a newer version of FlowFabric (its schema is {max(applied)}, but "
                f"this version supports up to {max(known)}). Upgrade FlowFabric or choose another path."
            )
        if known[number].checksum != checksum:
            raise errors.StoreUnusable(
                f"{path}: schema step {number} differs from the one this version would apply. Open the "
                "file with the FlowFabric version that created it, or restore a backup."
            )
    return [migration for migration in migrations if migration.number not in applied]


def applied_checksums(connection: Connection, path: str) -> dict[int, str]:
    """Return the checksum of each applied migration, by its number."""
    if not rows_with_retry(connection, "SELECT 1 FROM sqlite_master WHERE name = 'migration'", path):
        return {}
    rows = rows_with_retry(connection, "SELECT +number, +checksum FROM migration ORDER BY number", path)
    return dict(rows)


def _apply(connection: Connection, pending: list[Migration]) -> None:
    connection.run(f"PRAGMA application_id = {APPLICATION_ID}")
    connection.run(_MIGRATION_TABLE)
    for migration in pending:
        for statement in migration.statements:
            connection.run(statement)
        connection.run(
            "INSERT INTO migration VALUES (?, ?, ?, ?)",
            (migration.number, migration.name, migration.checksum, host_clock_ms()),
        )


def rows_with_retry(connection: Connection, sql: str, path: str, extra_ms: int = 0) -> list[tuple[Any, ...]]:
    """Execute a statement while opening a file, blocking and retrying while the file is locked.

    SQLite's own busy timeout does not cover changing the journal mode, hence the explicit retry loop.
    """
    timeout_ms = LOCK_TIMEOUT_MS + extra_ms
    deadline = time.monotonic() + timeout_ms / 1_000
    while True:
        try:
            return connection.rows(sql)
        except Busy as busy:
            if time.monotonic() > deadline:
                raise errors.StoreTimeout(
                    f"{path} stayed locked for {timeout_ms} ms. Find the process that holds the lock."
                ) from busy
        time.sleep(random.uniform(0.001, 0.02))  # noqa: S311 - retry jitter
