"""A store that was open works again by itself once its server's trouble has passed."""

import asyncio
import contextlib
import signal

import asyncpg
import pytest

from flowfabric import errors
from flowfabric.stores.urls import store_for
from tests.stores.builders import commit, counter, creation, event, increment, record_of
from tests.support import postgres, valkey
from tests.support.polling import block_until
from tests.support.ports import free_port
from tests.system.hosted.load import patiently

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]

DISCONNECT = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = 'shop'"
KILL = ("CLIENT", "KILL", "USER", "shop")


@contextlib.asynccontextmanager
async def recovering(url):
    """Yield an open store, and check afterwards that it reads, commits, and hears of others' commits."""
    store, other = store_for(url), store_for(url)
    await store.open()
    try:
        await store.commit(creation(counter()))
        yield store
        await patiently(lambda: increment(store, counter().key))
        assert (await record_of(store, counter().key)).frame_count >= 1
        await other.open()
        while await patiently(lambda: store.wait_for_change(100)):
            pass
        await other.commit(commit(events=[event()]))
        assert await store.wait_for_change(5_000)
        assert (await store.read_events(0))[-1].event == event()
        assert (await store.attest()).level == "D1"
    finally:
        await store.close()
        await other.close()


async def assert_fails(store, words):
    """Commits fail, at the latest from the second one on with an error that names the cause."""
    for attempt in range(4):
        with pytest.raises(errors.StoreError, match=words if attempt else None):
            await increment(store, counter().key)
        with contextlib.suppress(errors.StoreError):
            await store.wait_for_change(10)


@pytest.fixture(scope="module")
def database():
    made = postgres.Server()
    (made.data / "pg_hba.conf").write_text(
        "local all shop scram-sha-256\nlocal all,replication postgres trust\n"
    )
    made.run("CREATE ROLE shop LOGIN PASSWORD 'old'; GRANT CREATE ON DATABASE postgres TO shop")
    made.run("SELECT pg_reload_conf()")
    yield made
    made.remove()


@pytest.mark.parametrize(
    ("trouble", "remedy", "words"),
    [
        ("PASSWORD 'new'", "PASSWORD 'old'", "Check user and password"),
        ("NOLOGIN", "LOGIN", "role's rights"),
        ("CONNECTION LIMIT 0", "CONNECTION LIMIT -1", "no connection"),
        ("SET default_transaction_read_only = on", "RESET ALL", "accepts no writes"),
    ],
)
async def test_postgres_is_used_again(database, trouble, remedy, words, tmp_path):
    url = database.url(durability="D1", schema=postgres.schema_of(tmp_path))
    async with recovering(url.replace("postgres@", "shop:old@")) as store:
        database.run(f"ALTER ROLE shop {trouble}")
        try:
            database.run(DISCONNECT)
            await assert_fails(store, words)
        finally:
            database.run(f"ALTER ROLE shop {remedy}")


async def test_postgres_is_used_again_when_its_standby_is_promoted(database, tmp_path):
    async with recovering(database.url(durability="D1", schema=postgres.schema_of(tmp_path))) as store:
        database.fail_over(database.standby(), promote=False)
        await assert_fails(store, "it is a standby")
        database.run("SELECT pg_promote()")


@pytest.fixture
def cache():
    made = valkey.Server(user="shop on >old ~* &* +@all")
    yield made
    made.remove()


@pytest.mark.parametrize(
    ("trouble", "remedy", "words"),
    [
        ([("ACL", "SETUSER", "shop", "resetpass", ">new"), KILL], "ACL SETUSER shop >old", "WRONGPASS"),
        ([("ACL", "SETUSER", "shop", "-fcall")], "ACL SETUSER shop +@all", "NOPERM"),
        ([("REPLICAOF", "127.0.0.1", "{port}")], "REPLICAOF NO ONE", "replica"),
        (
            [("CONFIG", "SET", "min-replicas-to-write", "1")],
            "CONFIG SET min-replicas-to-write 0",
            "NOREPLICAS",
        ),
    ],
)
async def test_valkey_is_used_again(cache, trouble, remedy, words):
    async with recovering(cache.url().replace("://", "://shop:old@")) as store:
        for command in trouble:
            assert not cache.ask(*(word.format(port=free_port()) for word in command)).startswith(b"-")
        await assert_fails(store, words)
        assert cache.ask(*remedy.split()) == b"+OK"


async def test_valkey_is_used_again_when_it_has_connections_left(cache):
    async with recovering(cache.url().replace("://", "://shop:old@")) as store:
        answers, admin = await asyncio.open_unix_connection(cache.socket)
        admin.write(b"CONFIG SET maxclients 1\r\nCLIENT KILL USER shop\r\n")
        assert await answers.readline() == b"+OK\r\n"
        await answers.readline()
        await assert_fails(store, "more connections")
        admin.write(b"CONFIG SET maxclients 100\r\n")
        assert await answers.readline() == b"+OK\r\n"
        admin.close()


async def test_valkey_is_used_again_when_it_has_loaded_its_data(cache):
    async with recovering(cache.url()) as store:
        cache.ask("MSET", *(word for number in range(1_500) for word in (f"key{number}", "x" * 20)))
        cache.ask("BGREWRITEAOF")
        block_until(lambda: b"aof_rewrites:1" in cache.ask_all("INFO"), "no rewrite began")
        block_until(lambda: b"aof_rewrite_in_progress:0" in cache.ask_all("INFO"), "it did not end")
        cache.stop(signal.SIGTERM)
        cache.settings |= {"key-load-delay": "2000", "loading-process-events-interval-bytes": "1024"}
        cache._process = cache._spawn()
        await asyncio.to_thread(block_until, lambda: is_loading(cache), "it does not load")
        await assert_fails(store, "LOADING")


def is_loading(server):
    try:
        return server.ask("DBSIZE").startswith(b"-LOADING")
    except OSError:
        return False


async def test_a_refused_login_is_not_tried_again_by_every_call(database, tmp_path, monkeypatch):
    url = database.url(durability="D1", schema=postgres.schema_of(tmp_path))
    store, logins, connect = store_for(url.replace("postgres@", "shop:old@")), [], asyncpg.connect
    await store.open()
    try:
        database.run("ALTER ROLE shop PASSWORD 'new'")
        store._connections._drop_idle()
        monkeypatch.setattr(asyncpg, "connect", lambda **options: logins.append(1) or connect(**options))
        for _ in range(50):
            with pytest.raises(errors.StoreUnusable, match="Check user and password"):
                await store.last_event()
        assert len(logins) < 10
    finally:
        database.run("ALTER ROLE shop PASSWORD 'old'")
        await store.close()
