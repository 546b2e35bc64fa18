"""Real ways in which each store loses acknowledged commits.

Each function takes an exit stack and a folder. It returns an unopened store, and an async context manager
that loses the commits of its block.
"""

import shutil
import signal
import subprocess
from contextlib import asynccontextmanager, closing

import apsw

from flowfabric.stores.urls import store_for
from tests.support import postgres, valkey
from tests.system.hosted.sentinels import Group


def _own(stack, server):
    stack.callback(server.remove)
    return server


def postgres_promotion(stack, folder):
    server = _own(stack, postgres.Server())

    @asynccontextmanager
    async def losing():
        standby = server.standby()
        yield
        server.fail_over(standby)

    return server.store(folder), losing


def postgres_restore(stack, folder, *, is_data_only=False):
    server, schema = _own(stack, postgres.Server()), postgres.schema_of(folder)
    each = (
        "SELECT string_agg('DELETE FROM ' || tablename, ';') FROM pg_tables WHERE schemaname = current_schema"
    )
    emptying = f"SET search_path = {schema}; DO $$ BEGIN EXECUTE ({each}); END $$"

    @asynccontextmanager
    async def losing():
        dump = _run_tool("pg_dump", *["--data-only"] * is_data_only, "-n", schema, server.url())
        yield
        server.run(emptying if is_data_only else f"DROP SCHEMA {schema} CASCADE")
        _run_tool("psql", "-v", "ON_ERROR_STOP=1", server.url(), data=dump)

    return server.store(folder), losing


def _run_tool(name, *arguments, data=None):
    return subprocess.check_output([postgres.binaries() / name, *arguments], input=data)


def postgres_data_restore(stack, folder):
    return postgres_restore(stack, folder, is_data_only=True)


def valkey_reload(stack, folder):
    server = _own(stack, valkey.Server(enable_debug_command="yes"))

    @asynccontextmanager
    async def losing():
        assert server.ask("SAVE") == b"+OK"
        yield
        assert server.ask("DEBUG", "RELOAD", "NOSAVE") == b"+OK"

    return server.store(folder), losing


def sentinel_failover(stack, folder):
    group = Group(stack)

    @asynccontextmanager
    async def losing():
        with group.primary.unreplicated("filler", *group.replicas):
            yield
        await group.until_promoted()

    return store_for(group.url()), losing


def sentinel_restore(stack, folder):
    group = Group(stack)
    return store_for(group.url()), lambda: _restoring([group.primary], [*group.sentinels, *group.replicas])


def cluster_failover(stack, folder):
    cluster = _own(stack, valkey.Cluster(replicas=1))
    store = cluster.store(folder, shards=1, timeout_ms=5_000)

    @asynccontextmanager
    async def losing():
        state = store._shards.home.state
        with cluster.unreplicated(cluster.owner_of(state), f"{state}:filler"):
            yield

    return store, losing


def cluster_restore(stack, folder):
    cluster = _own(stack, valkey.Cluster())
    return cluster.store(folder), lambda: _restoring(cluster.servers)


@asynccontextmanager
async def _restoring(primaries, others=()):
    for server in primaries:
        assert server.ask("SAVE") == b"+OK"
    yield
    for server in (*others, *primaries):
        server.stop(signal.SIGKILL)
        shutil.rmtree(server.folder / "appendonlydir", ignore_errors=True)
    for server in primaries:
        server.settings["appendonly"] = "no"
        server.start()
        server.configure("appendonly", "yes")
    for server in reversed(others):
        server.start()


def sqlite_restore(stack, folder, *, is_online=False):
    live, copy = str(folder / "work.db"), str(folder / "copy.db")
    store = store_for(f"sqlite:///{live}")

    @asynccontextmanager
    async def losing():
        _back_up(live, copy)
        yield
        async with store._lock:
            if is_online:
                _back_up(copy, live)
                return
        await store.close()
        shutil.copy(copy, live)
        await store.open()

    return store, losing


def _back_up(source, target):
    with (
        closing(apsw.Connection(source)) as reader,
        closing(apsw.Connection(target)) as writer,
        writer.backup("main", reader, "main") as backup,
    ):
        backup.step()


def sqlite_online_restore(stack, folder):
    return sqlite_restore(stack, folder, is_online=True)


LOSSES = [
    postgres_promotion,
    postgres_restore,
    postgres_data_restore,
    valkey_reload,
    sentinel_failover,
    sentinel_restore,
    cluster_failover,
    cluster_restore,
    sqlite_restore,
    sqlite_online_restore,
]
