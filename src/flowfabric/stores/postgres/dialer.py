"""Making one connection: the addresses in turn, TLS, and the checks for a standby and a pooler."""

from __future__ import annotations

import socket
import ssl
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

import asyncpg

from flowfabric import errors
from flowfabric.stores.postgres.errors import FAULTS, decisive_fault, login_error
from flowfabric.stores.postgres.parameters import SYSTEM, TLS_FILES

if TYPE_CHECKING:
    from flowfabric.stores.postgres.parameters import Link
    from flowfabric.stores.postgres.settings import Settings

STATEMENTS_MAX: Final = 100
"""How many statements a connection keeps prepared."""

_PLANNER: Final = {
    # Statements stay prepared while the tables grow from empty to millions of rows; a plan that
    # was right for the small table must not survive. Everything here is reached by key.
    "enable_seqscan": "off",
    "enable_bitmapscan": "off",
    "plan_cache_mode": "force_generic_plan",
    "jit": "off",
}
_TRY_NEXT_ADDRESS: Final = (OSError, asyncpg.TargetServerAttributeNotMatched, asyncpg.CannotConnectNowError)


class PoolerFound(Exception):
    """The settings do not say whether there is a pooler, and there is one."""


async def connect(settings: Settings, url: str) -> Any:
    """Connect to the first address of the URL that accepts writes.

    Raises:
        PoolerFound: connect again with ``pooler`` set.
        StoreError: TLS or the login failed.
        Exception: one of ``FAULTS``, that of the last address.
    """
    link = settings.link(url)
    arguments = _driver_arguments(settings, link)
    *earlier, last = link.addresses or [(None, None)]
    try:
        for host, port in earlier:
            try:
                return await _connect_to(settings, link, host=host, port=port, **arguments)
            except _TRY_NEXT_ADDRESS:
                continue
        return await _connect_to(settings, link, host=last[0], port=last[1], **arguments)
    except FAULTS as last_fault:
        fault = decisive_fault(last_fault)
        if "startup parameter" in str(fault) and settings.pooler is None:
            raise PoolerFound from fault
        error = login_error(fault, settings, link)
        if error is not None:
            raise error from fault
        if fault is last_fault:
            raise
        raise fault from None


async def _connect_to(settings: Settings, link: Link, **arguments: Any) -> Any:
    connection = await asyncpg.connect(**arguments)
    try:
        raw = connection._transport.get_extra_info("socket")  # noqa: SLF001 - the driver has no keepalive
        if raw is not None and raw.family in (socket.AF_INET, socket.AF_INET6):
            link.keepalive.apply(raw)
        if settings.pooler is not False:
            await _examine(connection, finds_pooler=settings.pooler is None)
    except BaseException:
        connection.terminate()
        raise
    return connection


async def _examine(connection: Any, *, finds_pooler: bool) -> None:
    """Detect a pooler or a standby by query. The statements have no parameters, so none is prepared.

    After a failover an address may still lead to the old primary, now a standby that would answer reads from
    the past. A server says in its greeting what it is, but a pooler repeats the greeting of the first server
    that it ever met, with a process id of its own.
    """
    is_own_process = f"SELECT WHERE pg_catalog.pg_backend_pid() = {connection.get_server_pid():d}"
    if finds_pooler and await connection.execute(is_own_process) != "SELECT 1":
        raise PoolerFound
    if await connection.execute("SELECT WHERE pg_catalog.pg_is_in_recovery()") == "SELECT 1":
        raise asyncpg.TargetServerAttributeNotMatched


def _driver_arguments(settings: Settings, link: Link) -> dict[str, Any]:
    """The arguments of ``asyncpg.connect`` except host and port. A pooler takes no session state."""
    timeout_s = settings.timeout_ms / 1_000
    session = {"application_name": link.application_name} | ({} if settings.pooler else _PLANNER)
    if link.options is not None:
        session["options"] = link.options
    wanted = "read-write" if link.needs_read_write else "primary" if settings.pooler is False else "any"
    return {
        "dsn": f"postgresql://?{urlencode(link.driver_parameters)}",
        "ssl": _tls_context(link, settings.place),
        "timeout": min(link.connect_timeout_s or timeout_s, timeout_s),
        "command_timeout": timeout_s,
        "statement_cache_size": 0 if settings.pooler else STATEMENTS_MAX,
        "server_settings": session,
        "target_session_attrs": "any" if settings.pooler else wanted,
    }


def _tls_context(link: Link, place: str) -> ssl.SSLContext | None:
    """A context that trusts this host's authorities, which the driver cannot make; else None.

    The files are loaded in either case, because the driver's errors do not say which one is at fault. They
    are read anew for each connection, so that certificates may be replaced.

    Raises:
        StoreUnusable: a file cannot be used.
    """
    given = link.driver_parameters
    if link.sslmode == "disable" or not given.keys() & TLS_FILES:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    verifies = link.sslmode not in ("allow", "prefer")
    for name in ("sslrootcert", "sslcrl", "sslcert") if verifies else ("sslcert",):
        try:
            if name == "sslrootcert" and given.get(name) == SYSTEM:
                context.load_default_certs()
            elif name == "sslcert" and name in given:
                context.load_cert_chain(given[name], given.get("sslkey"), given.get("sslpassword", ""))
            elif name in given:
                context.load_verify_locations(given[name])
        except OSError as fault:
            names = "sslcert, sslkey or sslpassword" if name == "sslcert" else name
            raise errors.StoreUnusable(
                f"{place}: the TLS setting {names} cannot be used ({type(fault).__name__}). "
                "Name files in PEM form that this process may read."
            ) from fault
    if given.get("sslrootcert") != SYSTEM:
        return None
    if "sslcrl" in given:
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    context.minimum_version = _tls_version(given.get("ssl_min_protocol_version", "TLSv1.2"))
    if "ssl_max_protocol_version" in given:
        context.maximum_version = _tls_version(given["ssl_max_protocol_version"])
    context.set_alpn_protocols(["postgresql"])
    return context


def _tls_version(name: str) -> ssl.TLSVersion:
    return ssl.TLSVersion[name.replace(".", "_")]
