"""The options that control how a server handles requests."""

from __future__ import annotations

import msgspec

from flowfabric.server.auth import TokenEntry
from flowfabric.util import constants


class ServerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options for the HTTP server. The configuration reference describes each of them."""

    tokens: tuple[TokenEntry, ...] = ()
    """The accepted tokens. If empty, requests need no token."""
    insecure: bool = False
    """Whether other machines may reach the server without tokens.

    If so, every response has a warning header.
    """
    cors_origins: tuple[str, ...] = ()
    """The origins whose web pages may call the server (CORS). None by default."""
    allowed_hosts: tuple[str, ...] = ()
    """Additional host names accepted by a server without tokens.

    ``*.example.com`` and ``*`` are wildcards.
    """
    public_url: str | None = None
    """The server's external URL, which adds an accepted host name and sets the web page's path prefix."""
    streams_max: int = 64
    """The maximum number of concurrent stream reads and tails."""
    body_timeout_ms: int = 30_000
    """How long a request's body may take to arrive."""
    live_max: int = 256
    """The maximum number of concurrent live streams (server-sent events)."""
    requests_per_namespace_max: int = 256
    """The maximum number of concurrent active requests per namespace."""
    waits_per_namespace_max: int = 512
    """The maximum number of waiting requests per namespace, including live streams."""
    waits_max: int = 750
    """The maximum number of waiting requests in total, so that other requests can still get a connection."""
    heartbeat_ms: int = 15_000
    """The longest silence on a live stream before a heartbeat is sent. Proxies close idle connections."""
    send_timeout_ms: int = 30_000
    """How long a live stream's client may take to receive a message before it is disconnected."""
    hmac_grace_ms: int = constants.DEFAULT_HMAC_GRACE_MS
    """How long a rotated-out signing key still verifies waitpoint tokens."""
    access_log: bool = False
    """Whether a line is logged for each request."""
    metrics: bool = False
    """Whether to serve ``/metrics``, which requires no token."""
