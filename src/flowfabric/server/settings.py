"""What a server was told, checked: the settings that concern it, and whom they let in."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from flowfabric.addresses import is_loopback
from flowfabric.errors import InvalidInput
from flowfabric.server.access import Role, entry_for, read_tokens
from flowfabric.server.service import ServerOptions
from flowfabric.settings import COMMON, DUTIES, SERVER, intervals_of, read_file, read_values

SETTINGS: Final = (*COMMON, *SERVER, *DUTIES)
"""Everything that a server can be told."""

_ORIGIN: Final = re.compile(r"\*|https?://[^/?#@ ]+")


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """What a server was told, checked."""

    host: str
    port: int
    options: ServerOptions
    metrics_listen: str | None
    connections_max: int
    head_timeout_ms: int
    idle_timeout_ms: int
    shutdown_timeout_ms: int
    log_format: str
    log_level: str
    traces: bool
    intervals: dict[str, int | None]
    """The longest pauses of duties that were set; None turns a duty off."""


def read_settings(flags: Mapping[str, Any], environment: Mapping[str, str], file: Path | None) -> Settings:
    """Bring flags, environment and file together, and check them.

    Raises:
        InvalidInput: a value breaks a rule; where it came from is named.
    """
    found = read_values(SETTINGS, flags, environment, read_file(file))
    tokens = [] if found["tokens"] is None else read_tokens(Path(found["tokens"]))
    if found["api_token"]:
        tokens.append(entry_for(found["api_token"], "api-token", (Role.ADMIN,), None))
    for origin in found["cors_origins"]:
        if not _ORIGIN.fullmatch(origin):
            raise InvalidInput(
                field="FF_CORS_ORIGINS", value=origin, rule="origins such as https://app.example"
            )
    host, _, port = found["listen"].rpartition(":")
    host = host.strip("[]")
    insecure = not tokens and not is_loopback(host)
    if insecure and not found["insecure"]:
        raise InvalidInput(
            field="listen",
            value=found["listen"],
            rule="a loopback address while no token is set; set tokens, or say --insecure",
        )
    # Whoever waits holds a connection. Those who work need some, too.
    found.update(tokens=tuple(tokens), insecure=insecure, waits_max=max(1, found["connections_max"] * 3 // 4))
    options = ServerOptions(**{name: found[name] for name in ServerOptions.__struct_fields__})
    found.update(host=host, port=int(port), options=options, intervals=intervals_of(found))
    return Settings(**{name: found[name] for name in Settings.__struct_fields__})
