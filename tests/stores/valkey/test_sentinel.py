"""Finding the primary through Sentinels. Failovers under load are in ``tests/system/hosted``."""

import asyncio
import signal

import pytest

from flowfabric import errors
from flowfabric.stores.urls import store_for
from tests.stores.builders import counter, creation, record_of
from tests.stores.formats import pending_migrations
from tests.support.ports import free_port
from tests.support.valkey import Sentinel, Server

pytestmark = pytest.mark.server


def start_sentinel(primary, epoch=0):
    return Sentinel(
        f"sentinel monitor main 127.0.0.1 {primary.settings['port']} 2",
        "sentinel auth-pass main data-word",
        f"sentinel config-epoch main {epoch}",
        password="sentinel-word",
    )


@pytest.fixture(scope="module")
def primary():
    made = Server(port=str(free_port()), requirepass="data-word")
    yield made
    made.remove()


@pytest.fixture(scope="module")
def sentinel(primary):
    made = start_sentinel(primary)
    yield made
    made.remove()


def url_of(first, *others, query="primary=main&sentinel_password=sentinel-word"):
    seeds = ",".join(f"127.0.0.1:{port}" for port in others)
    return f"valkey+sentinel://:data-word@127.0.0.1:{first}/1?{query}&durability=D1&seeds={seeds}"


async def test_the_primary_is_found_although_the_first_sentinel_is_down(sentinel, primary):
    store = store_for(url_of(free_port(), sentinel.port))
    for _ in range(2):
        await store.open()
        assert not await store.wait_for_change(1)
        await store.close()
    await store.open()
    await store.commit(creation(counter()))
    assert await record_of(store, counter().key) == counter()
    await store.close()
    assert b"db1:keys=" in primary.ask_all("INFO", "keyspace")
    assert await asyncio.to_thread(pending_migrations, url_of(sentinel.port)) == ()


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("valkey://:sentinel-word@127.0.0.1:{sentinel}", r"is a Sentinel.*valkey\+sentinel://"),
        ("valkey://:sentinel-word@127.0.0.1:{sentinel}/3", "is a Sentinel"),
        ("valkey+cluster://:sentinel-word@127.0.0.1:{sentinel}", "is a Sentinel"),
        ("valkey+sentinel://127.0.0.1:{primary}?primary=main&sentinel_password=data-word", "not a Sentinel"),
        ("valkey+sentinel://:sentinel-word@127.0.0.1:{sentinel}?primary=main", "sentinel_password"),
        (
            "valkey+sentinel://127.0.0.1:{sentinel}?primary=main&sentinel_password=bad-word",
            "sentinel_password",
        ),
        (
            "valkey+sentinel://127.0.0.1:{sentinel}?primary=other&sentinel_password=sentinel-word",
            "named 'other'",
        ),
        ("valkey+sentinel://127.0.0.1:{sentinel}?primary=main&sentinel_password=sentinel-word", "NOAUTH"),
    ],
)
async def test_a_wrong_url_gets_an_error_that_names_the_cause(url, words, sentinel, primary):
    store = store_for(url.format(sentinel=sentinel.port, primary=primary.settings["port"]))
    with pytest.raises(errors.StoreUnusable, match=words) as raised:
        await store.open()
    assert "-word" not in f"{raised.value}{store.settings!r}"


async def test_without_any_sentinel_the_store_is_unreachable():
    with pytest.raises(errors.StoreUnreachable, match=r"valkey\+sentinel://127.0.0.1"):
        await store_for(url_of(free_port(), free_port())).open()


@pytest.mark.slow
@pytest.mark.realtime
async def test_a_sentinel_that_missed_a_failover_is_not_believed(sentinel):
    promoted = Server(port=str(free_port()), requirepass="data-word")
    informed = start_sentinel(promoted, epoch=1)
    store = store_for(url_of(sentinel.port, informed.port))
    try:
        await store.open()
        await store.commit(creation(counter(2)))
        assert b"db1:keys=" in promoted.ask_all("INFO", "keyspace")
        informed.stop(signal.SIGKILL)
        await asyncio.sleep(0.6)
        assert await record_of(store, counter(2).key) == counter(2)
    finally:
        await store.close()
        informed.remove()
        promoted.remove()
