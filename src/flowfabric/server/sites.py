"""The server's public identity: its host names, its origin, and the path prefix of a proxy.

Without tokens, being able to reach the server is the only credential, and every page in a local browser
can. So such a server answers only under its own names, which stops DNS rebinding, and only to its own
origin, which stops cross-site requests.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from functools import lru_cache
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote, urlsplit

from flowfabric.errors import Unauthorized

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.types import Scope

    from flowfabric.server.options import ServerOptions

_AUTHORITY: Final = re.compile(r"(?:\[(?P<address>[^\]]+)\]|(?P<name>[^:/@\s]+?)\.?)(?::[0-9]*)?")
_PREFIX: Final = re.compile(r"(/[\w~-][\w.~-]*)+", re.ASCII)
_OWN_SEGMENTS: Final = ("/ui", "/v1", "/w")
_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}


class Site:
    """Decides whether a request was meant for this server, and under which path it was sent."""

    def __init__(self, options: ServerOptions) -> None:
        public = urlsplit(options.public_url or "")
        names = ("localhost", "*.localhost", socket.gethostname(), public.hostname, *options.allowed_hosts)
        self._names = frozenset(host_name(name) for name in names if name)
        self._is_exposed = options.insecure
        self._origin = f"{public.scheme}://{public.netloc.lower()}".removesuffix(
            _DEFAULT_PORTS.get(public.scheme, "")
        )
        self._cors_origins = frozenset(options.cors_origins)
        self._prefix = unquote(public.path).rstrip("/")
        self._is_own = lru_cache(64)(self._is_own_host)

    def require_own(self, scope: Scope, headers: Mapping[bytes, bytes]) -> None:
        """Refuse a request under a foreign host name, or from a page of a foreign origin.

        Raises:
            Unauthorized: it is one; the message names the setting that allows it.
        """
        host = headers.get(b"host")
        # An in-process test client gives the name of its base URL as the server's; a socket has an address.
        if host is not None and not self._is_own(host, (scope.get("server") or ("",))[0]):
            raise Unauthorized(
                f"This server has no tokens, so it rejects the host {host[:100].decode('latin-1')!r}. "
                "Add that name to FF_ALLOWED_HOSTS (allowed_hosts in ServerOptions), or set tokens."
            )
        if self._is_cross_origin(scope, headers):
            raise Unauthorized(
                "This server has no tokens, so it rejects requests from other origins. "
                "Add the page's origin to FF_CORS_ORIGINS."
            )

    def is_same_origin(self, headers: Mapping[bytes, bytes]) -> bool:
        """Whether one of our own pages sent the request. Over plain HTTP, browsers send only ``Origin``."""
        if b"sec-fetch-site" in headers:
            return headers[b"sec-fetch-site"] == b"same-origin"
        host, origin = (headers.get(name, b"").decode("latin-1") for name in (b"host", b"origin"))
        return origin in (f"http://{host}", f"https://{host}", self._origin)

    def route_path(self, scope: Scope, headers: Mapping[bytes, bytes]) -> str:
        """Return the path without the prefix of a mount or a proxy, and leave that in ``root_path``.

        A proxy may remove its prefix or pass it on. Its header changes only the links that its sender gets.
        """
        path: str = scope["path"]
        root = scope.get("root_path", "").rstrip("/")
        if not root:
            forwarded = headers.get(b"x-forwarded-prefix", b"").decode("latin-1").rstrip("/")
            root = forwarded if forwarded and _PREFIX.fullmatch(forwarded) else self._prefix
            if root in _OWN_SEGMENTS:  # it cannot be told from our own paths, so it counts as removed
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
        # Containers use such names. Only the local network can define one, and that is let in anyway.
        if self._is_exposed and "." not in name:
            return True
        return any(own and own.startswith("*") and name.endswith(own[1:]) for own in self._names)

    def _is_cross_origin(self, scope: Scope, headers: Mapping[bytes, bytes]) -> bool:
        origin = headers.get(b"origin")
        if origin is not None:
            is_allowed = not self._cors_origins.isdisjoint(("*", origin.decode("latin-1")))
            return not (is_allowed or self.is_same_origin(headers))
        if headers.get(b"sec-fetch-site") not in (b"cross-site", b"same-site"):
            return False
        # Following a link from a mail or a chat is fine; an image or a script of another site is not.
        is_read = scope.get("method") in ("GET", "HEAD")
        return not (is_read and headers.get(b"sec-fetch-mode", b"navigate") == b"navigate")


def host_name(authority: str) -> str | None:
    """Return the name in a ``Host`` header, in lower case and without its port; None if it is malformed.

    >>> host_name("Flows.Example.:9090"), host_name("[::1]:80"), host_name("https://flows.example")
    ('flows.example', '::1', None)
    """
    found = _AUTHORITY.fullmatch(authority.lower())
    return None if found is None else found["address"] or found["name"]


def _is_address(name: str) -> bool:
    """An IP address cannot be rebound: a page with that origin came from this server."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
