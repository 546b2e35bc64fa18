"""``server``: serve a store over HTTP until told to stop. ``new-token``: make a token for it."""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import signal
import sys
import time
from typing import TYPE_CHECKING, Final

from msgspec.structs import asdict

from flowfabric.cli.exits import invalid_as_usage, needing_extra
from flowfabric.cli.output import print_json, print_result
from flowfabric.cli.session import run_until_stopped, stop_on_signals
from flowfabric.cli.settings import settings_file, settings_flags, warn_of_unread_variables
from flowfabric.cli.telemetry import exposing, make_metrics, make_tracing
from flowfabric.cli.verbs.maintenance import configured_retention_ms
from flowfabric.cli.verbs.worker import shown_store
from flowfabric.client.connect import seed_signing_key
from flowfabric.engine.duties import Scanners
from flowfabric.engine.duties.table import Duty, duties, with_intervals
from flowfabric.engine.engine import Engine
from flowfabric.errors import StoreReplaced
from flowfabric.observability.logs import configure_logging
from flowfabric.settings import DEFAULT_URL, fill_environment, read_file, require_chosen_store, variable
from flowfabric.stores.base import Durability
from flowfabric.stores.urls import store_for

if TYPE_CHECKING:
    from argparse import Namespace

    from flowfabric.observability.metrics import Metrics
    from flowfabric.server.runner import Server
    from flowfabric.server.settings import Settings

log = logging.getLogger("flowfabric.cli")

YOUNG_OBJECTS_MAX: Final = 10_000
"""When garbage is collected. Python's own bound is passed by every batch of requests, which leave none."""


def serve(arguments: Namespace) -> int:
    """Carry out ``server``."""
    settings = settings_of(arguments)
    configure_logging(settings.log_format, settings.log_level)
    kept_ms, failed_ms = configured_retention_ms()
    chosen = duties(retention_ms=kept_ms, failed_retention_ms=failed_ms)
    return run_until_stopped(_serve(arguments, settings, chosen))


def make_token(arguments: Namespace) -> int:
    """Carry out ``new-token``: the token is shown this once, its digest goes into the tokens file."""
    from flowfabric.server.auth import Role, entry_for, new_token

    token = new_token()
    namespace = None if arguments.everywhere else arguments.namespace
    entry = entry_for(token, arguments.name, [Role(word) for word in arguments.roles], namespace)
    # JSON is TOML too, as long as it does not escape a character as a pair of surrogates.
    fields = {name: json.dumps(value, ensure_ascii=False) for name, value in asdict(entry).items() if value}
    toml = "\n".join(["[[token]]", *(f"{name} = {text}" for name, text in fields.items())])
    return print_result(arguments, {"token": token, "entry": entry}, token, note=toml)


def settings_of(arguments: Namespace) -> Settings:
    """The settings of a server. What its file says, an app finds in the environment."""
    with needing_extra("server"):
        from flowfabric.server.settings import read_settings
    file = settings_file(arguments)
    with invalid_as_usage():
        settings = read_settings(settings_flags(arguments), os.environ, file)
        fill_environment(read_file(file), os.environ)
        require_chosen_store(os.environ, arguments.url_given or variable("FF_URL"))
    return settings


async def _serve(arguments: Namespace, settings: Settings, chosen: tuple[Duty, ...]) -> None:
    from flowfabric.server.runner import make_server

    warn_of_unread_variables()
    url = arguments.url_given or variable("FF_URL") or DEFAULT_URL
    metrics = make_metrics() if settings.options.metrics or settings.metrics_listen else None
    tracing = make_tracing() if settings.traces else None
    layers = [one.layer for one in (metrics, tracing) if one is not None]
    async with Engine(store_for(url), layers=layers, observer=metrics) as engine:
        await seed_signing_key(engine)
        if tracing is not None and engine.durability is not None:
            tracing.backend = engine.durability.store
        done = with_intervals(chosen, settings.intervals)
        scanners = Scanners(engine, done)
        with exposing(metrics, engine, done, settings.metrics_listen) as exposed:
            scanners.start()
            try:
                server = make_server(engine, settings, scanners, exposed, tracing)
                stopped = stop_on_signals(server.stop)
                _reload_on_hangup(server, settings)
                _announce(engine.durability, settings, url, as_json=arguments.json)
                replaced = asyncio.create_task(engine.replaced.wait())
                replaced.add_done_callback(lambda _: server.stop())
                gc.freeze()  # what was imported stays, so the garbage collector need not walk over it
                gc.set_threshold(YOUNG_OBJECTS_MAX)
                await server.serve()
                replaced.cancel()
                if engine.replaced.is_set():
                    raise StoreReplaced
            finally:
                await _stop(scanners, settings.shutdown_timeout_ms, metrics)
    log.info("the server stopped%s", f" by {stopped[0].name}" if stopped else "")


def _reload_on_hangup(server: Server, settings: Settings) -> None:
    """Let SIGHUP reload the tokens. Without a file to reload, a server in a terminal still ends with it."""

    def reload() -> None:
        if server.tokens_file is None:
            log.info("SIGHUP received, and there is no tokens file to reload")
        else:
            server.tokens_file.reload_soon()

    if settings.tokens_file is not None or not sys.stderr.isatty():
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload)


async def _stop(scanners: Scanners, patience_ms: int, metrics: Metrics | None) -> None:
    """Stop the duties after the commands in flight, or without them if those take too long.

    What was cut off is done again by the duties of another process, or of the next one.
    """
    try:
        async with asyncio.timeout(patience_ms / 1_000):
            await scanners.stop()
    except TimeoutError:
        log.exception("background duties were cut off, because they did not end in time")
        if metrics is not None:
            metrics.ended_late()


def _announce(durability: Durability | None, settings: Settings, url: str, *, as_json: bool) -> None:
    """Say once what is served, where, and for whom."""
    who = f"{len(settings.options.tokens)} token(s)" if settings.options.tokens else "everybody"
    log.info("serving %s, on %s:%d for %s", shown_store(durability, url), settings.host, settings.port, who)
    now_ms = time.time_ns() // 1_000_000
    for token in settings.options.tokens:
        if token.expires_at is not None and token.expires_at <= now_ms:
            log.warning("the token %r has expired, so it lets nobody in; see expires_at", token.name)
    if settings.options.insecure:
        log.warning("everybody who reaches this address may do everything; set tokens")
    if as_json:
        print_json({"started": {"host": settings.host, "port": settings.port, "durability": durability}})
