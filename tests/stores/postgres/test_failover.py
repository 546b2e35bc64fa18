"""Versions and log positions are never reused after a failover or a restore.

More is in ``tests/system/hosted``.
"""

import asyncio
import subprocess

import asyncpg
import pytest

from flowfabric import errors
from flowfabric.stores.base import Change, Conflict
from flowfabric.stores.postgres import PostgresStore, migrate
from tests.stores.builders import commit, counter, creation, event, increment, version_of
from tests.stores.postgres.sessions import transaction
from tests.support.postgres import Server, binaries, schema_of, server

pytestmark = pytest.mark.server


@pytest.mark.slow
async def test_processes_that_never_knew_the_old_primary_reuse_no_number(tmp_path):
    made, record = Server(), counter()
    store = made.store(tmp_path)
    try:
        await store.open()
        await store.commit(creation(record))
        standby = made.standby()
        await increment(store, record.key)
        await store.commit(commit(events=[event(1), event(2)]))
        lost_version, cursor = await version_of(store, record.key), await store.last_event()
        await store.close()

        made.fail_over(standby)
        store = made.store(tmp_path)
        await store.open()
        assert await store.last_event() > cursor
        await increment(store, record.key)
        with pytest.raises(Conflict):
            await store.commit(commit(changes=[Change(record.key, lost_version, record)]))
        await store.commit(commit(events=[event(3)]))
        assert [found.event for found in await store.read_events(cursor)] == [event(3)]
        assert await store.last_event() - await store.skipped_events() == 1
    finally:
        await store.close()
        made.remove()


async def test_a_commit_notices_tables_that_were_restored_from_a_dump(tmp_path):
    store = server().store(tmp_path)
    await store.open()
    await store.commit(commit(events=[event(1)]))
    schema = store.settings.schema
    server().run(
        f"ALTER TABLE {schema}.state RENAME TO dumped; "
        f"CREATE TABLE {schema}.state (LIKE {schema}.dumped INCLUDING ALL); "
        f"INSERT INTO {schema}.state TABLE {schema}.dumped; DROP TABLE {schema}.dumped"
    )
    assert await store.commit(commit(events=[event(2)])) > 2**32
    first, second = await store.read_events(0)
    assert await store.skipped_events() == second.sequence - first.sequence - 1 > 2**32
    await store.trim_events(second.sequence)
    assert await store.skipped_events() == 0
    await store.close()


@pytest.mark.slow
async def test_a_dump_with_pending_events_continues_in_a_cluster_with_other_transaction_ids(tmp_path):
    store, other = server().store(tmp_path), Server()
    restored = other.store(tmp_path)
    try:
        await store.open()
        server().run("DO 'BEGIN FOR i IN 1 .. 500 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END'")
        await store.commit(commit(events=[event(1)]))
        async with transaction(store, commit(events=[event(2)])):
            pass
        dumping = [binaries() / "pg_dump", "--no-acl", "-n", store.settings.schema, server().url()]
        dump = await asyncio.to_thread(subprocess.check_output, dumping)
        lost_version = await store.commit(creation(counter()))

        loading = [binaries() / "psql", "-v", "ON_ERROR_STOP=1", other.url()]
        await asyncio.to_thread(subprocess.check_output, loading, input=dump)
        await restored.open()
        for number in (3, 4):
            async with transaction(restored, commit(events=[event(number)])):
                pass
            events = [found.event for found in await restored.read_events(0)]
            assert events == [event(earlier) for earlier in range(1, number + 1)]
        assert await restored.commit(creation(counter())) > lost_version
    finally:
        await store.close()
        await restored.close()
        other.remove()


async def test_counters_that_are_ahead_of_the_clock_still_leap(tmp_path):
    store = server().store(tmp_path)
    await store.open()
    server().run(
        f"SET search_path = {store.settings.schema}; "  # noqa: S608 - the test's own schema
        f"UPDATE tick SET last_event = {2**52}; UPDATE state SET table_oid = 0"
    )
    assert await store.last_event() == 2**52 + 2**32
    await store.close()


async def test_a_renamed_schema_is_refused(tmp_path):
    name = f"r_{schema_of(tmp_path)}"
    original, renamed = (
        PostgresStore(server().url(), schema=schema, required_level="D1") for schema in (name, f"old_{name}")
    )
    await migrate(original.settings)
    server().run(f"ALTER SCHEMA {name} RENAME TO old_{name}")
    await original.open()
    with pytest.raises(errors.StoreUnusable, match="was renamed"):
        await renamed.open()
    with pytest.raises(errors.StoreUnusable, match="was renamed"):
        async with transaction(renamed, creation(counter())):
            pass
    assert await version_of(original, counter().key) == 0
    await original.close()


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["template", "crash recovery"])
async def test_numbers_leap_although_the_server_process_and_the_table_are_the_same(tmp_path, loss):
    name = f"db_{schema_of(tmp_path)}"
    server().run(f"CREATE DATABASE {name} TEMPLATE template0")
    store = PostgresStore(server().url(name), required_level="D1")
    await store.open()
    await store.commit(commit(events=[event(1)]))
    assert await store.last_event() == 1
    if loss == "template":
        await store.close()
        server().run(f"CREATE DATABASE {name}_copy TEMPLATE {name}")
        server().run(f"DROP DATABASE {name} WITH (FORCE)")
        server().run(f"ALTER DATABASE {name}_copy RENAME TO {name}")
        await store.open()
    else:
        await store._connections.fetch("TRUNCATE flowfabric.reservation")  # as recovery does
    versions = await asyncio.gather(*(store.commit(commit(events=[event(number)])) for number in (2, 3)))
    assert min(versions) > 2**32
    _, second, third = await store.read_events(0)
    assert third.sequence - 1 == second.sequence > 2**32
    await store.close()
    server().run(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.mark.slow
async def test_a_transaction_on_another_server_with_the_same_names_is_refused(tmp_path):
    other = Server()
    store, namesake = server().store(tmp_path), other.store(tmp_path)
    try:
        await store.open()
        await namesake.open()
        connection = await asyncpg.connect(other.url())
        async with connection.transaction():
            with pytest.raises(errors.UnusableConnection, match="another store"):
                await store.borrow(connection).begin()
            await namesake.borrow(connection).begin()
        await connection.close()
    finally:
        await store.close()
        await namesake.close()
        other.remove()
