"""How a connection to a server is made: the way to it, TLS, and how it introduces itself."""

from __future__ import annotations

import asyncio
import ssl
from typing import TYPE_CHECKING, Final

from hiredis import ReplyError

from flowfabric import errors
from flowfabric.stores.keepalive import Keepalive
from flowfabric.stores.valkey.connection import Connection
from flowfabric.stores.valkey.errors import checked
from flowfabric.stores.valkey.identity import info_fields, require_kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.stores.valkey.connection import Command
    from flowfabric.stores.valkey.settings import Settings

CLIENT_NAME: Final = "flowfabric"


async def connect(
    settings: Settings,
    hear: Callable[[bytes], None] | None = None,
    on_lost: Callable[[], None] | None = None,
) -> Connection:
    """Make a connection that has introduced itself.

    Raises:
        OSError: the server cannot be reached, or has no certificate that is trusted.
        StoreError: the server refuses us.
    """
    try:
        async with asyncio.timeout(settings.timeout_ms / 1_000):
            connection = await _dial(settings, lambda: Connection(settings.timeout_ms, hear, on_lost))
    except TimeoutError as fault:
        raise errors.StoreUnreachable(
            f"{settings.place} accepted no connection in time. Check the address, and whether this port "
            f"speaks TLS: the URL says it does{'' if settings.tls else ' not'}."
        ) from fault
    try:
        await _introduce(connection, settings)
    except BaseException:
        connection.close()
        raise
    return connection


async def _dial(settings: Settings, protocol: Callable[[], Connection]) -> Connection:
    loop = asyncio.get_running_loop()
    if settings.socket is not None:
        return (await loop.create_unix_connection(protocol, settings.socket))[1]
    tls = _tls(settings) if settings.tls else None
    transport, connection = await loop.create_connection(protocol, settings.host, settings.port, ssl=tls)
    Keepalive().apply(transport.get_extra_info("socket"))
    return connection


def _tls(settings: Settings) -> ssl.SSLContext:
    """Whom to trust, and who we are. The server's name is always verified.

    The files are read anew for each connection, so that certificates may be replaced.

    Raises:
        StoreUnusable: a file cannot be used.
    """
    try:
        context = ssl.create_default_context(cafile=settings.ca_file)
        if settings.ca_file is not None:
            # Python 3.13 and newer would refuse an authority that does not say what its key is for, as
            # many of one's own do not.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if settings.cert_file is not None:
            context.load_cert_chain(settings.cert_file, settings.key_file)
    except OSError as fault:
        raise errors.StoreUnusable(
            f"{settings.place}: ca_file, cert_file or key_file cannot be used ({type(fault).__name__}). "
            "Name files in PEM form that this process may read."
        ) from fault
    return context


async def _introduce(connection: Connection, settings: Settings) -> None:
    """Log in, and refuse a server of the wrong kind before its other errors hide the cause."""
    commands: list[Command] = []
    if settings.password is not None:
        user = () if settings.username is None else (settings.username,)
        commands.append(("AUTH", *user, settings.password))
    if settings.primary is None:
        commands.append(("CLIENT", "SETNAME", CLIENT_NAME))
        # A server that is made a replica would answer reads from the past; so it says where the primary is.
        commands.append(("CLIENT", "CAPA", "redirect"))
    if settings.database:
        commands.append(("SELECT", settings.database))
    *replies, info = await connection.send([*commands, ("INFO", "server")])
    if isinstance(info, bytes) and b"_version:" in info:  # a user who only loads functions may not ask
        require_kind(settings.place, info_fields([info]), settings)
    if settings.primary is not None and (
        str(info).startswith("NOAUTH") or any(isinstance(reply, ReplyError) for reply in replies)
    ):
        raise errors.StoreUnusable(
            f"{settings.place} refuses the login. Give the Sentinels' own login, if they have one, as "
            "?sentinel_password= and ?sentinel_username=; the one before the @ is for the data servers."
        )
    checked(replies, settings.place)
