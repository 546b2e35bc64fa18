"""The server's public identity: its host names, its origin and the path prefix of a proxy.

If a server has no tokens, any client that can reach it over the network has full access, including every web
page that is open in a local browser. Such a server therefore accepts only its own host names, which prevents
DNS rebinding, and only its own origin, which prevents cross-site requests. A proxy or a tunnel makes
it reachable from other machines, so requests that show one get only answer links and health checks.
The origin is also checked for users whom a proxy signs in, because their browsers send the proxy's cookie by
themselves.

A request counts as forwarded if it has ``Forwarded``, ``Via``, ``X-Forwarded-*``, ``X-Original-*``, or a
header for the client's address such as ``X-Real-IP``.
"""

import ipaddress
import re
import socket
from collections.abc import Mapping
from functools import lru_cache
from typing import Final
from urllib.parse import unquote, urlsplit

from starlette.types import Scope

from flowfabric.errors import Unauthorized
from flowfabric.util.addresses import is_loopback
lazy from flowfabric.server.options import ServerOptions

_AUTHORITY: Final = re.compile(r"(?:\[(?P<address>[^\]]+)\]|(?P<name>[^:/@\s]+?)\.?)(?::[0-9]*)?")
_PREFIX: Final = re.compile(r"(/[\w~-][\w.~-]*)+", re.ASCII)
_FORWARDING_PREFIXES: Final = (b"x-forwarded", b"x-original-")
_FORWARDING_HEADERS: Final = frozenset(
    {
        *(b"forwarded", b"forwarded-for", b"via", b"cdn-loop"),
        *(b"x-real-ip", b"x-client-ip", b"x-cluster-client-ip", b"x-envoy-external-address"),
        *(b"client-ip", b"true-client-ip", b"cf-connecting-ip", b"fastly-client-ip", b"fly-client-ip"),
    }
)
_OWN_SEGMENTS: Final = ("/ui", "/v1", "/w")
_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}


class Site:
    """Validates a request's host and origin, and resolves its path prefix."""

    def __init__(self, options: ServerOptions) -> None:
        public = urlsplit(options.public_url or "")
        names = ("localhost", "*.localhost", socket.gethostname(), public.hostname, *options.allowed_hosts)
        self._names = frozenset(host_name(name) for name in names if name)
        name = (public.hostname or "localhost").removesuffix(".")
        self._public_name = None if is_loopback(name) or name.endswith(".localhost") else name
        self._is_exposed = options.insecure
        self._has_sign_in_proxy = options.proxy is not None
        self._origin = f"{public.scheme}://{public.netloc.lower()}".removesuffix(
            _DEFAULT_PORTS.get(public.scheme, "")
        )
        self._cors_origins = frozenset(options.cors_origins)
        self._prefix = unquote(public.path).rstrip("/")
        self._is_own = lru_cache(64)(self._is_own_host)

    def require_own(self, scope: Scope, headers: Mapping[bytes, bytes]) -> None:
        """Reject a request with an unknown ``Host`` header or from a page of another origin.

        Raises:
            Unauthorized: the host or origin is not allowed. The message names the setting that would allow
                it.
        """
        host = headers.get(b"host")
        # scope["server"] normally holds an IP address. With an in-process test client, it holds the host name
        # of the client's base URL, which is accepted too.
        if host is not None and not self._is_own(host, (scope.get("server") or ("",))[0]):
            raise Unauthorized(
                f"This server has no tokens, so it rejects the host {host[:100].decode('latin-1')!r}. "
                "Add that name to FF_ALLOWED_HOSTS (allowed_hosts in ServerOptions), or configure API tokens."
            )
        if self._is_cross_origin(scope, headers, self._cors_origins):
            raise Unauthorized(
                "This server has no tokens, so it rejects requests from other origins. "
                "Add the page's origin to FF_CORS_ORIGINS."
            )

    def require_direct(self, headers: Mapping[bytes, bytes]) -> None:
        """Reject a request that was forwarded or is for the public host, unless the server is ``insecure``.

        Raises:
            Unauthorized: the request may come from another machine. The message says what shows that.
        """
        if self._is_exposed:
            return
        forwarding = [
            name for name in headers if name in _FORWARDING_HEADERS or name.startswith(_FORWARDING_PREFIXES)
        ]
        if forwarding:
            requests = f"a forwarded request (header {forwarding[0][:100].decode('latin-1')})"
        elif (
            self._public_name and host_name(headers.get(b"host", b"").decode("latin-1")) == self._public_name
        ):
            requests = "a request for its public host"
        else:
            return
        raise Unauthorized(
            f"This server has no tokens, so {requests} reaches only answer links and health checks. "
            "Configure API tokens. If something else keeps strangers out, start the server with "
            "--insecure or FF_INSECURE=on, or give a mounted app insecure=True in its ServerOptions."
        )

    def require_named_origin(self, scope: Scope, headers: Mapping[bytes, bytes]) -> None:
        """Reject a request from a page of another origin, unless that origin is allowed by its name.

        Raises:
            Unauthorized: the origin is not allowed.
        """
        is_embedded = (
            headers.get(b"sec-fetch-site") in (b"cross-site", b"same-site")
            and b"origin" not in headers
            and headers.get(b"sec-fetch-dest", b"document") != b"document"
        )
        if is_embedded or self._is_cross_origin(scope, headers, self._cors_origins - {"*"}):
            raise Unauthorized(
                "This request was signed in by a proxy, but comes from another origin. Set FF_PUBLIC_URL to "
                "the proxy's address, or name the page's origin in FF_CORS_ORIGINS, where * is not enough."
            )

    def is_same_origin(self, headers: Mapping[bytes, bytes]) -> bool:
        """Return whether a request comes from one of this server's own pages.

        This uses the ``Sec-Fetch-Site`` header. Browsers omit that header over plain HTTP, in which case
        ``Origin`` is used instead.
        """
        if b"sec-fetch-site" in headers:
            return headers[b"sec-fetch-site"] == b"same-origin"
        host, origin = (headers.get(name, b"").decode("latin-1") for name in (b"host", b"origin"))
        return origin in (f"http://{host}", f"https://{host}", self._origin)

    def route_path(self, scope: Scope, headers: Mapping[bytes, bytes]) -> str:
        """Return the request's path without the prefix of a proxy or a parent application.

        The prefix is stored in the ASGI scope as ``root_path``. A proxy may either strip its prefix from the
        path or leave it in. An ``X-Forwarded-Prefix`` header affects only the links in the response to that
        one request.
        """
        path: str = scope["path"]
        root = scope.get("root_path", "").rstrip("/")
        if not root:
            forwarded = headers.get(b"x-forwarded-prefix", b"").decode("latin-1").rstrip("/")
            if self._has_sign_in_proxy and forwarded.startswith("/w/"):
                forwarded = ""  # Answer links bypass the sign-in, so nothing else may be reached below them.
            root = forwarded if forwarded and _PREFIX.fullmatch(forwarded) else self._prefix
            # If one of the server's own paths starts with the prefix, it is impossible to tell whether the
            # proxy has stripped the prefix. Assume that it has.
            if root in _OWN_SEGMENTS:
                path = root + path
        if not root:
            return path
        if path == root or path.startswith(f"{root}/"):
            path = path.removeprefix(root) or "/"
        scope.update(root_path=root, path=root + path)
        return path

    def _is_own_host(self, host: bytes, server_name: str) -> bool:
        name = host_name(host.decode("latin-1"))
        if name is None:
            return False
        if name in self._names or name == server_name.lower() or _is_address(name):
            return True
        # Accept host names without a dot, which containers use. Only the local network can define such names,
        # and that network already has access to the server.
        if self._is_exposed and "." not in name:
            return True
        return any(own and own.startswith("*") and name.endswith(own[1:]) for own in self._names)

    def _is_cross_origin(self, scope: Scope, headers: Mapping[bytes, bytes], allowed: frozenset[str]) -> bool:
        origin = headers.get(b"origin")
        if origin is not None:
            is_allowed = not allowed.isdisjoint(("*", origin.decode("latin-1")))
            return not (is_allowed or self.is_same_origin(headers))
        if headers.get(b"sec-fetch-site") not in (b"cross-site", b"same-site"):
            return False
        # Allow a user to follow a link from an email or a chat, but do not let another site load the URL as
        # an image or a script.
        is_read = scope.get("method") in ("GET", "HEAD")
        return not (is_read and headers.get(b"sec-fetch-mode", b"navigate") == b"navigate")


def host_name(authority: str) -> str | None:
    """Return the lower-case name in a ``Host`` header without the port, or None if it is malformed.

    >>> host_name("Flows.Example.:9090"), host_name("[::1]:80"), host_name("https://flows.example")
    ('flows.example', '::1', None)
    """
    match = _AUTHORITY.fullmatch(authority.lower())
    return None if match is None else match["address"] or match["name"]


def _is_address(name: str) -> bool:
    """Return whether a host is an IP address, which is always allowed since DNS rebinding needs a name."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
