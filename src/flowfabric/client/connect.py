"""Opening an app's engine, for a store or a server, and creating its background duties.

This module is imported only when an app starts. It imports all of the engine's rules, and code that only
declares handlers does not need them.
"""

import secrets
from collections.abc import Iterable
from typing import Final

from flowfabric.contracts.keyring import ListWaitpointHmacKidsArgs, SeedWaitpointHmacSecretArgs
from flowfabric.core.retention import RetentionPolicy
from flowfabric.engine.duties import DutyRunner
from flowfabric.engine.duties.loop import are_suspended
from flowfabric.engine.duties.table import duties
from flowfabric.engine.engine import Engine
from flowfabric.engine.layers import Layer
from flowfabric.engine.operations.retention_periods import PeriodSource, declare_periods
from flowfabric.errors import StoreUnusable
from flowfabric.settings import variable
from flowfabric.stores.base import Store
from flowfabric.stores.formats import is_only_reading
from flowfabric.stores.urls import is_server, store_for
from flowfabric.util.answer_tokens import note_key_ids
from flowfabric.util.extras import require_extra
lazy from flowfabric.engine.interface import AnyEngine
lazy from flowfabric.observability.metrics import Metrics
lazy from flowfabric.observability.tracing import Tracing
lazy from flowfabric.remote import HttpEngine
lazy from flowfabric.stores.passwords import PasswordFunction

FIRST_KID: Final = "k1"

_simulated_urls: Final[set[str]] = set()
"""In a pool process, the URLs of the apps that its worker runs in a simulation."""


def note_simulated(url: str) -> None:
    """Keep this pool process from opening the real store of an app that is in a simulation."""
    _simulated_urls.add(url)


async def open_engine(
    url: str,
    store: Store | None,
    *,
    token: str | None,
    namespace: str,
    layers: Iterable[Layer],
    metrics: Metrics | None,
    tracing: Tracing | None,
    actor: str = "",
    hash_seed: int | None = None,
    password: PasswordFunction | None = None,
) -> AnyEngine:
    """Create and start an app's engine. The arguments are the same as for ``FlowFabric``.

    A new store gets ``hash_seed``, if one is given.

    Raises:
        RuntimeError: this is a pool process, and the app is in a simulation.
    """
    if url in _simulated_urls:
        raise RuntimeError(
            "This app is in a simulation, which a pool process cannot reach. Return the data from the "
            "process and submit it in the handler, or test with a real worker."
        )
    telemetry_layers = [instrument.layer for instrument in (metrics, tracing) if instrument is not None]
    layers = (*layers, *telemetry_layers)
    is_remote = store is None and is_server(url)
    engine: AnyEngine
    if is_remote:
        engine = server_engine(url, token, namespace=namespace, layers=layers, tracing=tracing)
    else:
        store = store or store_for(url, password=password)
        engine = Engine(store, namespace=namespace, layers=layers, observer=metrics, actor=actor)
    durability = await engine.start()
    if tracing is not None:
        tracing.backend = durability.store
    if not is_remote:
        try:
            await seed_signing_key(engine, hash_seed)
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
    for_reading: bool = False,
) -> AnyEngine:
    """Return an unstarted engine that sends its commands to a server, which may be older if it only reads.

    Raises:
        StoreUnusable: the HTTP client library is not installed.
    """
    require_extra("http", StoreUnusable, "httpx")
    api_token = token or variable("FF_TOKEN")
    engine = HttpEngine(url, token=api_token, namespace=namespace, layers=layers, tracing=tracing)
    engine.for_reading = for_reading or is_only_reading()
    return engine


async def seed_signing_key(engine: AnyEngine, hash_seed: int | None = None) -> None:
    """Store the first signing key, unless a key already exists. If two processes race, the first wins."""
    kids = await engine.execute(ListWaitpointHmacKidsArgs())
    note_key_ids(kids.current_kid or "", *(key.kid for key in kids.verifying))
    if kids.current_kid is None:
        secret = variable("FF_WAITPOINT_HMAC_SECRET") or secrets.token_hex(32)
        await engine.execute(
            SeedWaitpointHmacSecretArgs(kid=FIRST_KID, secret_hex=secret, hash_seed=hash_seed)
        )


async def declare_retention(
    engine: AnyEngine, retention_ms: int | None, failed_retention_ms: int, own_periods: frozenset[str]
) -> None:
    """Lengthen the declared periods to an app's own, also if it runs no duties or stops at once.

    A server's client declares nothing, because its periods are ignored. The engine stops if this raises.
    """
    if isinstance(engine, Engine) and not are_suspended():
        policy = RetentionPolicy.of_settings(retention_ms, failed_retention_ms)
        try:
            await declare_periods(engine, PeriodSource(policy, own_periods))
        except BaseException:
            await engine.stop()
            raise


def duties_of(
    engine: AnyEngine,
    *,
    reclaim_grace_ms: int,
    retention_ms: int | None,
    failed_retention_ms: int,
    own_periods: frozenset[str],
) -> DutyRunner | None:
    """Create an engine's background duties without starting them.

    Return None if the engine is a client of a server, because the server runs the duties itself.
    """
    if not isinstance(engine, Engine):
        return None
    configured = duties(
        reclaim_grace_ms=reclaim_grace_ms,
        retention_ms=retention_ms,
        failed_retention_ms=failed_retention_ms,
        own_periods=own_periods,
    )
    return DutyRunner(engine, configured)
