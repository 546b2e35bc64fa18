"""Changed passwords and connections that died while idle, on every kind of server."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from flowfabric import FlowFabric, errors, sync
from flowfabric.stores.postgres import connections
from flowfabric.stores.urls import store_for
from flowfabric.stores.valkey import server as valkey
from flowfabric.util.user_warnings import WarningLog
from tests.stores.builders import counter, creation, increment, record_of
from tests.support.polling import until
from tests.worker.probes import probed

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]


def forget(servers, **how):
    for relay in servers.relays:
        relay.forget(**how)


def total(servers, counter_name):
    return sum(getattr(relay, counter_name) for relay in servers.relays)


@asynccontextmanager
async def opened(url):
    store = store_for(url)
    await store.open()
    try:
        await store.commit(creation(counter()))
        yield store
    finally:
        await store.close()


async def test_calls_share_the_last_connection_after_a_change_of_password(servers, tmp_path, caplog):
    async with FlowFabric(servers.url(tmp_path)) as ff:
        ff.handler(name="double")(lambda number: 2 * number)
        servers.set_password("new")
        servers.disconnect(spare=1)
        before = total(servers, "opened")
        async with ff.worker():
            runs = await asyncio.gather(*(ff.submit("double", number) for number in range(30)))
            await asyncio.gather(*(run.steps() for run in runs))
            assert [await run.result(30) for run in runs] == [*range(0, 60, 2)]
        assert 0 < total(servers, "opened") - before < 30
    assert caplog.text.count("[login_refused]") == 1


async def test_another_process_is_heard_although_no_listener_can_log_in(servers, tmp_path):
    async with opened(servers.url(tmp_path)) as store:
        servers.set_password("new")
        servers.disconnect(spare=1)
        await until(lambda: is_quiet(store))
        other = store_for(servers.url(tmp_path).replace(":old@", ":new@"))
        await other.open()
        await increment(other, counter().key)
        await other.close()
        assert await store.wait_for_change(1_000)


async def is_quiet(store):
    return not await store.wait_for_change(50)


async def test_callers_in_a_loop_take_turns_on_the_last_connection(servers, tmp_path):
    async with opened(servers.url(tmp_path)) as store:
        servers.set_password("new")
        servers.disconnect(spare=1)
        calls = [0] * 4

        async def call(number):
            while min(calls) < 20:
                await store.now()
                calls[number] += 1

        await asyncio.gather(*map(call, range(4)))


async def test_a_reset_costs_no_working_connection_that_could_not_be_replaced(servers, tmp_path):
    async with opened(servers.url(tmp_path)) as store:
        await asyncio.gather(store.now(), store.now())
        servers.set_password("new")
        forget(servers, at=b"victim", only_one=True)
        before = total(servers, "resets")
        assert (await store.load(["stream/victim"])).rows == [("stream/victim", 0, None)]
        assert total(servers, "resets") == before + 1


@asynccontextmanager
async def pool_with_a_pending_login(url, monkeypatch):
    """Provide a pool with two idle connections, and a function that lets the login of a third one return."""
    connect, logged_in, may_return = connections.connect, asyncio.Event(), asyncio.Event()

    async def slow_connect(*args):
        connection = await connect(*args)
        logged_in.set()
        await may_return.wait()
        return connection

    async def finish_login():
        may_return.set()
        await growing

    async with connections.Connections(store_for(url).settings) as pool:
        async with pool.use(), pool.use():
            monkeypatch.setattr(connections, "connect", slow_connect)
            growing = asyncio.create_task(pool.fetch("SELECT 1"))
            await logged_in.wait()
        yield pool, finish_login


@pytest.mark.parametrize("started", ["postgres"], indirect=True)
async def test_a_login_from_before_a_reset_costs_no_working_connection(servers, tmp_path, monkeypatch):
    async with pool_with_a_pending_login(servers.url(tmp_path), monkeypatch) as (pool, finish_login):
        servers.set_password("new")
        forget(servers, at=b"victim", only_one=True)
        with pytest.raises(errors.StoreUnreachable):
            await pool.fetch_once("SELECT 'victim'")
        await finish_login()
        async with pool.use() as first, pool.use() as second:
            assert [await first.fetchval("SELECT 1"), await second.fetchval("SELECT 2")] == [1, 2]


@pytest.mark.parametrize("started", ["postgres"], indirect=True)
async def test_a_resent_statement_avoids_a_connection_that_logged_in_before_the_reset(
    servers, tmp_path, monkeypatch
):
    async with pool_with_a_pending_login(servers.url(tmp_path), monkeypatch) as (pool, finish_login):
        forget(servers, at=b"victim")
        with pytest.raises(errors.StoreUnreachable):
            await pool.fetch_once("SELECT 'victim'")
        await finish_login()
        assert [*map(tuple, await pool.fetch_once("SELECT 'victim'"))] == [("victim",)]


@pytest.mark.parametrize("started", ["postgres"], indirect=True)
async def test_a_resent_statement_avoids_a_connection_that_was_in_use_during_the_reset(servers, tmp_path):
    async with connections.Connections(store_for(servers.url(tmp_path)).settings) as pool:
        async with pool.use():
            await pool.fetch("SELECT 1")
            forget(servers)
            with pytest.raises(errors.StoreUnreachable):
                await pool.fetch_once("SELECT 1")
        assert [*map(tuple, await pool.fetch_once("SELECT 1"))] == [(1,)]


@pytest.mark.parametrize("started", ["valkey"], indirect=True)
async def test_a_login_that_ends_during_a_reset_keeps_its_own_connection(servers, tmp_path, monkeypatch):
    connect, made = valkey.connect, []

    async def connect_and_reset_the_first(*args):
        made.append(await connect(*args))
        if len(made) == 2:
            asyncio.get_running_loop().call_soon(made[0].connection_lost, None)
        return made[-1]

    monkeypatch.setattr(valkey, "connect", connect_and_reset_the_first)
    server = valkey.Server(store_for(servers.url(tmp_path)).settings)
    try:
        await server.send([("PING",)], valkey.Use.WRITING)
        writing = asyncio.create_task(server.send([("BLPOP", "none", 0)], valkey.Use.WRITING, resend=False))
        assert await server.send([("PING",)]) == [b"PONG"]
        with pytest.raises(errors.StoreUnreachable):
            await writing
    finally:
        for connection in made:
            connection.close()


async def test_a_worker_is_unhealthy_only_once_no_connection_is_left(servers, tmp_path):
    async with probed(FlowFabric(servers.url(tmp_path)), lease_s=2) as (probes, _):
        servers.set_password("new")
        servers.disconnect(spare=1)
        await probes.stay_healthy()
        servers.disconnect()
        await probes.become(503, 503)
        assert "refuses the worker's logins" in probes.client.get("/healthz").text
        servers.set_password("old")
        await probes.become(200, 200)


@pytest.mark.parametrize("trouble", ["disconnected", "reset", "same password"])
async def test_a_worker_that_can_log_in_is_healthy_and_gets_no_warning(servers, tmp_path, trouble, caplog):
    async with probed(ff := FlowFabric(servers.url(tmp_path)), lease_s=2) as (probes, _):
        if trouble == "same password":
            servers.set_password("old")
        forget(servers) if trouble == "reset" else servers.disconnect(spare=int(trouble == "same password"))
        await asyncio.gather(*(ff.submit("job") for _ in range(10)))
        await probes.become(200, 200)
    assert "[login_refused]" not in caplog.text


@pytest.mark.parametrize("started", ["postgres"], indirect=True)
@pytest.mark.parametrize(
    ("trouble", "remedy"),
    [
        ("ALTER ROLE shop NOLOGIN", "ALTER ROLE shop LOGIN"),
        ("ALTER ROLE shop VALID UNTIL '2000-01-01'", "ALTER ROLE shop VALID UNTIL 'infinity'"),
        ("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC", "GRANT CONNECT ON DATABASE postgres TO PUBLIC"),
    ],
)
async def test_no_kind_of_refusal_fails_a_call(servers, tmp_path, trouble, remedy, caplog):
    async with opened(servers.url(tmp_path)) as store:
        servers.server.run(trouble)
        try:
            with WarningLog().applied():
                await asyncio.gather(*(store._connections.fetch("SELECT pg_sleep(0.03)") for _ in range(10)))
        finally:
            servers.server.run(remedy)
    assert caplog.text.count("[login_refused]") == 1


@pytest.mark.parametrize("started", ["postgres"], indirect=True)
async def test_a_full_server_leaves_a_worker_healthy_and_causes_no_warning(servers, tmp_path, caplog):
    async with probed(FlowFabric(servers.url(tmp_path)), lease_s=2) as (probes, _):
        servers.set_full(True)
        try:
            servers.disconnect(spare=1)
            await probes.stay_healthy()
            servers.disconnect()
            assert await probes.stay_healthy() == (200, 503)
        finally:
            servers.set_full(False)
    assert "[login_refused]" not in caplog.text


@pytest.mark.parametrize("arrives", [False, True])
@pytest.mark.parametrize("request_kind", ["any", "commit"])
def test_calls_survive_connections_that_died_while_idle(servers, tmp_path, request_kind, arrives):
    at = b"" if request_kind == "any" else servers.COMMIT
    with sync.FlowFabric(servers.url(tmp_path)) as ff:
        ff.submit_many("warm up", range(100))
        before = total(servers, "resets")
        forget(servers, at=at, arrives=arrives)
        run = ff.submit("job", 1)
        for call in (lambda: run.signal("go"), run.cancel):
            forget(servers, at=at, arrives=arrives)
            call()
        forget(servers, at=at, arrives=arrives)
        assert (run.state(), ff.runs().count()) == ("cancelled", 101)
        assert total(servers, "resets") > before


@pytest.mark.parametrize("started", ["postgres"], indirect=True)
async def test_a_statement_that_times_out_is_not_resent(servers, tmp_path):
    async with opened(servers.url(tmp_path) + "&timeout_ms=1000") as store:
        await store._connections.fetch(f"CREATE SEQUENCE {store.settings.schema}.tries")
        counting = f"SELECT nextval('{store.settings.schema}.tries')"
        with pytest.raises(errors.StoreTimeout):
            await store._connections.fetch(f"{counting}, pg_sleep(30)")
        assert [*map(tuple, await store._connections.fetch(counting))] == [(2,)]


@pytest.mark.parametrize("arrives", [False, True])
async def test_a_store_leaves_resending_a_commit_to_the_engine(servers, tmp_path, arrives):
    async with opened(servers.url(tmp_path)) as store:
        forget(servers, at=servers.COMMIT, arrives=arrives)
        with pytest.raises(errors.StoreUnreachable):
            await increment(store, counter().key)
        assert (await record_of(store, counter().key)).frame_count == counter().frame_count + arrives
