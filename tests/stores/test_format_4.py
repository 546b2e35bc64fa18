"""A store of format 3 is upgraded whole, and processes of that format can no longer write to it."""

import asyncio
from contextlib import closing

import apsw
import asyncpg
import pytest

from flowfabric import errors
from flowfabric.stores import valkey as valkey_store
from flowfabric.stores.postgres import schema as postgres_schema
from flowfabric.stores.sqlite import schema as sqlite_schema
from flowfabric.stores.urls import store_for
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.keys import Shards
from flowfabric.testing.clock import ManualClock
from flowfabric.testing.dump import dump
from flowfabric.testing.harness import Bed
from tests import postgres
from tests.stores.formats import KINDS, connect, format_marks, lower, url_of
from tests.stores.postgres.sessions import until_blocked


async def store_of_format_3(kind, folder):
    url = url_of(kind, folder)
    async with Bed(store_for(url)) as bed:
        await bed.create()
    await lower(url, 3)
    return store_for(url)


def test_the_migrations_of_format_3_keep_their_checksums():
    assert sqlite_schema.MIGRATIONS[5].checksum.startswith("96f0a12f6ab0f740")
    assert postgres_schema.MIGRATIONS[7].checksum.startswith("4b355523cbf56f89")


@pytest.mark.parametrize("kind", KINDS)
async def test_work_in_a_store_of_format_3_continues(kind, tmp_path):
    url = url_of(kind, tmp_path)
    async with Bed(store_for(url)) as bed:
        running, waiting = await bed.start(), await bed.create()
        before, now_ms = await dump(bed.store), bed.clock.now_ms
    await lower(url, 3)
    async with Bed(store_for(url), clock=ManualClock(now_ms)) as bed:
        assert await dump(bed.store) == before
        await bed.complete(running)
        await bed.complete(await bed.claim(waiting))


async def test_sqlite_fails_the_loads_and_commits_of_a_running_format_3_process(tmp_path):
    store = await store_of_format_3("sqlite", tmp_path)
    statements = "SELECT clock_peak_ms FROM state", "UPDATE state SET clock_peak_ms = 1"
    with closing(apsw.Connection(store.path)) as older:
        for statement in statements:
            older.execute(statement).fetchall()
        await store.open()
        await store.close()
        for statement in statements:
            with pytest.raises(apsw.SQLError, match="no such column"):
                older.execute(statement)


@pytest.mark.server
async def test_postgres_fails_a_format_3_commit_that_waits_for_the_upgrade_and_all_later_ones(tmp_path):
    store = await store_of_format_3("postgres", tmp_path)
    commit = """SELECT apply_changes('{"lock_timeout_ms": 20000}', '')"""
    holder, older = await connect(store), await connect(store)
    await older.execute(commit)
    async with holder.transaction():
        await holder.execute("TABLE state")
        upgrading = asyncio.create_task(postgres_schema.migrate(store.settings))
        await until_blocked(holder)
        committing = asyncio.create_task(older.execute(commit))
        while not await holder.fetchval("SELECT pg_blocking_pids($1)", older.get_server_pid()):
            await asyncio.sleep(0.005)
    await upgrading
    with pytest.raises(asyncpg.UndefinedColumnError):
        await committing
    with pytest.raises(asyncpg.UndefinedFunctionError):
        await older.execute(commit)
    await asyncio.gather(holder.close(), older.close())


@pytest.mark.server
async def test_postgres_keeps_the_rights_to_its_functions(tmp_path):
    store = await store_of_format_3("postgres", tmp_path)
    schema = store.settings.schema
    postgres.server().run(f"REVOKE ALL ON ALL FUNCTIONS IN SCHEMA {schema} FROM PUBLIC")
    await postgres_schema.migrate(store.settings)
    connection = await connect(store)
    rights = await connection.fetch(
        "SELECT proacl FROM pg_proc WHERE pronamespace::regnamespace::text = $1", schema
    )
    await connection.close()
    assert all(acl for (acl,) in rights)


@pytest.mark.parametrize("kind", ["valkey", "cluster"])
async def test_valkey_fails_the_commits_of_a_running_format_3_process_in_every_shard(kind, tmp_path):
    store = await store_of_format_3(kind, tmp_path)
    await store.open()
    await store.close()
    with closing(Client(store.settings)) as client:
        client.open()
        for shard in Shards(store.settings.prefix, store.settings.shards or 1).all:
            [[layout, commits]] = await client.read(
                shard.slot, ("HMGET", shard.tag + "shard_state", "layout", "commits")
            )
            assert (layout, commits.isdigit()) == (b"7", False)


@pytest.mark.server
async def test_a_new_valkey_store_shows_format_3_a_layout_that_it_refuses(tmp_path):
    async with Bed(store_for(url_of("valkey", tmp_path))) as bed:
        home = Shards(bed.store.settings.prefix, 1).home
        assert await bed.store._client.read(home.slot, ("HGET", home.tag + "shard_state", "layout")) == [b"7"]


@pytest.mark.parametrize("calls", [4, 7, 8, 16])
@pytest.mark.server
async def test_an_interrupted_upgrade_of_a_cluster_is_resumed(calls, tmp_path, monkeypatch):
    url, invoke, made = url_of("cluster", tmp_path), Client.invoke, []
    async with Bed(store_for(url)) as bed:
        for partition in range(4):
            await bed.create(execution_id=bed.new_execution_id(partition))
        before, commits, now_ms = await dump(bed.store), await bed.store._commits(), bed.clock.now_ms
    await lower(url, 3)

    async def breaking(client, *arguments):
        made.append(await invoke(client, *arguments))
        if len(made) == calls:
            raise errors.StoreUnreachable
        return made[-1]

    with monkeypatch.context() as patch, pytest.raises(errors.StoreUnreachable):  # noqa: PT012 - one call can raise
        patch.setattr(Client, "invoke", breaking)
        await store_for(url).open()
    async with Bed(store_for(url), clock=ManualClock(now_ms)) as bed:
        assert (await dump(bed.store), await bed.store._commits()) == (before, commits)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_store_that_was_opened_without_its_upgrade_refuses_writes(kind, tmp_path):
    await store_of_format_3(kind, tmp_path)
    url = url_of(kind, tmp_path)
    before = await format_marks(url)
    async with Bed(store_for(url, upgrade=False)) as bed:
        for refused in (
            await bed.refused(bed.creation()),
            await error_of(bed.store.rewrite_entries([], 0, 1)),
        ):
            assert isinstance(refused, errors.StoreUnusable)
            assert "`flowfabric migrate`" in str(refused)
    assert await format_marks(url) == before


async def error_of(call):
    [error] = await asyncio.gather(call, return_exceptions=True)
    return error


@pytest.mark.server
async def test_a_postgres_role_that_may_not_upgrade_is_told_to_migrate(tmp_path):
    store = await store_of_format_3("postgres", tmp_path)
    role = schema = store.settings.schema
    postgres.server().run(
        f"CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA {schema} TO {role}; "
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {role}"
    )
    url = url_of("postgres", tmp_path).replace("postgres@", f"{role}@")
    before = await format_marks(url)
    with pytest.raises(errors.StoreUnusable, match="Run `flowfabric migrate` as the role that owns"):
        await store_for(url).open()
    assert await format_marks(url) == before
    await postgres_schema.migrate(store.settings)
    async with Bed(store_for(url)) as bed:
        await bed.complete(await bed.start())
    postgres.server().run(f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.server
async def test_a_valkey_user_without_access_to_the_data_is_told_that_migrate_left_the_format(
    spare, tmp_path, caplog
):
    url = spare.url(prefix="ff")
    async with Bed(store_for(url)) as bed:
        await bed.create()
    await lower(url, 3)
    before = await format_marks(url)
    spare.ask("ACL", "SETUSER", "deployer", "on", ">secret", "resetkeys", "+@all")
    settings = store_for(url.replace("valkey://", "valkey://deployer:secret@")).settings
    assert await valkey_store.migrate(settings) == ()
    assert "may not read the store" in caplog.text
    assert await format_marks(url) == before
