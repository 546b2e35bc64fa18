"""The HTTP server, which exposes every operation to other languages, browsers and remote workers."""

from flowfabric.server.app import make_app
from flowfabric.server.auth import Principal, Role, TokenEntry, Tokens, entry_for, new_token, read_tokens
from flowfabric.server.options import ServerOptions
from flowfabric.server.service import Service

__all__ = [
    "Principal",
    "Role",
    "ServerOptions",
    "Service",
    "TokenEntry",
    "Tokens",
    "entry_for",
    "make_app",
    "new_token",
    "read_tokens",
]
