"""The HTTP server, which exposes every operation to other languages, browsers and remote workers."""

from flowfabric.server.app import make_app
from flowfabric.server.auth import (
    GroupEntry,
    Principal,
    Role,
    TokenEntry,
    Tokens,
    UserEntry,
    entry_for,
    new_token,
    read_tokens,
    read_tokens_and_users,
)
from flowfabric.server.options import ServerOptions
from flowfabric.server.proxy import SignInProxy
from flowfabric.server.service import Service

__all__ = [
    "GroupEntry",
    "Principal",
    "Role",
    "ServerOptions",
    "Service",
    "SignInProxy",
    "TokenEntry",
    "Tokens",
    "UserEntry",
    "entry_for",
    "make_app",
    "new_token",
    "read_tokens",
    "read_tokens_and_users",
]
