"""The settings of a Valkey store."""

from typing import Final

import msgspec

lazy from flowfabric.stores.passwords import PasswordSource

TIMEOUT_MS: Final = 30_000
PORT: Final = 6379
CLUSTER_SHARDS: Final = 16
"""The default number of shards for a new store on a cluster."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The connection and durability settings of a Valkey store."""

    product: str = "valkey"
    """The name with which the URL's scheme begins, for messages. Either name reaches either server."""
    host: str = "localhost"
    port: int = PORT
    socket: str | None = None
    """The path of a Unix socket to use instead of host and port."""
    cluster: bool = False
    """Whether the server is a cluster node, from which the other nodes are discovered."""
    primary: str | None = None
    """The primary's name in Sentinel. If set, host and port are the address of a Sentinel."""
    sentinel_username: str | None = None
    sentinel_password: str | None = None
    """The Sentinels' password. ``username`` and ``password`` are for the data servers."""
    seeds: tuple[tuple[str, int], ...] = ()
    """The addresses of further cluster nodes or Sentinels, in case ``host`` is down."""
    shards: int | None = None
    """The number of shards. If None, an existing store keeps its number and a new store gets the default."""
    database: int = 0
    username: str | None = None
    password: str | None = None
    password_source: PasswordSource | None = None
    """Where to fetch the password at each login, instead of ``password``."""
    tls: bool = False
    ca_file: str | None = None
    """The file of trusted certificate authorities. Defaults to the system's authorities."""
    cert_file: str | None = None
    """The client certificate, for a server that requires mutual TLS."""
    key_file: str | None = None
    """The client certificate's private key, unless it is included in ``cert_file``."""
    prefix: str = "ff"
    timeout_ms: int = TIMEOUT_MS
    durability: str | None = None
    """The minimum durability level, or None for D1.

    If a level is given, a server that hides its settings is trusted to provide that level.
    """
    replicas: int = 0
    """The number of replicas that must confirm a commit before it is acknowledged."""

    @property
    def label(self) -> str:
        """The server, database and prefix as shown in error messages, without user or password."""
        kind = "+cluster" if self.cluster else "" if self.primary is None else "+sentinel"
        scheme = f"{self.product}{'s' if self.tls else ''}{kind}"
        host = f"[{self.host}]" if ":" in self.host else self.host
        where = self.socket or f"{host}:{self.port}"
        return f"{scheme}://{where}/{self.database} (prefix {self.prefix})"

    @property
    def channel(self) -> str:
        """The name of the pub/sub channel on which commits are announced.

        The name includes the database number, because all databases of a server share the same channels.
        """
        return f"{self.prefix}:{self.database}:changed"

    def __repr__(self) -> str:
        return f"Settings({self.label})"
