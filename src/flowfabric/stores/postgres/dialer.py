"""Opening a single PostgreSQL connection: address fallback, TLS, and standby and pooler detection."""

import socket
import ssl
from typing import Any, Final
from urllib.parse import urlencode

import asyncpg

from flowfabric import errors
from flowfabric.stores.postgres.errors import (
    DRIVER_ERRORS,
    is_wrong_password,
    login_error,
    root_cause,
    store_error,
)
from flowfabric.stores.postgres.parameters import SYSTEM, TLS_FILES, Link
from flowfabric.stores.postgres.password_file import PasswordFile
from flowfabric.stores.postgres.settings import Settings
from flowfabric.util.forks import close_in_children

STATEMENTS_MAX: Final = 100
"""The size of each connection's prepared statement cache."""

_PLANNER: Final = {
    # Statements stay prepared while tables grow from empty to millions of rows, so their query plans must not
    # be tuned to small tables. Every query accesses rows by key, so force index scans.
    "enable_seqscan": "off",
    "enable_bitmapscan": "off",
    "plan_cache_mode": "force_generic_plan",
    "jit": "off",
}
_TRY_NEXT_ADDRESS: Final = (OSError, asyncpg.TargetServerAttributeNotMatched, asyncpg.CannotConnectNowError)


class PoolerFound(Exception):
    """A connection pooler was detected while the ``pooler`` setting was unset."""


async def connect(settings: Settings, url: str) -> Any:
    """Connect to the first address of the URL that accepts writes.

    Raises:
        PoolerFound: a pooler was detected. Reconnect with ``pooler`` set.
        StoreError: TLS or the login failed, or the password cannot be fetched.
        Exception: the driver's error for the last address, one of ``DRIVER_ERRORS``.
    """
    link = settings.link(url)
    if settings.password_source is not None and "password" not in link.driver_parameters:
        link.driver_parameters["password"] = await settings.password_source.fetch(
            settings.label, settings.timeout_ms
        )
    arguments, file = _driver_arguments(settings, link), PasswordFile(link.driver_parameters)
    *earlier, last = link.addresses or [(None, None)]
    try:
        for host, port in earlier:
            try:
                return await _log_in(settings, link, file, host=host, port=port, **arguments)
            except _TRY_NEXT_ADDRESS:
                continue
        return await _log_in(settings, link, file, host=last[0], port=last[1], **arguments)
    except DRIVER_ERRORS as last_error:
        cause = root_cause(last_error)
        if "startup parameter" in str(cause) and settings.pooler is None:
            raise PoolerFound from cause
        error = login_error(cause, settings, link)
        if file.problem and is_wrong_password(cause):
            error = errors.StoreUnusable(f"{error or store_error(cause, settings.label)} {file.problem}")
        if error is not None:
            raise error from cause
        if cause is last_error:
            raise
        raise cause from None


async def _log_in(settings: Settings, link: Link, file: PasswordFile, **arguments: Any) -> Any:
    password = file.password(arguments["host"], arguments["port"])
    connection = await asyncpg.connect(password=password, **arguments)
    try:
        raw = connection._transport.get_extra_info("socket")  # noqa: SLF001 - the driver has no keepalive
        if raw is not None:
            close_in_children(raw.fileno())
        if raw is not None and raw.family in (socket.AF_INET, socket.AF_INET6):
            link.keepalive.apply(raw)
        if settings.pooler is not False:
            await _check_server(connection, detect_pooler=settings.pooler is None)
    except BaseException:
        connection.terminate()
        raise
    return connection


async def _check_server(connection: Any, *, detect_pooler: bool) -> None:
    """Query the server, and raise if it is a standby or is unexpectedly behind a connection pooler.

    After a failover, an address may still lead to the old primary, now a standby that would return stale
    data. A server reports its role in its startup message, but that is not enough: a pooler replays the
    startup message of the first server it connected to. The pooler puts its own process id in that message,
    which is how it is detected.

    The queries have no parameters, so they create no prepared statements.
    """
    is_own_process = f"SELECT WHERE pg_catalog.pg_backend_pid() = {connection.get_server_pid():d}"
    if detect_pooler and await connection.execute(is_own_process) != "SELECT 1":
        raise PoolerFound
    if await connection.execute("SELECT WHERE pg_catalog.pg_is_in_recovery()") == "SELECT 1":
        raise asyncpg.TargetServerAttributeNotMatched


def _driver_arguments(settings: Settings, link: Link) -> dict[str, Any]:
    """Return the arguments for ``asyncpg.connect``, except host, port and password.

    If the connection goes through a pooler, planner settings and prepared statements are not used, because a
    pooler keeps no session state.
    """
    timeout_s = settings.timeout_ms / 1_000
    session = {"application_name": link.application_name} | ({} if settings.pooler else _PLANNER)
    if link.options is not None:
        session["options"] = link.options
    target = "read-write" if link.needs_read_write else "primary" if settings.pooler is False else "any"
    return {
        "dsn": f"postgresql://?{urlencode(link.driver_parameters)}",
        "ssl": _tls_context(link, settings.label),
        "timeout": min(link.connect_timeout_s or timeout_s, timeout_s),
        "command_timeout": timeout_s,
        "statement_cache_size": 0 if settings.pooler else STATEMENTS_MAX,
        "server_settings": session,
        "target_session_attrs": "any" if settings.pooler else target,
    }


def _tls_context(link: Link, label: str) -> ssl.SSLContext | None:
    """Return a TLS context if ``sslrootcert=system`` is set, which asyncpg does not support; else None.

    Certificate files are test-loaded even if None is returned, because asyncpg's errors do not identify the
    bad file. They are reloaded for each connection, so that certificates can be rotated.

    Raises:
        StoreUnusable: a certificate or key file cannot be used.
    """
    parameters = link.driver_parameters
    if link.sslmode == "disable" or not parameters.keys() & TLS_FILES:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    verifies = link.sslmode not in ("allow", "prefer")
    for name in ("sslrootcert", "sslcrl", "sslcert") if verifies else ("sslcert",):
        try:
            if name == "sslrootcert" and parameters.get(name) == SYSTEM:
                context.load_default_certs()
            elif name == "sslcert" and name in parameters:
                context.load_cert_chain(
                    parameters[name], parameters.get("sslkey"), parameters.get("sslpassword", "")
                )
            elif name in parameters:
                context.load_verify_locations(parameters[name])
        except OSError as error:
            names = "sslcert, sslkey or sslpassword" if name == "sslcert" else name
            raise errors.StoreUnusable(
                f"{label}: the TLS setting {names} cannot be used ({type(error).__name__}). "
                "Use PEM files that this process can read."
            ) from error
    if parameters.get("sslrootcert") != SYSTEM:
        return None
    if "sslcrl" in parameters:
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    context.minimum_version = _tls_version(parameters.get("ssl_min_protocol_version", "TLSv1.2"))
    if "ssl_max_protocol_version" in parameters:
        context.maximum_version = _tls_version(parameters["ssl_max_protocol_version"])
    context.set_alpn_protocols(["postgresql"])
    return context


def _tls_version(name: str) -> ssl.TLSVersion:
    return ssl.TLSVersion[name.replace(".", "_")]
