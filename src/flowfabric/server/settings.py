"""What a server was told, checked: the settings that concern it, and whom they let in."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec

from flowfabric.errors import InvalidInput
from flowfabric.server.auth import Role, TokenEntry, entry_for, read_tokens
from flowfabric.server.options import ServerOptions
from flowfabric.server.sites import host_name
from flowfabric.settings import COMMON, DUTIES, SERVER, intervals_of, read_file, read_values
from flowfabric.util.addresses import is_loopback

SETTINGS: Final = (*COMMON, *SERVER, *DUTIES)
"""Everything that a server can be told."""

_ORIGIN: Final = re.compile(r"\*|https?://[^/?#@ ]+")
_HOST: Final = re.compile(r"\*|(\*\.)?[\w.:-]+", re.ASCII)


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """What a server was told, checked."""

    host: str
    port: int
    options: ServerOptions
    tokens_file: Path | None = None
    """Reloaded while the server runs."""
    fixed_tokens: tuple[TokenEntry, ...] = ()
    """Those of ``options.tokens`` that are not from that file."""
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
    path = None if found["tokens"] is None else Path(found["tokens"])
    fixed = (entry_for(found["api_token"], "api-token", (Role.ADMIN,), None),) if found["api_token"] else ()
    tokens = [*([] if path is None else read_tokens(path)), *fixed]
    # A pipe can be read only once.
    found.update(tokens_file=path if path is not None and path.is_file() else None, fixed_tokens=fixed)
    for name in found["allowed_hosts"]:
        if not _HOST.fullmatch(host_name(name) or ""):
            rule = "host names such as flows.example or *.example, without a scheme"
            raise InvalidInput(field="FF_ALLOWED_HOSTS", value=name, rule=rule)
    try:
        urlsplit(found["public_url"] or "")
    except ValueError:
        raise InvalidInput(field="FF_PUBLIC_URL", rule="a URL such as https://flows.example") from None
    for origin in found["cors_origins"]:
        if not _ORIGIN.fullmatch(origin):
            raise InvalidInput(
                field="FF_CORS_ORIGINS", value=origin, rule="origins such as https://app.example"
            )
    host, _, port = found["listen"].rpartition(":")
    host = host.strip("[]")
    if not is_loopback(host):
        found["allowed_hosts"] += (host,)
    insecure = not tokens and not is_loopback(host)
    if insecure and not found["insecure"]:
        raise InvalidInput(
            field="listen",
            value=found["listen"],
            rule="a loopback address while no token is set; set tokens, or pass --insecure",
        )
    # Whoever waits holds a connection. Those who work need some, too.
    found.update(tokens=tuple(tokens), insecure=insecure, waits_max=max(1, found["connections_max"] * 3 // 4))
    options = ServerOptions(**{name: found[name] for name in ServerOptions.__struct_fields__})
    found.update(host=host, port=int(port), options=options, intervals=intervals_of(found))
    return Settings(**{name: found[name] for name in Settings.__struct_fields__})
