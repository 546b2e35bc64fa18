"""Checks of a PostgreSQL server's version, configuration and durability level."""

import logging
from typing import Any, Final

from flowfabric import errors
from flowfabric.stores.base import Durability
from flowfabric.util.addresses import is_loopback
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.stores.postgres.connections import Connections
lazy from flowfabric.stores.postgres.settings import Settings

LEVELS: Final = ("D0", "D1", "D2", "D3")
DEFAULT_LEVEL: Final = "D2"
VERSION_MIN: Final = 15
VERIFIED: Final = frozenset({"verify-ca", "verify-full"})
"""The ``sslmode`` values that verify the server's certificate.

With any other value, an attacker on the network can impersonate the server or downgrade to plain text.
"""

_logger = logging.getLogger("flowfabric.stores")

_DURABILITY_SETTINGS: Final = ("fsync", "synchronous_commit", "full_page_writes", "wal_sync_method")
"""The server settings that determine the durability level."""
_SETTINGS: Final = (
    "server_version",
    *_DURABILITY_SETTINGS,
    "synchronous_standby_names",
    "server_encoding",
    "transaction_isolation",
    "transaction_read_only",
)


async def attest(
    connections: Connections, required_level: str | None, *, needs_writes: bool = True
) -> Durability:
    """Read the server's settings and return the durability level that they provide.

    Args:
        connections: the connection pool.
        required_level: the minimum level. None means the level of PostgreSQL's default configuration: D2,
            or D1 on macOS.
        needs_writes: whether to refuse a role or database whose transactions are read-only by default.

    Raises:
        StoreUnusable: the server is too old, has an unsupported encoding or isolation level, or provides
            less than the required level.
        StoreReadOnly: the database accepts no writes.
    """
    label = connections.settings.label
    # A hosted service may hide some of these settings.
    columns = ", ".join(
        f"coalesce(current_setting('{name}', true), 'unknown') AS {name}" for name in _SETTINGS
    )
    (row,) = await connections.fetch(
        f"SELECT {columns}, current_setting('server_version_num')::integer AS number, version() AS build"
    )
    _require_supported(row, label, needs_writes=needs_writes)
    level = _level_of(row)
    if level == "D2" and "apple-darwin" in row["build"] and row["wal_sync_method"] != "fsync_writethrough":
        level = "D1"
        if required_level is None:
            warn(
                _logger,
                Code.STORAGE_UNSAFE,
                f"{label} runs on macOS, where commits still in the drive's cache can be lost on power "
                "failure",
                "Set wal_sync_method to fsync_writethrough on the server to prevent that",
            )
            required_level = level
    required_level = required_level or DEFAULT_LEVEL
    if LEVELS.index(level) < LEVELS.index(required_level):
        summary = ", ".join(f"{name}={row[name]}" for name in _DURABILITY_SETTINGS)
        raise errors.StoreUnusable(
            f"{label} gives durability level {level}, but {required_level} is required ({summary}). Change "
            "these settings. If the server makes commits durable by other means, as some hosted services "
            f"and ZFS do, you can instead add ?durability={level} to the URL."
        )
    return Durability(level=level, store="postgres", settings={name: row[name] for name in _SETTINGS})


def warn_of_risks(settings: Settings) -> None:
    """Log a warning if a connection to a remote host is open to eavesdropping or impersonation."""
    for link in settings.links():
        remote_hosts = [
            host for host, _ in link.addresses if not host.startswith("/") and not is_loopback(host)
        ]
        if remote_hosts and link.sslmode not in VERIFIED:
            warn(
                _logger,
                Code.TRAFFIC_UNENCRYPTED,
                f"traffic to PostgreSQL at {', '.join(remote_hosts)}, passwords included, can be intercepted "
                f"(sslmode is {link.sslmode})",
                "Use ?sslmode=verify-full",
            )


def _require_supported(row: Any, label: str, *, needs_writes: bool) -> None:
    if row["number"] < VERSION_MIN * 10_000:
        raise errors.StoreUnusable(
            f"{label} runs PostgreSQL {row['server_version']}; {VERSION_MIN} or newer is needed. "
            "Upgrade the server."
        )
    if needs_writes and row["transaction_read_only"] == "on":
        raise errors.StoreReadOnly(
            f"{label} accepts no writes, because its transactions are read only by default. Change that "
            "default. If a hosted service has set it, free disk space first."
        )
    for name, needed in (("server_encoding", "UTF8"), ("transaction_isolation", "read committed")):
        if row[name] != needed:
            raise errors.StoreUnusable(
                f"{label} has {name} {row[name]!r}, but {needed!r} is needed. Choose another database, or "
                "change this database's default."
            )


def _level_of(row: Any) -> str:
    """Return the durability level that the server's settings provide.

    A synchronous standby does not increase the level.
    """
    if row["synchronous_commit"] in ("off", "unknown"):
        return "D0"
    if row["fsync"] != "on" or row["full_page_writes"] != "on":
        return "D1"
    return "D2"
