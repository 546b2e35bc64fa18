"""Opening a connection to a Valkey server: transport, TLS and the login handshake."""

import asyncio
import ssl
from collections.abc import Callable
from typing import Final

from hiredis import ReplyError

from flowfabric import errors
from flowfabric.stores.connection_faults import mark_refused_login
from flowfabric.stores.keepalive import Keepalive
from flowfabric.stores.valkey.connection import Command, Connection
from flowfabric.stores.valkey.errors import NOT_ALLOWED, checked
from flowfabric.stores.valkey.identity import info_fields, require_kind
from flowfabric.stores.valkey.settings import Settings
from flowfabric.util.forks import close_in_children

CLIENT_NAME: Final = "flowfabric"
_OPTIONAL: Final[tuple[Command, ...]] = (("CLIENT", "SETNAME", CLIENT_NAME), ("CLIENT", "CAPA", "redirect"))
"""The commands that a data server may deny or lack, as Redis and hosted services do.

The second asks the server to redirect reads, instead of returning stale data, if it is demoted to a replica.
"""


async def connect(
    settings: Settings,
    on_message: Callable[[bytes], None] | None = None,
    on_lost: Callable[[], None] | None = None,
) -> Connection:
    """Open a connection and complete the login handshake.

    Raises:
        OSError: the server is unreachable, or its certificate is not trusted.
        StoreError: the server rejects the connection, or the password cannot be fetched.
    """
    password = settings.password
    if settings.password_source is not None:
        password = await settings.password_source.fetch(settings.label, settings.timeout_ms)
    try:
        async with asyncio.timeout(settings.timeout_ms / 1_000):
            connection = await _dial(settings, lambda: Connection(settings.timeout_ms, on_message, on_lost))
    except TimeoutError as error:
        raise errors.StoreUnreachable(
            f"{settings.label} did not accept the connection in time. Check the address, and whether this "
            f"port speaks TLS: the URL says it does{'' if settings.tls else ' not'}."
        ) from error
    try:
        await _handshake(connection, settings, password)
    except BaseException as error:
        connection.close()
        if isinstance(error, errors.StoreError):
            mark_refused_login(error)
        raise
    return connection


async def _dial(settings: Settings, protocol: Callable[[], Connection]) -> Connection:
    loop = asyncio.get_running_loop()
    if settings.socket is not None:
        transport, connection = await loop.create_unix_connection(protocol, settings.socket)
    else:
        tls = _tls(settings) if settings.tls else None
        transport, connection = await loop.create_connection(protocol, settings.host, settings.port, ssl=tls)
        Keepalive().apply(transport.get_extra_info("socket"))
    if (raw := transport.get_extra_info("socket")) is not None:
        close_in_children(raw.fileno())
    return connection


def _tls(settings: Settings) -> ssl.SSLContext:
    """Build the TLS context, with any client certificate. The server's host name is always verified.

    The files are reloaded for each connection, so that certificates can be rotated.

    Raises:
        StoreUnusable: a certificate or key file cannot be used.
    """
    try:
        context = ssl.create_default_context(cafile=settings.ca_file)
        if settings.ca_file is not None:
            # Python would reject a CA certificate without the key usage extension, which many
            # private authorities omit.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if settings.cert_file is not None:
            context.load_cert_chain(settings.cert_file, settings.key_file)
    except OSError as error:
        raise errors.StoreUnusable(
            f"{settings.label}: ca_file, cert_file or key_file cannot be used ({type(error).__name__}). "
            "Use PEM files that this process can read."
        ) from error
    return context


async def _handshake(connection: Connection, settings: Settings, password: str | None) -> None:
    """Log in, and check that the server is of the expected kind (a Valkey data server or a Sentinel).

    The kind is checked before any other error is raised, because errors from the wrong kind of server would
    hide the real cause.
    """
    commands: list[Command] = []
    if password is not None:
        user = () if settings.username is None else (settings.username,)
        commands.append(("AUTH", *user, password))
    if settings.database:
        commands.append(("SELECT", settings.database))
    optional = _OPTIONAL if settings.primary is None else ()
    *replies, info = await connection.send([*commands, *optional, ("INFO", "server")])
    connection.redirects_reads = bool(optional) and not isinstance(replies[-1], ReplyError)
    # Other errors of the optional commands, such as NOAUTH, concern the whole connection.
    replies[len(commands) :] = [
        reply for reply in replies[len(commands) :] if not str(reply).startswith((NOT_ALLOWED, "ERR"))
    ]
    # Check the kind of server only if INFO worked: a user that only loads Lua functions may be denied INFO.
    if isinstance(info, bytes) and b"_version:" in info:
        require_kind(settings.label, info_fields([info]), settings)
    if settings.primary is not None and (
        str(info).startswith("NOAUTH") or any(isinstance(reply, ReplyError) for reply in replies)
    ):
        raise errors.StoreUnusable(
            f"{settings.label} refuses the login. If the Sentinels require their own credentials, pass "
            "them as ?sentinel_password= and ?sentinel_username=. The credentials before the @ in the URL "
            "are used only for the data servers."
        )
    checked(replies, settings.label)
