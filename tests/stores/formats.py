"""Stores as earlier releases left them, made by undoing the later migrations of a current store."""

import asyncio
import time
from contextlib import closing

import apsw
import asyncpg

from flowfabric.contracts import RegisterWorkerArgs
from flowfabric.stores.urls import store_for
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.keys import Shards
from flowfabric.testing import ManualClock
from tests.kit.harness import Bed
from tests.support import postgres, valkey

KINDS = ("sqlite", "postgres", "valkey", "cluster")

_SQLITE_UNDO = {
    6: "DELETE FROM migration WHERE number > 9; ALTER TABLE state RENAME clock_seen_ms TO clock_reached_ms",
    5: "DELETE FROM migration WHERE number > 8; "
    "ALTER TABLE state RENAME clock_reached_ms TO clock_highest_ms",
    4: "DELETE FROM migration WHERE number > 7; ALTER TABLE state RENAME clock_highest_ms TO clock_latest_ms",
    3: "DELETE FROM migration WHERE number > 6; ALTER TABLE state RENAME clock_latest_ms TO clock_peak_ms",
    2: "DELETE FROM migration WHERE number > 5; ALTER TABLE state RENAME clock_peak_ms TO clock_mark_ms; "
    "ALTER TABLE state DROP notices",
}
_POSTGRES_UNDO = {
    6: "DELETE FROM migration WHERE number > 12; ALTER TABLE state RENAME clock_moved_ms TO clock_ahead_ms; "
    "ALTER FUNCTION save_records RENAME TO store_records; "
    "DO $$ BEGIN EXECUTE replace(pg_get_functiondef('store_records'::regproc), "
    "'clock_moved_ms', 'clock_ahead_ms'); END $$",
    5: "DELETE FROM migration WHERE number > 10; ALTER TABLE state RENAME clock_ahead_ms TO clock_lead_ms; "
    "ALTER TABLE ff_execution DROP writer; ALTER TABLE index_row DROP writer; "
    "DROP FUNCTION read_horizon, current_era, rows_since, rows_from, find_heads; "
    "DROP TYPE index_position CASCADE; "
    "ALTER FUNCTION store_records RENAME TO apply_records; "
    "DO $$ BEGIN EXECUTE replace(pg_get_functiondef('apply_records'::regproc), "
    "'clock_ahead_ms', 'clock_lead_ms'); END $$",
    4: "DELETE FROM migration WHERE number > 9; ALTER TABLE state RENAME clock_lead_ms TO clock_delta_ms; "
    "ALTER FUNCTION apply_records RENAME TO commit_records; "
    "DO $$ BEGIN EXECUTE replace(pg_get_functiondef('commit_records'::regproc), "
    "'clock_lead_ms', 'clock_delta_ms'); END $$",
    3: "DELETE FROM migration WHERE number > 8; ALTER TABLE state RENAME clock_delta_ms TO clock_skew_ms; "
    "ALTER FUNCTION commit_records RENAME TO apply_changes; "
    "DO $$ BEGIN EXECUTE replace(pg_get_functiondef('apply_changes'::regproc), "
    "'clock_delta_ms', 'clock_skew_ms'); END $$",
    2: "DELETE FROM migration WHERE number > 5; ALTER FUNCTION apply_changes RENAME TO write_commit; "
    "DROP FUNCTION skip_lost_numbers, next_number, pending_commits, extend_log, number_pending, "
    "lock_key, require_current, held_keys, check_versions, write_rows, shift_clock; "
    "UPDATE tick SET number = nextval('version_offset'); "
    "DROP TABLE pending_commit; DROP SEQUENCE version_offset; "
    "ALTER TABLE tick DROP removed_version, DROP next_xid, DROP open_xids; "
    "ALTER TABLE state RENAME clock_skew_ms TO clock_shift_ms; "
    "ALTER TABLE state DROP server_started_at, DROP table_oid, DROP skipped_events, DROP version_base",
}
VALKEY_STATES = {
    6: ("state_6", 9),
    5: ("state_5", 8),
    4: ("state_4", 7),
    3: ("shard_state", 6),
    2: ("shard", 5),
}


def url_of(kind, folder):
    """Return the URL of a store that belongs to this folder."""
    if kind == "sqlite":
        return f"sqlite:///{folder / 'work.db'}"
    if kind == "postgres":
        return postgres.server().url(schema=postgres.schema_of(folder), durability="D1")
    if kind == "valkey":
        return valkey.server().url(prefix=valkey.prefix_of(folder))
    return valkey.cluster().url(prefix=valkey.prefix_of(folder), shards=4)


def connect(store):
    """Connect to a PostgreSQL store's schema."""
    return asyncpg.connect(store.settings.url, server_settings={"search_path": store.settings.schema})


def pending_migrations(url):
    return asyncio.run(store_for(url).migrations(apply=False))


def apply_migrations(url):
    return asyncio.run(store_for(url).migrations(apply=True))


async def migrated(store):
    """Migrate a closed store, and return it."""
    await store.migrations(apply=True)
    return store


async def lower(url, store_format):
    """Turn a closed store of the current format into one of formats 2 to 6, with the same records."""
    store, steps = store_for(url), range(6, store_format - 1, -1)
    if url.startswith("sqlite"):
        with closing(apsw.Connection(store.path)) as connection:
            connection.execute("; ".join(_SQLITE_UNDO[step] for step in steps))
    elif url.startswith("postgres"):
        connection = await connect(store)
        await connection.execute("; ".join(_POSTGRES_UNDO[step] for step in steps))
        await connection.close()
    else:
        name, layout = VALKEY_STATES[store_format]
        with closing(Client(store.settings)) as client:
            client.open()
            for shard in _shards_of(store):
                [fields] = await client.read(shard.slot, ("HGETALL", shard.state))
                later = [shard.tag + VALKEY_STATES[step][0] for step in steps]
                numbering = () if shard.shard else ("layout", layout)
                writing = [("HSET", shard.tag + name, *fields, *numbering)] if fields else []
                await client.write(shard.slot, ("DEL", shard.state, *later), *writing)


async def leave_workers(url):
    """Create a store of format 6 with a live worker, and one whose registration has lapsed."""
    async with Bed(store_for(url), clock=ManualClock(time.time_ns() // 1_000_000 - 120_000)) as bed:
        for name, ttl_ms in (("alive", 600_000), ("silent", 60_000)):
            worker = {"worker_id": name, "worker_instance_id": f"{name}-1", "host": "box", "pid": 7}
            serving = {"namespace": "tenant", "lanes": ("default",), "capabilities": frozenset()}
            await bed.engine.execute(RegisterWorkerArgs(**worker, **serving, ttl_ms=ttl_ms))
    await lower(url, 6)


async def format_marks(url):
    """Return what an earlier release reads to decide whether it can use a store, and the commit count."""
    store = store_for(url)
    if url.startswith("sqlite"):
        with closing(apsw.Connection(store.path)) as connection:
            reading = "SELECT number FROM migration; SELECT sql FROM sqlite_master; SELECT * FROM state"
            return connection.execute(reading).fetchall()
    if url.startswith("postgres"):
        connection = await connect(store)
        rows = [await connection.fetch(f"TABLE {table}") for table in ("migration", "state", "tick")]
        await connection.close()
        return [dict(row) for table in rows for row in table]
    with closing(Client(store.settings)) as client:
        client.open()
        return [
            await client.read(shard.slot, ("HMGET", key, "layout", "commits"))
            for shard in _shards_of(store)
            for key in (shard.state, *(shard.tag + name for name, _ in VALKEY_STATES.values()))
        ]


def _shards_of(store):
    return Shards(store.settings.prefix, store.settings.shards or 1).all
