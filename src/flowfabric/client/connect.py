"""What an app opens when it starts: the engine of its store or server, and the background duties.

It is imported then, since it brings all rules along, and whoever only declares handlers needs none.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Final

from flowfabric.contracts.keyring import ListWaitpointHmacKidsArgs, SeedWaitpointHmacSecretArgs
from flowfabric.engine.duties import Scanners
from flowfabric.engine.duties.table import duties
from flowfabric.engine.engine import Engine
from flowfabric.errors import StoreUnusable
from flowfabric.settings import variable
from flowfabric.stores.urls import is_server, store_for

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.engine.interface import AnyEngine
    from flowfabric.engine.layers import Layer
    from flowfabric.observability.metrics import Metrics
    from flowfabric.observability.tracing import Tracing
    from flowfabric.stores.base import Store

FIRST_KID: Final = "k1"


async def open_engine(
    url: str,
    store: Store | None,
    *,
    token: str | None,
    namespace: str,
    layers: Iterable[Layer],
    metrics: Metrics | None,
    tracing: Tracing | None,
) -> AnyEngine:
    """Start the engine of an app. The arguments are those of ``FlowFabric``."""
    watching = [one.layer for one in (metrics, tracing) if one is not None]
    layers = (*layers, *watching)
    behind_server = store is None and is_server(url)
    engine: AnyEngine
    if behind_server:
        engine = server_engine(url, token, namespace=namespace, layers=layers, tracing=tracing)
    else:
        engine = Engine(store or store_for(url), namespace=namespace, layers=layers, observer=metrics)
    durability = await engine.start()
    if tracing is not None:
        tracing.backend = durability.store
    if not behind_server:
        try:
            await seed_signing_key(engine)
        except BaseException:
            await engine.stop()
            raise
    return engine


def server_engine(
    url: str,
    token: str | None,
    *,
    namespace: str | None,
    layers: Iterable[Layer] = (),
    tracing: Tracing | None = None,
) -> AnyEngine:
    """The engine behind a server; not started yet.

    Raises:
        StoreUnusable: the library for it is not installed.
    """
    try:
        from flowfabric.remote import HttpEngine  # noqa: PLC0415 - its library may be absent
    except ModuleNotFoundError as missing:
        raise StoreUnusable(
            f"{missing.name} is not installed. Install flowfabric[http] to use a server."
        ) from missing
    known_by = token or variable("FF_TOKEN")
    return HttpEngine(url, token=known_by, namespace=namespace, layers=layers, tracing=tracing)


async def seed_signing_key(engine: AnyEngine) -> None:
    """Install the first signing key, unless there is one. Of two processes the first one wins."""
    kids = await engine.execute(ListWaitpointHmacKidsArgs())
    if kids.current_kid is None:
        secret = variable("FF_WAITPOINT_HMAC_SECRET") or secrets.token_hex(32)
        await engine.execute(SeedWaitpointHmacSecretArgs(kid=FIRST_KID, secret_hex=secret))


def scanners_of(
    engine: AnyEngine, *, reclaim_grace_ms: int, retention_ms: int | None, failed_retention_ms: int
) -> Scanners | None:
    """The background duties of an engine, not started yet. A server sees to its own."""
    if not isinstance(engine, Engine):
        return None
    found = duties(
        reclaim_grace_ms=reclaim_grace_ms, retention_ms=retention_ms, failed_retention_ms=failed_retention_ms
    )
    return Scanners(engine, found)
