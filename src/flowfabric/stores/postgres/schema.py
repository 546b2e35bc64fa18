"""The PostgreSQL tables, defined as forward-only migrations.

The tables live in a dedicated schema, which records the checksum of each applied migration. The schema is
rejected before any write if it was created by another program or a newer version, or if an applied migration
has since been altered. All pending migrations run in one transaction under an advisory lock, so many
processes can open a new database at the same time.

Tables and functions:

- ``ff_execution`` has one row per execution (see ``stores/tables.py``).
- ``record`` and ``large_record`` hold all other records. Payloads have a separate table, so that the pages
  of frequently updated records stay dense and have room for the next row version.
- ``index_row`` holds index rows. Its first four columns are its primary key.
- ``writer``, in ``ff_execution`` and ``index_row``, is the transaction that placed a row; see ``heads.py``.
- ``log`` and ``log_topic`` are the event log (see ``stores/log.py``).
- ``reservation`` holds the queue rows that processes are about to claim. The function ``take`` skips them.
  One more row marks the database that the counters belong to; see ``log.sql``.
- ``frame`` holds stream frames, numbered per stream so that trimming needs no count.
- ``state`` has a single row, which commits only read. It holds the log's trim position, the server that the
  counters belong to, the skipped event numbers, and the base to which the sequence ``version_offset`` is
  added to give a version.
- ``tick`` sums up the commits in the log: their count, the latest event number, the clock's high-water mark
  and the highest version that was removed. Its row is replaced instead of updated. The newest row is then
  always at the top of the index, even while a long transaction such as a dump keeps old rows alive.
- ``pending_commit`` holds the commits that are not in the log yet; see ``log.sql``.
- The function ``save_records`` applies a whole commit in one statement; see ``commits.sql``.

Text is compared bytewise (``COLLATE "C"``), as in the other stores. Keys are stored with the partition tag at
the end (see ``stores/keys.py``).
"""

import hashlib
from importlib.resources import files
from typing import Any, Final

import asyncpg
import msgspec

from flowfabric import errors
from flowfabric.stores.copy import FENCE_MIGRATION, parse_fence
from flowfabric.stores.formats import STORE_FORMAT, needs_migration
from flowfabric.stores.postgres.connections import Connections, quoted
from flowfabric.stores.postgres.settings import Settings
from flowfabric.stores.tables import MOVE_EXECUTIONS

MIGRATION_S: Final = 3_600
"""The timeout for running a migration, and for acquiring the migration lock.

It is long, because a migration may read the whole event log.
"""

_LOCK_SPACE: Final = 0x466C6F46
"""The first of the two integers that identify a FlowFabric advisory lock. It spells "FloF" in ASCII."""


class Migration(msgspec.Struct, frozen=True):
    """A schema migration. It must never change once released."""

    number: int
    name: str
    script: str
    """The SQL statements, with ``{schema}`` as the placeholder for the quoted schema name."""
    replaced: str = ""
    """The checksum of the script as it was first released, or empty if the script is unchanged.

    Some scripts originally defined SQL functions. These definitions were removed, because later migrations
    replace the functions.
    """

    @property
    def checksum(self) -> str:
        """The checksum that is recorded in the database when the migration is applied."""
        return self.replaced or hashlib.sha256(self.script.encode()).hexdigest()


# These tables have high churn, and a read at the start of an index has to skip its dead entries. They are
# therefore vacuumed after a fixed number of dead rows, not after a fraction of a possibly large table.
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

# Lock the whole `state` table first. Otherwise a commit that is waiting to lock the table's row would
# deadlock with the next migration.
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

# This migration renames a column so that every load and commit by an older FlowFabric version fails.
# Otherwise the older version would find no executions, and a commit that had waited for this migration would
# write to a table that is no longer read.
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

# This migration drops the SQL functions, so that an older FlowFabric version that is still running cannot
# commit. It also makes the counters skip ahead on first use: if the server was ever promoted from a standby,
# commit and event numbers issued under an earlier schema version may have been lost.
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

# This migration renames a column so that every load and commit by an older FlowFabric version fails, also a
# commit that is already waiting for the migration. It would write without the locks that others now rely on.
# Roles keep their rights: the new table gets those of `tick`.
_KEY_LOCKS: Final = """
ALTER TABLE {schema}.state RENAME clock_shift_ms TO clock_skew_ms;
ALTER TABLE {schema}.state ADD version_base bigint NOT NULL DEFAULT 0;
UPDATE {schema}.state SET version_base = (SELECT max(number) FROM {schema}.tick);
CREATE SEQUENCE {schema}.version_offset;
ALTER TABLE {schema}.tick ADD removed_version bigint NOT NULL DEFAULT 0,
    ADD next_xid xid8 NOT NULL DEFAULT '0', ADD open_xids xid8[] NOT NULL DEFAULT '{}';
CREATE TABLE {schema}.pending_commit (
    writer xid8, place bigint, mark_ms bigint NOT NULL, removed_version bigint, entries jsonb, bytes bytea,
    PRIMARY KEY (writer, place)
) WITH (toast_tuple_target = 8160, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000);
ALTER TABLE {schema}.pending_commit ALTER entries SET STORAGE EXTERNAL, ALTER bytes SET STORAGE EXTERNAL;
CREATE INDEX ON {schema}.pending_commit (mark_ms);
CREATE INDEX ON {schema}.pending_commit (removed_version) WHERE removed_version IS NOT NULL;
DO $body$ DECLARE granted record; BEGIN
    FOR granted IN
        SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_catalog.pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
        WHERE oid = $name${schema}.tick$name$::regclass
    LOOP
        EXECUTE format(
            'GRANT %s ON %s TO %s', granted.privilege_type, $name${schema}.pending_commit$name$, granted.role
        );
    END LOOP;
END $body$;
DROP FUNCTION IF EXISTS {schema}.commit_changes, {schema}.skip_lost_numbers, {schema}.take;
"""

# The renamed column fails every load of an older FlowFabric version, and a commit that is already waiting for
# the migration. The renamed function fails its later commits, which may need no load. The functions are then
# replaced instead of dropped, so that roles keep their rights.
# The new row is the database's mark (see `log.sql`). No later migration may set it: that would hide a crash
# recovery or a copy.
_FORMAT_4: Final = """
ALTER TABLE {schema}.state RENAME clock_skew_ms TO clock_delta_ms;
DO $body$ BEGIN
    ALTER FUNCTION {schema}.apply_changes RENAME TO commit_records;
EXCEPTION WHEN undefined_function THEN  -- only stores that were in format 3 have it
END $body$;
INSERT INTO {schema}.reservation
SELECT '', oid::text, 'infinity', '{}' FROM pg_catalog.pg_database WHERE datname = current_database()
ON CONFLICT DO NOTHING;
"""

# Each later format renames the column and the function again, for the same reasons.
_FORMAT_5: Final = """
ALTER TABLE {schema}.state RENAME clock_delta_ms TO clock_lead_ms;
DO $body$ BEGIN
    ALTER FUNCTION {schema}.commit_records RENAME TO apply_records;
EXCEPTION WHEN undefined_function THEN  -- only stores that were in format 3 or 4 have it
END $body$;
"""

_FORMAT_6: Final = """
ALTER TABLE {schema}.state RENAME clock_lead_ms TO clock_ahead_ms;
DO $body$ BEGIN
    ALTER FUNCTION {schema}.apply_records RENAME TO store_records;
EXCEPTION WHEN undefined_function THEN  -- only stores that were in formats 3 to 5 have it
END $body$;
"""

_FORMAT_7: Final = """
ALTER TABLE {schema}.state RENAME clock_ahead_ms TO clock_moved_ms;
DO $body$ BEGIN
    ALTER FUNCTION {schema}.store_records RENAME TO save_records;
EXCEPTION WHEN undefined_function THEN  -- only stores that were in formats 3 to 6 have it
END $body$;
"""

# A payload is compressed as before, but stays in its row if it then fits into a page, which saves the rows
# and index entries of the TOAST table. A higher `toast_tuple_target` would also turn the compression off.
# The key must be PLAIN, or PostgreSQL would move it out of the row before it compresses the payload.
_INLINE_PAYLOADS: Final = """
ALTER TABLE {schema}.large_record ALTER key SET STORAGE PLAIN, ALTER data SET STORAGE MAIN;
"""

# The columns have no default, so no table is rewritten. The indexes are on expressions, so that the planner
# can use neither them for a read by position, nor another index for a search by writer.
_WRITERS: Final = """
ALTER TABLE {schema}.ff_execution ADD writer xid8;
ALTER TABLE {schema}.index_row ADD writer xid8;
CREATE INDEX eligible_by_writer ON {schema}.ff_execution ((CASE WHEN state = 'eligible' THEN writer END))
WHERE CASE WHEN state = 'eligible' THEN writer END IS NOT NULL;
CREATE INDEX due_by_writer ON {schema}.ff_execution ((CASE WHEN due_at IS NOT NULL THEN writer END))
WHERE CASE WHEN due_at IS NOT NULL THEN writer END IS NOT NULL;
CREATE INDEX retention_by_writer ON {schema}.ff_execution ((CASE WHEN retention IS NOT NULL THEN writer END))
WHERE CASE WHEN retention IS NOT NULL THEN writer END IS NOT NULL;
CREATE INDEX index_row_by_writer ON {schema}.index_row ((name || ''), writer) WHERE writer IS NOT NULL;
CREATE TYPE {schema}.index_position AS (sort bigint, member text COLLATE "C");
ALTER TABLE {schema}.reservation DROP CONSTRAINT reservation_pkey, ADD PRIMARY KEY (scope, ends_at, taker);
DELETE FROM {schema}.reservation WHERE scope <> '';
DROP FUNCTION IF EXISTS {schema}.take;
"""

# Roles keep their rights: the new functions get those of one that every reader calls.
_HEAD_RIGHTS: Final = """
DO $body$ DECLARE
    role text;
    added text := $names${schema}.take, {schema}.read_horizon, {schema}.current_era, {schema}.rows_since,
        {schema}.rows_from, {schema}.find_heads, {schema}.read_from_head, {schema}.queue_start$names$;
BEGIN
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', added);
    FOR role IN
        SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM pg_catalog.pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
        WHERE oid = $name${schema}.pending_commits$name$::regproc
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', added, role);
    END LOOP;
END $body$;
"""

_FUNCTIONS: Final = "".join(
    files(__package__).joinpath(f"{name}.sql").read_text(encoding="utf-8")
    for name in ("log", "locks", "commits", "heads", "queues")
)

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
    Migration(
        7,
        "counters that leap after a failover or a restore",
        _COUNTER_OWNER,
        replaced="c45561f6c08a4fb111dd65914545e74ff87ec60b8b5dc5f432666074536643b4",
    ),
    Migration(
        8,
        "commits that lock only their own records",
        _KEY_LOCKS,
        replaced="4b355523cbf56f892eef3fe6ef9a0d121738ed9f22d3a2b62e488299dae3157f",
    ),
    Migration(
        9,
        "format 4: journal entries with roles, which older programs would drop",
        _FORMAT_4,
        replaced="de88bf415d61b5957175cf18d63ca094b617e5de66cb5423292abb22456a8dc4",
    ),
    Migration(
        10,
        "format 5: records of retries that older programs would misread",
        _FORMAT_5 + _INLINE_PAYLOADS,
        replaced="a2de2ab8bbd04f369e8914663e40592574f0074e5a66987efb3f7b5766ecf2d3",
    ),
    Migration(
        11,
        "format 6: leases of shielded steps, which older programs would end",
        _FORMAT_6,
        replaced="f63f0bbacc01b02f1a3eb29513cdbca1ee18832d276bf9e12b4726d828e58f75",
    ),
    Migration(
        12,
        "polls that skip dead index entries",
        _WRITERS,
        replaced="c328ef068fcccf52e0a0df1fdcf64cfa2ccdf04faab6b231ad5e77a39c12e4b6",
    ),
    Migration(
        13,
        "format 7: fields and bulk actions that older programs would drop",
        _FORMAT_7 + _FUNCTIONS + _HEAD_RIGHTS,
    ),
)

FORMATS: Final = {1: 1, 5: 2, 6: 3, 9: 4, 10: 5, 11: 6, 13: 7}
"""The store formats, by the number of the migration with which each begins."""
_READABLE_FORMATS: Final = {8: 3, 9: 4, 10: 5, 11: 6, 12: 6}
"""The earlier formats that can be read without a migration, by the number of applied migrations."""

# Running processes lock these tables in any order. Waiting for one while holding another could deadlock, so
# release `state` whenever the others are not free in time. That time is too short to make an autovacuum give
# way, so the altered tables first get a weaker lock, which blocks no load or commit.
#
# Every load and commit queues behind a waiting request for `state`. So the request is withdrawn if a dump or
# another long transaction holds that table, and is made again only when those have ended. Each such request
# waits longer, or overlapping transactions could keep the migration out for ever.
_LOCK_TABLES: Final = """
DO $body$ DECLARE
    altered text := concat_ws(
        ', ', to_regclass($name${schema}.large_record$name$), to_regclass($name${schema}.ff_execution$name$),
        to_regclass($name${schema}.index_row$name$), to_regclass($name${schema}.reservation$name$)
    );
    wait_ms integer := 250;
    has_state boolean;
    holders text[];
BEGIN
    WHILE to_regclass($name${schema}.tick$name$) IS NOT NULL LOOP
        has_state := false;
        BEGIN
            EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', altered);
            PERFORM set_config('lock_timeout', wait_ms::text, true);
            LOCK TABLE {schema}.state;
            has_state := true;
            SET LOCAL lock_timeout = 50;
            EXECUTE format('LOCK TABLE %s', altered);
            LOCK TABLE {schema}.tick;
            SET LOCAL lock_timeout = 0;
            EXIT;
        EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
            wait_ms := CASE WHEN has_state THEN wait_ms ELSE least(2 * wait_ms, 8000) END;
        END;
        holders := NULL;
        WHILE holders IS DISTINCT FROM '{}' LOOP
            holders := ARRAY(
                SELECT virtualtransaction FROM pg_catalog.pg_locks
                WHERE relation = $name${schema}.state$name$::regclass AND granted
                    AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())
                    AND (holders IS NULL OR virtualtransaction = ANY(holders))
            );
            PERFORM pg_sleep(0.1);
        END LOOP;
    END LOOP;
END $body$
"""

_MIGRATION_TABLE: Final = """
CREATE TABLE IF NOT EXISTS {schema}.migration (
    number integer PRIMARY KEY,
    name text NOT NULL,
    checksum text NOT NULL,
    applied_at timestamptz NOT NULL DEFAULT clock_timestamp()
)
"""


async def migrate(settings: Settings, migrations: tuple[Migration, ...] = MIGRATIONS) -> list[Migration]:
    """Apply the pending migrations, creating the schema if needed.

    Returns:
        The migrations that this call applied, oldest first.

    Raises:
        StoreError: for the same reasons as ``PostgresStore.open``.
    """
    async with Connections(settings) as connections:
        return await migrate_schema(connections, migrations)


async def pending(settings: Settings) -> list[Migration]:
    """Return the migrations that the database still needs, without applying them.

    Raises:
        StoreError: the schema is unreadable, or belongs to another program or a newer FlowFabric version.
    """
    async with Connections(settings) as connections, connections.use() as connection:
        return await _pending(connection, settings, MIGRATIONS)


async def usable_format(connections: Connections, *, for_reading: bool) -> int:
    """Return the schema's format, after creating the schema if it is new.

    Raises:
        StoreUnusable: the schema needs a migration.
    """
    async with connections.use() as connection:
        applied = len(MIGRATIONS) - len(await _pending(connection, connections.settings, MIGRATIONS))
    if not applied:
        await migrate_schema(connections)
    elif for_reading and applied in _READABLE_FORMATS:
        return _READABLE_FORMATS[applied]
    elif applied < len(MIGRATIONS):
        raise needs_migration(connections.settings.label)
    return STORE_FORMAT


def created_at(schema: str) -> str:
    """Return an SQL expression for the time at which a store was created, which tells it from other stores.

    Unlike the identity of its server, the time survives failovers and upgrades.

    Args:
        schema: the quoted name of the schema.
    """
    return f"(SELECT extract(epoch FROM applied_at)::text FROM {schema}.migration WHERE number = 1)"


def has_own_functions(schema: str) -> str:
    """Return an SQL condition that is false if the schema's functions were made for another schema name.

    Function bodies are text, so they keep naming the original schema after it was renamed.

    Args:
        schema: an SQL expression for the schema's unquoted name.
    """
    return (
        "NOT EXISTS (SELECT FROM pg_catalog.pg_proc AS p JOIN pg_catalog.pg_namespace AS n "
        f"ON n.oid = p.pronamespace WHERE n.nspname = {schema} AND p.proname = 'next_number' "
        """AND strpos(p.prosrc, '"' || replace(n.nspname, '"', '""') || '".version_offset') = 0)"""
    )


def renamed_schema(settings: Settings) -> errors.StoreUnusable:
    """Return the error for a schema that fails ``has_own_functions``."""
    return errors.StoreUnusable(
        f"{settings.label} was renamed, and its functions still use the tables under the original name. "
        "Give the schema its original name again, in another database if that name is taken."
    )


async def migrate_schema(
    connections: Connections, migrations: tuple[Migration, ...] = MIGRATIONS
) -> list[Migration]:
    """Apply the pending migrations over an open connection pool, and return them."""
    settings = connections.settings
    async with connections.use() as connection:
        if not await _pending(connection, settings, migrations):
            return []
        async with connection.transaction(isolation="read_committed"):
            await connection.execute("SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = 0")
            # Use a transaction-level lock, because it also works through a pooler. Look for pending
            # migrations again after acquiring the lock, because another process may have applied them
            # meanwhile.
            await connection.execute(
                "SELECT pg_advisory_xact_lock($1, hashtext($2))",
                _LOCK_SPACE,
                settings.schema,
                timeout=MIGRATION_S,
            )
            missing = await _pending(connection, settings, migrations)
            try:
                if missing:
                    await _apply(connection, settings.schema, missing)
            except asyncpg.InsufficientPrivilegeError as error:
                raise errors.StoreUnusable(
                    f"{settings.label} has pending migrations, and this role lacks the rights to apply them. "
                    "Run `flowfabric migrate` as the role that owns the schema, or that may create it."
                ) from error
            return missing


async def _pending(connection: Any, settings: Settings, migrations: tuple[Migration, ...]) -> list[Migration]:
    """Verify the checksums of the applied migrations, and return the migrations not yet applied."""
    known = {migration.number: migration for migration in migrations}
    applied = await applied_checksums(connection, settings)
    if FENCE_MIGRATION in applied:
        raise parse_fence(applied[FENCE_MIGRATION]).refusal(settings.label)
    for number, checksum in applied.items():
        if number not in known:
            raise errors.StoreUnusable(
                f"{settings.label} was written by a newer version of FlowFabric (its schema is "
                f"{max(applied)}, but this version supports up to {max(known)}). Upgrade FlowFabric, or "
                "choose another schema."
            )
        if known[number].checksum != checksum:
            raise errors.StoreUnusable(
                f"{settings.label}: schema step {number} differs from the one this version would apply. "
                "Open the store with the FlowFabric version that created it, or restore a backup."
            )
    return [migration for migration in migrations if migration.number not in applied]


async def applied_checksums(connection: Any, settings: Settings) -> dict[int, str]:
    """Return the checksum of each applied migration, by its number."""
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
            f"{settings.label} contains tables of another program ({min(tables)}). Choose another schema."
        )
    rows = await connection.fetch(
        f"SELECT number, checksum FROM {quoted(settings.schema)}.migration ORDER BY number"
    )
    return {row["number"]: row["checksum"] for row in rows}


async def _apply(connection: Any, schema: str, migrations: list[Migration]) -> None:
    name = quoted(schema)
    # Check whether the schema exists before creating it: a role that cannot create schemas may still use a
    # schema that was created for it.
    if not await connection.fetchval("SELECT true FROM pg_catalog.pg_namespace WHERE nspname = $1", schema):
        await connection.execute(f"CREATE SCHEMA {name}")
    await connection.execute(_MIGRATION_TABLE.replace("{schema}", name))
    await connection.execute(_LOCK_TABLES.replace("{schema}", name), timeout=MIGRATION_S)
    for migration in migrations:
        await connection.execute(migration.script.replace("{schema}", name), timeout=MIGRATION_S)
        await connection.execute(
            f"INSERT INTO {name}.migration (number, name, checksum) VALUES ($1, $2, $3)",
            migration.number,
            migration.name,
            migration.checksum,
        )
