"""The options of a server, as its requests see them."""

from __future__ import annotations

import msgspec

from flowfabric.server.auth import TokenEntry
from flowfabric.util import constants


class ServerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How a server behaves. Every option is on the page about configuration."""

    tokens: tuple[TokenEntry, ...] = ()
    """The accepted tokens; with none, requests need no token."""
    insecure: bool = False
    """Whether the server may be reached from other machines without tokens; every answer says so."""
    cors_origins: tuple[str, ...] = ()
    """Web pages of these origins may call the server; none by default."""
    allowed_hosts: tuple[str, ...] = ()
    """Further names under which a server without tokens answers; ``*.example.com`` and ``*`` are patterns."""
    public_url: str | None = None
    """Where outsiders reach the server: one more of its names, and the path prefix of its web page."""
    streams_max: int = 64
    """How many stream reads and tails are served at once."""
    body_timeout_ms: int = 30_000
    """How long a request's body may take to arrive."""
    live_max: int = 256
    """How many clients may follow what happens at once."""
    requests_per_namespace_max: int = 256
    """How many requests of one namespace are carried out at once."""
    waits_per_namespace_max: int = 512
    """How many requests of one namespace wait at once; those that follow what happens are among them."""
    waits_max: int = 750
    """How many requests wait at once, whoever sends them, so that others find a connection."""
    heartbeat_ms: int = 15_000
    """How long such a client hears nothing at most. Proxies cut connections that are silent."""
    send_timeout_ms: int = 30_000
    """How long such a client may take to receive a message before it is cut off."""
    hmac_grace_ms: int = constants.DEFAULT_HMAC_GRACE_MS
    """How long a key that was rotated out still verifies tokens."""
    access_log: bool = False
    """Whether a line is logged for each request."""
    metrics: bool = False
    """Whether ``/metrics`` answers, to everybody."""
