"""Reading and validating a server's settings, including its tokens."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec

from flowfabric.errors import InvalidInput
from flowfabric.server.auth import Role, TokenEntry, entry_for, read_tokens_and_users
from flowfabric.server.options import ServerOptions
from flowfabric.server.proxy import SignInProxy
from flowfabric.server.sites import host_name
from flowfabric.settings import COMMON, DUTIES, SERVER, intervals_of, read_file, read_values
from flowfabric.util.addresses import is_loopback, scheme_only

SETTINGS: Final = (*COMMON, *SERVER, *DUTIES)
"""All settings that a server accepts."""

_ORIGIN: Final = re.compile(r"\*|https?://[^/?#@ ]+")
_HOST: Final = re.compile(r"\*|(\*\.)?[\w.:-]+", re.ASCII)


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """A server's validated settings."""

    host: str
    port: int
    options: ServerOptions
    tokens_file: Path | None = None
    """The tokens file to reload while the server runs."""
    fixed_tokens: tuple[TokenEntry, ...] = ()
    """The entries of ``options.tokens`` that do not come from the tokens file."""
    metrics_listen: str | None
    connections_max: int
    head_timeout_ms: int
    idle_timeout_ms: int
    shutdown_timeout_ms: int
    log_format: str
    log_level: str
    traces: bool
    intervals: dict[str, int | None]
    """The maximum interval between runs of each background duty, keyed by the duty's name.

    Only duties with a configured interval are included. A value of None disables the duty.
    """


def read_settings(flags: Mapping[str, Any], environment: Mapping[str, str], file: Path | None) -> Settings:
    """Merge and validate the settings from flags, the environment and the configuration file.

    Raises:
        InvalidInput: a value is invalid. The message names its source.
    """
    values = read_values(SETTINGS, flags, environment, read_file(file))
    path = None if values["tokens"] is None else Path(values["tokens"])
    fixed = (entry_for(values["api_token"], "api-token", (Role.ADMIN,), None),) if values["api_token"] else ()
    listed, users = ((), ()) if path is None else read_tokens_and_users(path)
    tokens = (*listed, *fixed)
    values.update(users=users, proxy=_proxy_of(values))
    # The tokens file is reloaded only if it is a regular file, because a pipe can be read only once.
    values.update(tokens_file=path if path is not None and path.is_file() else None, fixed_tokens=fixed)
    for name in values["allowed_hosts"]:
        if not _HOST.fullmatch(host_name(name) or ""):
            rule = "host names such as flows.example or *.example, without a scheme"
            raise InvalidInput(field="FF_ALLOWED_HOSTS", value=_shown_entry(name), rule=rule)
    try:
        urlsplit(values["public_url"] or "")
    except ValueError:
        raise InvalidInput(field="FF_PUBLIC_URL", rule="a URL such as https://flows.example") from None
    for origin in values["cors_origins"]:
        if not _ORIGIN.fullmatch(origin):
            raise InvalidInput(
                field="FF_CORS_ORIGINS",
                value=_shown_entry(origin),
                rule="origins such as https://app.example",
            )
    host, _, port = values["listen"].rpartition(":")
    host = host.strip("[]")
    if not is_loopback(host):
        values["allowed_hosts"] += (host,)
    is_open = not (tokens or users or values["proxy"])
    insecure = is_open and values["insecure"]
    if is_open and not (insecure or is_loopback(host)):
        raise InvalidInput(
            field="listen",
            value=values["listen"],
            rule="a loopback address while no token is set; set tokens, or pass --insecure",
        )
    # Each waiting request holds a connection, so reserve a quarter of the connections for requests that do
    # not wait.
    values.update(tokens=tokens, insecure=insecure, waits_max=max(1, values["connections_max"] * 3 // 4))
    options = ServerOptions(**{name: values[name] for name in ServerOptions.__struct_fields__})
    values.update(host=host, port=int(port), options=options, intervals=intervals_of(values))
    return Settings(**{name: values[name] for name in Settings.__struct_fields__})


def _proxy_of(values: Mapping[str, Any]) -> SignInProxy | None:
    user_header, groups_header = values["user_header"], values["groups_header"]
    secret = values["proxy_secret"]
    if user_header and secret:
        return SignInProxy(user_header=user_header, secret=secret, groups_header=groups_header)
    if user_header or secret or groups_header:
        missing = "FF_PROXY_SECRET" if user_header else "FF_USER_HEADER"
        raise InvalidInput(
            f"Sign-in through a proxy needs both FF_USER_HEADER and FF_PROXY_SECRET. Set {missing} too.",
            field=missing,
            rule="set, for sign-in through a proxy",
        )
    return None


def _shown_entry(entry: str) -> str:
    """Return a refused host or origin, to find it in its list, unless it has a login or query."""
    return scheme_only(entry) if set(entry) & set("@?#") else entry
