"""The options that control how a server handles requests."""

import msgspec

from flowfabric.errors import InvalidInput
from flowfabric.server.auth import GroupEntry, TokenEntry, UserEntry
from flowfabric.server.proxy import SignInProxy
from flowfabric.util import constants


class ServerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options for the HTTP server. The configuration reference describes each of them."""

    tokens: tuple[TokenEntry, ...] = ()
    """The accepted tokens. If there are neither tokens nor users, requests need no token."""
    users: tuple[UserEntry | GroupEntry, ...] = ()
    """The rights of the users whom ``proxy`` signs in. Of a user's groups, the first one here applies."""
    proxy: SignInProxy | None = None
    """The proxy that signs users in. It needs ``users``."""
    insecure: bool = False
    """Whether a server without API tokens gives other machines full access, also through a proxy.

    If false, a forwarded request, or one for the host of ``public_url``, reaches only answer links and health
    checks. If true, every response has a warning header.
    """
    cors_origins: tuple[str, ...] = ()
    """The origins whose web pages may call the server (CORS). By default, no other origin may call it."""
    allowed_hosts: tuple[str, ...] = ()
    """Additional names that a server without tokens accepts in the ``Host`` header.

    Wildcards such as ``*.example.com`` and ``*`` are allowed.
    """
    public_url: str | None = None
    """The server's external URL.

    The server accepts the URL's host name, and uses the URL's path as the path prefix of the web page.
    """
    streams_max: int = 64
    """The maximum number of concurrent requests that read or wait for an attempt's frames."""
    body_timeout_ms: int = 30_000
    """How long a request's body may take to arrive."""
    live_max: int = 256
    """The maximum number of concurrent live streams (server-sent events)."""
    requests_per_namespace_max: int = 256
    """The maximum number of concurrent requests per namespace, not counting requests that are waiting."""
    waits_per_namespace_max: int = 512
    """The maximum number of waiting requests, such as long polls and live streams, per namespace."""
    waits_max: int = 750
    """The maximum number of waiting requests across all namespaces.

    This limit leaves connections free for requests that do not wait.
    """
    heartbeat_ms: int = 15_000
    """How long a live stream may be idle before a heartbeat is sent, which keeps proxies from closing it."""
    send_timeout_ms: int = 30_000
    """How long a client may take to receive part of a streamed response before it is disconnected."""
    hmac_grace_ms: int = constants.DEFAULT_HMAC_GRACE_MS
    """How long a rotated-out signing key still verifies waitpoint tokens."""
    access_log: bool = False
    """Whether a line is logged for each request."""
    metrics: bool = False
    """Whether to serve ``/metrics``, which requires no token."""

    def __post_init__(self) -> None:
        if self.proxy is not None and not self.users:
            raise InvalidInput(
                "Sign-in through a proxy needs a tokens file with a [[user]] or a [[group]]. "
                "Add one to FF_TOKENS_FILE (users in ServerOptions).",
                field="FF_TOKENS_FILE",
                rule="a file with a [[user]] or a [[group]]",
            )
        if self.users and self.proxy is None and not self.tokens:
            raise InvalidInput(
                "Nobody could sign in: there are users or groups, but no proxy and no token. "
                "Set FF_USER_HEADER and FF_PROXY_SECRET (proxy in ServerOptions), or add a token.",
                field="FF_USER_HEADER",
                rule="set, if the tokens file has only users and groups",
            )
