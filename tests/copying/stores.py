"""Stores to copy, and ways to look at them and to interrupt their copy."""

import asyncio
from contextlib import asynccontextmanager

from flowfabric import FlowFabric, errors
from flowfabric.copying.procedure import Side, copy_store
from flowfabric.stores.urls import store_for
from tests.kit.dump import dump
from tests.support import postgres, valkey


class Killed(BaseException):
    """The end of the copy's process. No handler of the copy catches it."""


def url_of(kind, folder, name):
    """Return the URL of a store that does not exist yet."""
    place = folder / name
    if kind == "sqlite":
        return f"sqlite:///{place}.db"
    if kind == "postgres":
        return postgres.server().url(schema=postgres.schema_of(place), durability="D1")
    if kind == "cluster":
        return valkey.cluster().url(prefix=valkey.prefix_of(place), shards=5)
    return valkey.server().url(prefix=valkey.prefix_of(place), shards=2 if kind == "valkey shards" else 1)


def side(url):
    return Side(url, "store")


async def copy(source, target, progress=lambda activity, count: None):
    return await copy_store(side(source), side(target), progress)


@asynccontextmanager
async def opened(url):
    store = store_for(url)
    await store.open()
    try:
        yield store
    finally:
        await store.close()


async def content_of(url):
    async with opened(url) as store:
        return await dump(store)


async def is_open(url):
    """Return whether a process can start on a store, as opposed to finding a fence."""
    try:
        async with opened(url):
            return True
    except errors.StoreUnusable as error:
        if "`flowfabric copy`" not in str(error):
            raise
        return False


async def submit(url, count=1, value="small"):
    """Submit runs that no worker takes, and return the store's content."""
    ff = FlowFabric(url)
    await ff.start(scanners=False)
    try:
        await asyncio.gather(*(ff.submit("greet", value) for _ in range(count)))
    finally:
        await ff.stop()
    return await content_of(url)


def intercept(monkeypatch, owner, name, action, *, when=lambda *arguments, **options: True):
    """Await ``action()`` once, before the first call of a coroutine function for which ``when`` holds."""
    original, calls = getattr(owner, name), []

    async def intercepted(*arguments, **options):
        if not calls and when(*arguments, **options):
            calls.append(name)
            await action()
        return await original(*arguments, **options)

    monkeypatch.setattr(owner, name, intercepted)


async def kill():
    raise Killed
