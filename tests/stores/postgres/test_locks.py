"""A commit locks only its own keys, and its events get their numbers without making other commits wait."""

import asyncio
import json
from contextlib import asynccontextmanager, suppress

import asyncpg
import pytest

from flowfabric.core.records import Lane, key_for
from flowfabric.stores.base import Change, Conflict, Held
from flowfabric.stores.clock import StoreClock
from flowfabric.stores.postgres import PostgresStore, records
from flowfabric.stores.postgres import store as store_module
from flowfabric.stores.postgres.schema import MIGRATIONS, migrate
from tests.stores.builders import (
    commit,
    counter,
    creation,
    event,
    execution,
    payload,
    record_of,
    version_of,
)
from tests.stores.postgres.sessions import transaction, until_blocked
from tests.support.postgres import server

pytestmark = pytest.mark.server

LANE = key_for(Lane, "tenant/default")


@asynccontextmanager
async def session(store):
    connection = await asyncpg.connect(
        store.settings.url, server_settings={"search_path": store.settings.schema}
    )
    try:
        yield connection
    finally:
        await connection.close()


@asynccontextmanager
async def unflushed(store, change):
    """Run an ordinary commit, and keep its locks during the block, as if it were waiting for a slow disk."""
    async with session(store) as connection, connection.transaction():
        values = records.commit_values(change, store.clock, 60_000, None)
        await connection.fetch(store._statements.write_commit, *values)
        yield connection


async def leave_pending(store, *commits):
    async with transaction(store, *commits):
        pass


async def events_of(store, after=0):
    return [found.event for found in await store.read_events(after, limit=10_000)]


async def held_keys(store, change):
    with pytest.raises(Held) as raised:
        await store.commit(change)
    return raised.value.keys


class TestOtherCommits:
    async def test_a_commit_on_other_records_does_not_wait_for_a_flush(self, open_store):
        store = await open_store()
        await store.commit(creation(counter(9)))
        shared = [(counter(9).key, await version_of(store, counter(9).key)), (LANE, 0)]
        slow, quick = (
            commit(changes=creation(counter(number)).changes, relied_on=shared, events=[event(number)])
            for number in (1, 2)
        )
        async with unflushed(store, slow):
            await store.commit(quick)
            assert await record_of(store, counter(1).key) is None
        assert await events_of(store) == [event(1), event(2)]

    async def test_a_slow_flush_is_waited_for_and_is_not_reported_as_held(self, open_store):
        store = await open_store()
        await store.commit(creation(counter()))
        version = await version_of(store, counter().key)
        async with unflushed(store, commit(relied_on=[(counter().key, version)])) as reader:
            writing = asyncio.create_task(
                store.commit(commit(changes=[Change(counter().key, version, None)]))
            )
            await until_blocked(reader)
            # The writer is queued, so that later commits, which might share the record, cannot starve it.
            assert not await reader.fetchval(
                "SELECT bool_and(granted) FROM pg_locks "
                "WHERE locktype = 'advisory' AND objid = 'tick'::regtype"
            )
        assert await writing > version

    async def test_a_key_that_was_created_and_removed_meanwhile_gets_a_higher_version(self, open_store):
        store, late = await open_store(), payload(1)
        async with session(store) as gate:
            # The trigger stops the first commit after it has drawn its version, and before it inserts `late`.
            await gate.execute(
                "CREATE FUNCTION stop() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS "
                "'BEGIN PERFORM pg_advisory_xact_lock_shared(7, TG_RELID::int); RETURN NEW; END'; "
                "CREATE TRIGGER stop BEFORE INSERT ON record FOR EACH ROW EXECUTE FUNCTION stop()"
            )
            async with gate.transaction():
                await gate.execute("SELECT pg_advisory_xact_lock(7, 'record'::regclass::int)")
                stopped = asyncio.create_task(store.commit(creation(counter(), late)))
                await until_blocked(gate)
                removed = await store.commit(creation(late))
                await store.commit(commit(changes=[Change(late.key, removed, None)]))
            assert await stopped == await version_of(store, late.key) > removed


class TestOpenTransactions:
    @pytest.mark.parametrize("make", [counter, payload, execution])
    async def test_exactly_the_keys_that_conflict_with_its_locks_are_reported(self, open_store, make):
        store = await open_store()
        written, read, free, created, absent, new = map(make, range(6))
        version = await store.commit(creation(written, read, free))
        own = commit(
            changes=[Change(written.key, version, written), Change(created.key, 0, created)],
            relied_on=[(read.key, version), (absent.key, 0)],
        )
        seen = [(one.key, version) for one in (written, read, free)]
        seen += [(one.key, 0) for one in (created, absent, new)]
        held = {written.key, created.key, absent.key}
        async with transaction(store, own):
            assert await held_keys(await open_store(), commit(relied_on=seen, events=[event()])) == held
            removals = commit(changes=[Change(key, expected, None) for key, expected in seen])
            assert await held_keys(store, removals) == held | {read.key}
            assert await held_keys(store, creation(absent, new)) == {absent.key}
            await store.commit(commit(changes=creation(new).changes, relied_on=[(read.key, version)]))
        assert await record_of(store, absent.key) is None
        await store.commit(creation(absent))
        assert await events_of(store) == []

    async def test_a_lane_that_it_has_read_can_be_read_but_not_changed(self, open_store):
        store, reading = await open_store(), commit(relied_on=[(LANE, 0)], events=[event()])
        async with transaction(store, reading):
            assert await held_keys(store, commit(changes=[Change(LANE, 0, None)])) == {LANE}
            await store.commit(reading)

    async def test_a_key_is_free_again_after_a_rollback(self, open_store):
        store = await open_store()
        with suppress(LookupError):
            async with transaction(store, commit(changes=creation(counter()).changes, events=[event()])):
                await held_keys(store, creation(counter()))
                raise LookupError
        await store.commit(creation(counter()))
        assert await store.last_event() == 0

    async def test_a_conflict_leaves_no_lock_behind(self, open_store):
        store = await open_store()
        version = await store.commit(creation(counter(1), counter(2)))
        async with transaction(store) as borrowed:
            with pytest.raises(Conflict):
                await borrowed.commit(
                    commit(
                        changes=[Change(counter(1).key, version, None), Change(counter(2).key, 0, counter(2))]
                    )
                )
            await store.commit(commit(changes=[Change(counter(1).key, version, None)]))


class TestLog:
    async def test_the_log_continues_past_an_open_transaction_whose_events_come_later(self, open_store):
        store = await open_store()
        async with transaction(store, commit(events=[event(1)]), commit(events=[event(2)])):
            for number in (3, 4):
                await store.commit(commit(events=[event(number)]))
            assert await events_of(store) == [event(3), event(4)]
        assert await events_of(store, after=2) == [event(1), event(2)]

    async def test_every_way_of_reading_finds_a_pending_commit(self, open_store):
        store = await open_store()
        reads = [store.read_events, store.for_scan().read_events]
        for number, read in enumerate(reads, 1):
            await leave_pending(store, commit(events=[event(number)]))
            [found] = await read(0, execution_id=event(number).execution_id)
            assert found.sequence == number
        await leave_pending(store, commit(events=[event(3)]))
        assert await store.last_event() == 3
        await leave_pending(store, commit(events=[event(4)]))
        await store.trim_events(4)
        assert await store.trimmed_events() == 4

    async def test_concurrent_readers_share_the_numbering(self, open_store):
        store = await open_store()
        await leave_pending(store, commit(events=[event()]))
        await asyncio.gather(*(store._pending.number() for _ in range(50)))
        assert store._pending._begun == 2

    async def test_a_backlog_is_numbered_in_order_over_several_statements(self, open_store):
        store = await open_store()
        await leave_pending(store, commit(events=[event(1)]))
        async with session(store) as connection:
            await connection.execute(
                "INSERT INTO pending_commit SELECT writer, -number, mark_ms, NULL, entries, bytes "
                "FROM pending_commit, generate_series(1, 4500) AS number"
            )
            await store.commit(commit(events=[event(2)]))
            assert await connection.fetchval("SELECT count(*) FROM log") == 2000
        assert await events_of(store) == [event(1)] * 4501 + [event(2)]

    async def test_polling_notices_a_pending_commit_once(self, open_store, monkeypatch):
        store = await open_store(listen=False)
        await leave_pending(store, commit(events=[event()]))
        assert await store.wait_for_change(60_000)
        monkeypatch.setattr(store_module, "PENDING_MAX", 0)
        assert [await store.wait_for_change(1) for _ in range(2)] == [False, False]
        async with session(store) as connection:
            assert await connection.fetchval("SELECT count(*) FROM pending_commit") == 0

    async def test_a_commit_that_leaves_its_events_pending_still_notifies(self, open_store):
        store, other = await open_store(), await open_store()
        async with unflushed(store, commit(events=[event(1)])):
            await store.commit(commit(events=[event(2)]))
            await asyncio.wait_for(other._changes.notices.received.wait(), 60)

    async def test_a_read_only_database_serves_the_events_that_have_numbers(self, open_store):
        store = await open_store(connections_max=1, listen=False)
        await store.commit(commit(events=[event(1)]))
        await leave_pending(store, commit(events=[event(2)]))
        await store._connections.fetch("SET default_transaction_read_only = on")
        assert (await store.last_event(), await events_of(store)) == (1, [event(1)])
        await store._connections.fetch("RESET default_transaction_read_only")
        assert await events_of(store, after=1) == [event(2)]

    async def test_rows_that_a_dump_keeps_alive_are_not_searched(self, open_store):
        store = await open_store(connections_max=1)
        async with session(store) as dump, dump.transaction(isolation="repeatable_read"):
            await dump.fetch("TABLE state")
            async with session(store) as connection:
                await connection.execute(
                    "INSERT INTO pending_commit SELECT pg_current_xact_id(), number, 1, 1, NULL, "
                    "repeat('x', 500)::bytea FROM generate_series(1, 1500) AS number"
                )
            await store.commit(commit(events=[event()]))
            for sql in (store._statements.last_event, store._statements.read_state):
                [[plan]] = await store._connections.fetch(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {sql}")
                assert json.loads(plan)[0]["Plan"]["Shared Hit Blocks"] < 40


async def test_the_clock_does_not_step_back_behind_a_pending_commit(open_store):
    now_ms = 5_000
    store = await open_store(clock=StoreClock(lambda: now_ms))
    await leave_pending(store, commit(events=[event()]))
    now_ms = 4_000
    assert await store.now() == (await store.load([counter().key])).now == 5_000
    await store.commit(creation(counter()))
    assert await store.now() == 5_000


class TestUpgrade:
    async def test_a_role_with_rights_to_the_tables_needs_no_new_grant(self, tmp_path):
        settings = server().store(tmp_path).settings
        await migrate(settings, MIGRATIONS[:7])
        role = schema = settings.schema
        server().run(
            f"CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA {schema} TO {role}; "  # noqa: S608 - the test's own names
            f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {role}; "
            f"UPDATE {schema}.state SET table_oid = 0"
        )
        await migrate(settings)
        store = PostgresStore(
            settings.url.replace("postgres@", f"{role}@"), schema=schema, required_level="D1"
        )
        await store.open()
        await store.commit(commit(changes=creation(counter()).changes, events=[event(1)]))
        await leave_pending(store, commit(events=[event(2)]))
        assert await events_of(store) == [event(1), event(2)]
        await store.close()
        server().run(f"DROP OWNED BY {role}; DROP ROLE {role}")

    async def test_versions_continue_above_the_last_commit_number(self, tmp_path, open_store):
        settings = server().store(tmp_path).settings
        await migrate(settings, MIGRATIONS[:7])
        server().run(f"UPDATE {settings.schema}.tick SET number = 500")  # noqa: S608 - the test's own schema
        await migrate(settings)
        assert await (await open_store()).commit(creation(counter())) > 500

    async def test_an_older_process_neither_deadlocks_with_it_nor_continues_after_it(self, tmp_path):
        store = server().store(tmp_path)
        await migrate(store.settings, MIGRATIONS[:7])
        async with session(store) as older:
            async with older.transaction():
                await older.execute("SET LOCAL deadlock_timeout = '30s'; TABLE tick")
                migrating = asyncio.create_task(migrate(store.settings))
                await until_blocked(older)
                await older.execute("SELECT clock_shift_ms FROM state FOR UPDATE")
            await migrating
            with pytest.raises(asyncpg.UndefinedColumnError):
                await older.execute("SELECT clock_shift_ms FROM state FOR UPDATE")
