"""The ``server`` and ``new-token`` subcommands: serving a store over HTTP, and creating API tokens."""

import asyncio
import atexit
import gc
import json
import logging
import sys
import time
from argparse import Namespace
from typing import Final

from msgspec.structs import asdict

from flowfabric.app import own_periods_of
from flowfabric.cli.exits import OK, UsageError, invalid_as_usage
from flowfabric.cli.output import print_json, print_note, print_result
from flowfabric.cli.session import password_of, run_until_stopped, stop_on_signals
from flowfabric.cli.settings import warn_of_unread_variables
from flowfabric.cli.telemetry import exposing, make_metrics, make_tracing
from flowfabric.cli.verbs.retention import configured_retention_ms
from flowfabric.cli.verbs.worker import shown_store
from flowfabric.client.connect import seed_signing_key
from flowfabric.engine.duties import DutyRunner
from flowfabric.engine.duties.table import Duty, duties, with_intervals
from flowfabric.engine.engine import Engine
from flowfabric.engine.outages import OUTDATED
from flowfabric.errors import StoreReplaced
from flowfabric.observability.logs import configure_logging
from flowfabric.stores.base import Durability
from flowfabric.stores.urls import store_for
from flowfabric.util import platform
from flowfabric.util.extras import require_extra
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.observability.metrics import Metrics
lazy from flowfabric.server.auth import GroupEntry, Role, entry_for, new_token, require_token_name
lazy from flowfabric.server.runner import Server, make_server
lazy from flowfabric.server.settings import Settings, read_settings

log = logging.getLogger("flowfabric.cli")

YOUNG_OBJECTS_MAX: Final = 10_000
"""The server's garbage collection threshold for the youngest generation.

Python's default is so low that every batch of requests would trigger a collection that finds no garbage.
"""


def serve(arguments: Namespace) -> int:
    """Run ``flowfabric server``."""
    settings = settings_of(arguments)
    configure_logging(settings.log_format, settings.log_level)
    kept_ms, failed_ms = configured_retention_ms()
    server_duties = duties(retention_ms=kept_ms, failed_retention_ms=failed_ms, own_periods=own_periods_of())
    return run_until_stopped(_serve(arguments, settings, server_duties))


def make_token(arguments: Namespace) -> int:
    """Run ``flowfabric new-token``, which prints a new token and its entry for the tokens file.

    The token is shown only this once, because the entry contains only its digest.
    """
    token = new_token()
    namespace = None if arguments.everywhere else arguments.namespace
    with invalid_as_usage():
        require_token_name(arguments.name)
    entry = entry_for(token, arguments.name, [Role(role) for role in arguments.roles], namespace)
    # These JSON values are also valid TOML, provided that no character is escaped as a surrogate pair.
    fields = {name: json.dumps(value, ensure_ascii=False) for name, value in asdict(entry).items() if value}
    print_result(arguments, {"token": token, "entry": entry}, token)
    if not arguments.json:
        print_note("[[token]]", *(f"{name} = {text}" for name, text in fields.items()))
    return OK


def settings_of(arguments: Namespace) -> Settings:
    """Return a server's settings."""
    require_extra("server", UsageError, "starlette", "jinja2", "uvicorn", "httptools")
    sources = arguments.settings
    with invalid_as_usage():
        return read_settings(sources.flags, sources.environment, sources.file)


async def _serve(arguments: Namespace, settings: Settings, server_duties: tuple[Duty, ...]) -> None:
    warn_of_unread_variables()
    url = arguments.url
    metrics = make_metrics() if settings.options.metrics or settings.metrics_listen else None
    tracing = make_tracing() if settings.traces else None
    layers = [instrument.layer for instrument in (metrics, tracing) if instrument is not None]
    async with Engine(
        store_for(url, password=password_of(arguments)), layers=layers, observer=metrics
    ) as engine:
        await seed_signing_key(engine)
        if tracing is not None and engine.durability is not None:
            tracing.backend = engine.durability.store
        timed_duties = with_intervals(server_duties, settings.intervals)
        duty_loop = DutyRunner(engine, timed_duties)
        with exposing(metrics, engine, timed_duties, settings.metrics_listen) as exposed:
            duty_loop.start()
            try:
                server = make_server(engine, settings, duty_loop, exposed, tracing)
                stopped = stop_on_signals(server.stop)
                _reload_on_hangup(server, settings)
                _announce(engine.durability, settings, url, as_json=arguments.json)
                replaced = asyncio.create_task(engine.replaced.wait())
                replaced.add_done_callback(lambda _: server.stop())
                gc.freeze()  # imported modules are permanent, so the garbage collector can skip them
                atexit.register(gc.unfreeze)  # or the files that they hold open would never be flushed
                gc.set_threshold(YOUNG_OBJECTS_MAX)
                await server.serve()
                replaced.cancel()
                if engine.replaced.is_set():
                    raise StoreReplaced(OUTDATED) if engine.is_outdated else StoreReplaced
            finally:
                await _stop(duty_loop, settings.shutdown_timeout_ms, metrics)
    log.info("the server stopped%s", f" by {stopped[0].name}" if stopped else "")


def _reload_on_hangup(server: Server, settings: Settings) -> None:
    """Install a SIGHUP handler that reloads the tokens file.

    If there is no tokens file and the server runs in a terminal, no handler is installed, so SIGHUP still
    ends the server.
    """

    def reload() -> None:
        if server.tokens_file is None:
            log.info("SIGHUP received, but there is no tokens file to reload")
        else:
            server.tokens_file.reload_soon()

    if settings.tokens_file is not None or not sys.stderr.isatty():
        platform.on_hangup(asyncio.get_running_loop(), reload)


async def _stop(duty_loop: DutyRunner, timeout_ms: int, metrics: Metrics | None) -> None:
    """Stop the background duties, waiting at most ``timeout_ms`` for their running commands to finish.

    Interrupted work is repeated by another server, or by this server after a restart.
    """
    try:
        async with asyncio.timeout(timeout_ms / 1_000):
            await duty_loop.stop()
    except TimeoutError:
        log.exception(
            "background duties were cut off because they did not finish before the shutdown timeout"
        )
        if metrics is not None:
            metrics.ended_late()


def _announce(durability: Durability | None, settings: Settings, url: str, *, as_json: bool) -> None:
    """Log the store, the address and the access control at startup, with warnings about unsafe settings."""
    users, proxy = settings.options.users, settings.options.proxy
    audience = f"{len(settings.options.tokens)} token(s)" if settings.options.tokens or users else "everybody"
    if proxy is not None:
        audience += f" and {len(users)} user(s) or group(s) behind a proxy"
    log.info(
        "serving %s, on %s:%d for %s", shown_store(durability, url), settings.host, settings.port, audience
    )
    now_ms = time.time_ns() // 1_000_000
    for token in settings.options.tokens:
        if token.expires_at is not None and token.expires_at <= now_ms:
            warn(
                log,
                Code.TOKEN_EXPIRED,
                f"the token {token.name!r} has expired and will be rejected",
                "Check its expires_at in the tokens file",
            )
    if users and proxy is None:
        problem = "the users and groups of the tokens file are ignored"
        warn(log, Code.SETTING_IGNORED, problem, "Set FF_USER_HEADER and FF_PROXY_SECRET")
    elif proxy is not None and not proxy.has_groups and any(isinstance(one, GroupEntry) for one in users):
        warn(log, Code.SETTING_IGNORED, "the groups of the tokens file are ignored", "Set FF_GROUPS_HEADER")
    if settings.options.insecure:
        warn(
            log, Code.SERVER_OPEN, "anyone who can reach this address has full access", "Configure API tokens"
        )
    if as_json:
        print_json({"started": {"host": settings.host, "port": settings.port, "durability": durability}})
