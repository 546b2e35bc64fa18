"""The tables in the database, as migrations that only go forward.

They live in a PostgreSQL schema of their own, which remembers which migrations were applied to it,
with a checksum of each. A schema that was made by another program, by a newer version, or by a
migration that has since been altered is refused before anything is written to it. All pending
migrations are applied in one transaction under an advisory lock, so many processes may open a new
database at the same time.

What is in it:

- ``ff_execution`` has a row for each execution (see ``stores/tables.py``).
- ``record`` and ``large_record`` hold all other records. Payloads have a table of their own, so
  that the pages of records that change often stay dense and have room for the next version.
- ``index_row`` is its own primary key: four columns and nothing else.
- ``log`` and ``log_topic`` are the event log (see ``stores/log.py``).
- ``reservation`` has the rows of queues that processes are about to claim, and ``take`` reads behind them.
- ``frame`` numbers the frames of each stream, so that trimming counts nothing.
- ``state`` is one row that is never written by a commit: whoever commits holds its lock. It says up to
  where the log was trimmed, which server the counters belong to, and which event numbers were skipped.
- ``tick`` is the latest commit, the latest event and the store's clock. A commit adds a row and
  removes the one before, instead of changing it: while a transaction elsewhere, such as a dump, keeps
  old rows alive, the newest is still the first that is found from the upper end of the index.
- ``commit_changes`` is a whole commit in one statement; see ``functions.sql``.

Every text is compared by its bytes (``COLLATE "C"``), as in every other store. Keys are stored with
the partition tag at their end (see ``stores/keys.py``).
"""

from __future__ import annotations

import hashlib
from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric import errors
from flowfabric.stores.postgres.connections import Connections, quoted
from flowfabric.stores.tables import MOVE_EXECUTIONS

if TYPE_CHECKING:
    from flowfabric.stores.postgres.settings import Settings

MIGRATION_S: Final = 3_600
"""How long a step may take, and the wait for another process that migrates: it may read the whole log."""

_LOCK_SPACE: Final = 0x466C6F46
"""The first half of our advisory locks: «FloF»."""


class Migration(msgspec.Struct, frozen=True):
    """One step of the schema. Never altered once it was released."""

    number: int
    name: str
    script: str
    """Statements; ``{schema}`` stands for the quoted name of the PostgreSQL schema."""
    replaced: str = ""
    """The checksum of the script as it was applied first, with functions that later steps replace."""

    @property
    def checksum(self) -> str:
        """What the database remembers of the script."""
        return self.replaced or hashlib.sha256(self.script.encode()).hexdigest()


# Rows come and go all the time in these tables, so they are cleaned up after a fixed number of dead
# rows instead of a share of a table that may be large: a read at the front of an index walks over
# the dead entries that are still there.
_FIRST_TABLES: Final = """
CREATE TABLE {schema}.record (
    key text COLLATE "C" PRIMARY KEY,
    version bigint NOT NULL,
    data bytea NOT NULL
) WITH (
    fillfactor = 70, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000
);
CREATE TABLE {schema}.large_record (
    key text COLLATE "C" PRIMARY KEY,
    version bigint NOT NULL,
    data bytea NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000);
CREATE TABLE {schema}.index_row (
    name text COLLATE "C" NOT NULL,
    scope text COLLATE "C" NOT NULL,
    sort bigint NOT NULL,
    member text COLLATE "C" NOT NULL,
    PRIMARY KEY (name, scope, sort, member)
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000);
CREATE TABLE {schema}.event (
    sequence bigint PRIMARY KEY,
    family text COLLATE "C" NOT NULL,
    namespace text COLLATE "C" NOT NULL,
    execution text COLLATE "C" NOT NULL,
    data bytea NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000);
CREATE INDEX event_by_family ON {schema}.event (family, sequence) WHERE family NOT IN ('execution', 'lease');
CREATE INDEX event_by_namespace ON {schema}.event (namespace, family, sequence);
CREATE INDEX event_by_execution ON {schema}.event (execution, sequence);
CREATE TABLE {schema}.frame (
    stream text COLLATE "C" NOT NULL,
    ms bigint NOT NULL,
    seq bigint NOT NULL,
    number bigint NOT NULL,
    data bytea NOT NULL,
    PRIMARY KEY (stream, ms, seq)
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000);
CREATE TABLE {schema}.state (
    id integer PRIMARY KEY CHECK (id = 1),
    clock_offset_ms bigint NOT NULL,
    trimmed_event bigint NOT NULL
);
INSERT INTO {schema}.state VALUES (1, 0, 0);
CREATE TABLE {schema}.tick (
    number bigint PRIMARY KEY,
    last_event bigint NOT NULL,
    mark_ms bigint NOT NULL
);
INSERT INTO {schema}.tick VALUES (0, 0, 0);
"""

# The whole table is locked: a commit that waited for its row would deadlock with the next step.
_LOG_ENTRIES: Final = """
LOCK TABLE {schema}.state;
DROP FUNCTION IF EXISTS {schema}.apply_commit;
ALTER TABLE {schema}.event RENAME TO log;
CREATE TABLE {schema}.log_topic
WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000) AS
SELECT unnest(ARRAY[execution, family, family || ':' || namespace]) COLLATE "C" AS topic, sequence
FROM {schema}.log;
ALTER TABLE {schema}.log_topic ADD PRIMARY KEY (topic, sequence);
ALTER TABLE {schema}.log DROP family, DROP namespace, DROP execution, ALTER data SET STORAGE EXTERNAL;
CREATE UNLOGGED TABLE {schema}.reservation (
    scope text COLLATE "C" NOT NULL,
    taker text COLLATE "C" NOT NULL,
    ends_at timestamptz NOT NULL,
    members text[] NOT NULL,
    PRIMARY KEY (scope, taker)
) WITH (toast_tuple_target = 8160, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 500);
"""

# Every load and commit of an older program reads the column that is renamed, and fails there. Otherwise it
# would find no execution, and a commit that has waited for this step would write where nobody reads any more.
_EXECUTIONS: Final = """
ALTER TABLE {schema}.state RENAME clock_offset_ms TO clock_shift_ms;
SET LOCAL enable_seqscan = on;
DROP FUNCTION IF EXISTS {schema}.write_commit, {schema}.take;
CREATE TABLE {schema}.ff_execution (
    key text COLLATE "C" PRIMARY KEY, version bigint NOT NULL, data bytea NOT NULL, id text COLLATE "C",
    state text COLLATE "C", scope text COLLATE "C", sort bigint,
    lane text COLLATE "C", worker text COLLATE "C", lease_expires_at bigint,
    due_at bigint, retention text COLLATE "C", retention_from bigint
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000);
{move}
CREATE INDEX ON {schema}.ff_execution (state, scope, sort, id) WHERE state IS NOT NULL;
CREATE INDEX ON {schema}.ff_execution (lane, lease_expires_at, id) WHERE lane IS NOT NULL;
CREATE INDEX ON {schema}.ff_execution (worker, lease_expires_at, id) WHERE worker IS NOT NULL;
CREATE INDEX ON {schema}.ff_execution (due_at, id) WHERE due_at IS NOT NULL;
CREATE INDEX ON {schema}.ff_execution (retention, retention_from, id) WHERE retention IS NOT NULL;
""".replace("{move}", MOVE_EXECUTIONS)

_FUNCTIONS: Final = files(__package__).joinpath("functions.sql").read_text(encoding="utf-8")

# An older program that still runs finds no function to commit with. On a server that was promoted once, an
# earlier form of this schema may have given out numbers that were lost, so the counters leap at first use.
_COUNTER_OWNER: Final = """
ALTER TABLE {schema}.state
    ADD server_started_at timestamptz NOT NULL DEFAULT 'epoch', ADD table_oid oid NOT NULL DEFAULT 0,
    ADD skipped_events int8multirange NOT NULL DEFAULT '{}';
UPDATE {schema}.state SET server_started_at = pg_postmaster_start_time(), table_oid = tableoid;
DO $$ BEGIN
    IF left(pg_walfile_name(pg_current_wal_lsn()), 8) <> '00000001' THEN
        UPDATE {schema}.state SET server_started_at = 'epoch';
    END IF;
EXCEPTION WHEN OTHERS THEN  -- some services hide their write-ahead log
END $$;
DROP FUNCTION IF EXISTS {schema}.write_commit, {schema}.commit_changes, {schema}.take;
"""

MIGRATIONS: Final = (
    Migration(1, "records, indexes, events and frames", _FIRST_TABLES),
    Migration(
        2,
        "a commit in one statement",
        "SELECT",
        replaced="676227803f372eeadddcdc2c853aa50ae081204426d78d1d4a2b771d89febfd7",
    ),
    Migration(
        3,
        "one log entry for a commit, and reservations in queues",
        _LOG_ENTRIES,
        replaced="fca0eb18f345e9a42cdd2fcc07ad51292ba44e6bd89387829abc8c7ecdcc0ed9",
    ),
    Migration(
        4,
        "one row for an execution",
        _EXECUTIONS,
        replaced="cbc0f5c81663510f7241bf2bb1cbc5e50b805c6b16c1a214abc172bf424ec21e",
    ),
    Migration(5, "small flows in one record, which older programs cannot read", "SELECT"),
    Migration(
        6,
        "format 3: journals and rollbacks that older programs would get wrong",
        "SELECT",
        replaced="3097299b3242fdea4c90b838a63d01752898ae2eefa236b16a224b0f02ce530a",
    ),
    Migration(7, "counters that leap after a failover or a restore", _COUNTER_OWNER + _FUNCTIONS),
)

_MIGRATION_TABLE: Final = """
CREATE TABLE IF NOT EXISTS {schema}.migration (
    number integer PRIMARY KEY,
    name text NOT NULL,
    checksum text NOT NULL,
    applied_at timestamptz NOT NULL DEFAULT clock_timestamp()
)
"""


async def migrate(settings: Settings, migrations: tuple[Migration, ...] = MIGRATIONS) -> list[Migration]:
    """Bring the database up to date, making the schema if needed.

    Returns:
        The migrations that were applied now, oldest first.

    Raises:
        StoreError: as ``PostgresStore.open`` does.
    """
    async with Connections(settings) as connections:
        return await migrate_schema(connections, migrations)


async def pending(settings: Settings) -> list[Migration]:
    """The migrations that the database still lacks. Nothing is changed.

    Raises:
        StoreError: the database cannot be read, belongs to another program, or is newer than this one.
    """
    async with Connections(settings) as connections, connections.use() as connection:
        return await _pending(connection, settings, MIGRATIONS)


async def migrate_schema(
    connections: Connections, migrations: tuple[Migration, ...] = MIGRATIONS
) -> list[Migration]:
    """Bring the schema up to date over open connections. Returns what was applied now."""
    settings = connections.settings
    async with connections.use() as connection:
        if not await _pending(connection, settings, migrations):
            return []
        async with connection.transaction(isolation="read_committed"):
            await connection.execute("SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = 0")
            # The lock ends with the transaction, also behind a pooler. Another process may have
            # migrated before this one got it, so it looks again.
            await connection.execute(
                "SELECT pg_advisory_xact_lock($1, hashtext($2))",
                _LOCK_SPACE,
                settings.schema,
                timeout=MIGRATION_S,
            )
            found = await _pending(connection, settings, migrations)
            if found:
                await _apply(connection, settings.schema, found)
            return found


async def _pending(connection: Any, settings: Settings, migrations: tuple[Migration, ...]) -> list[Migration]:
    """The migrations that the schema still lacks, after comparing those it has."""
    known = {migration.number: migration for migration in migrations}
    applied = await _applied_checksums(connection, settings)
    for number, checksum in applied.items():
        if number not in known:
            raise errors.StoreUnusable(
                f"{settings.place} was written by a newer version of FlowFabric (its schema is "
                f"{max(applied)}, this version knows {max(known)}). Upgrade FlowFabric, or choose another "
                "schema."
            )
        if known[number].checksum != checksum:
            raise errors.StoreUnusable(
                f"{settings.place}: schema step {number} differs from the one this version would apply. "
                "Open it with the version that made it, or restore a backup."
            )
    return [migration for migration in migrations if migration.number not in applied]


async def _applied_checksums(connection: Any, settings: Settings) -> dict[int, str]:
    tables = {
        row["table_name"]
        for row in await connection.fetch(
            "SELECT relname::text AS table_name FROM pg_catalog.pg_class AS c "
            "JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace "
            "WHERE n.nspname = $1 AND c.relkind IN ('r', 'p', 'v', 'm', 'f')",
            settings.schema,
        )
    }
    if "migration" not in tables:
        if not tables:
            return {}
        raise errors.StoreUnusable(
            f"{settings.place} has tables of another program ({min(tables)}). Choose another schema."
        )
    found = await connection.fetch(
        f"SELECT number, checksum FROM {quoted(settings.schema)}.migration ORDER BY number"
    )
    return {row["number"]: row["checksum"] for row in found}


async def _apply(connection: Any, schema: str, migrations: list[Migration]) -> None:
    name = quoted(schema)
    # A role without the right to make schemas may still use one that was made for it.
    if not await connection.fetchval("SELECT true FROM pg_catalog.pg_namespace WHERE nspname = $1", schema):
        await connection.execute(f"CREATE SCHEMA {name}")
    await connection.execute(_MIGRATION_TABLE.replace("{schema}", name))
    for migration in migrations:
        await connection.execute(migration.script.replace("{schema}", name), timeout=MIGRATION_S)
        await connection.execute(
            f"INSERT INTO {name}.migration (number, name, checksum) VALUES ($1, $2, $3)",
            migration.number,
            migration.name,
            migration.checksum,
        )
