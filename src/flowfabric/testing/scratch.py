"""Temporary stores for tests, created alongside any existing data at a URL."""

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

from flowfabric.errors import StoreError, StoreUnusable
from flowfabric.stores.urls import POSTGRES_SCHEMES, is_in_memory, is_server, store_for
from flowfabric.util.addresses import scheme_of, scheme_only
lazy from flowfabric.stores.postgres.connections import Connections, quoted
lazy from flowfabric.stores.valkey.cluster import Servers


@asynccontextmanager
async def scratch_url(url: str) -> AsyncIterator[str]:
    """Yield the URL of a temporary store, and remove that store after the block.

    The temporary store is a new file, schema or key prefix next to the data at ``url``.

    Raises:
        InvalidInput: the URL is not a store URL.
        StoreUnusable: a temporary store cannot be created at the URL.
    """
    if is_server(url):
        raise StoreUnusable(
            f"{scheme_only(url)} is a server, and a test cannot control a server's clock. "
            "Use the URL of a store instead."
        )
    store: Any = store_for(url)
    address, _, query = url.partition("?")
    scheme = scheme_of(url)
    if is_in_memory(url):
        yield url
    elif scheme == "sqlite":
        try:
            folder = TemporaryDirectory(prefix="ff_sim_", dir=Path(store.path).parent)
        except OSError as error:
            raise StoreUnusable(f"Cannot create a file next to {store.path}: {error.strerror}.") from error
        with folder as path:
            yield f"sqlite:///{path}/work.db?{query}".removesuffix("?")
    else:
        option, remove = ("schema", _drop_schema) if scheme in POSTGRES_SCHEMES else ("prefix", _delete_keys)
        options = {**dict(parse_qsl(query)), option: f"ff_sim_{secrets.token_hex(8)}"}
        own_url = f"{address}?{urlencode(options, quote_via=quote)}"
        store = store_for(own_url)
        try:
            yield own_url
        except BaseException:
            # Ignore a failed cleanup, so that it does not hide the error raised in the block.
            with suppress(StoreError):
                await remove(store.settings)
            raise
        await remove(store.settings)


async def _drop_schema(settings: Any) -> None:
    async with Connections(settings) as connections:
        await connections.fetch(f"DROP SCHEMA IF EXISTS {quoted(settings.schema)} CASCADE")


async def _delete_keys(settings: Any) -> None:
    servers = Servers(settings)
    try:
        for server in await servers.primaries():
            cursor = None
            while cursor != b"0":
                scan = ("SCAN", cursor or b"0", "MATCH", f"{{{settings.prefix}:*", "COUNT", 10_000)
                [page] = await server.send([scan])
                if isinstance(page, Exception):
                    raise StoreUnusable(f"Cannot delete the temporary keys of {settings.label}: {page}")
                cursor, keys = page
                if keys:
                    await server.send([("DEL", key) for key in keys])
    finally:
        servers.close()
