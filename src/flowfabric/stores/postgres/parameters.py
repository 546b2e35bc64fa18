"""The libpq parameters of a PostgreSQL URL. Each one is applied or refused.

The driver understands only some of them: it sends the others to the server as settings, or ignores them.
So the URL is parsed here, and the driver gets only what it honours.

The driver has no channel binding, which protects a login from interception. A verified certificate and
host name protect the whole connection, so ``channel_binding=require`` is applied as ``sslmode=verify-full``.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from flowfabric.stores.keepalive import Keepalive

if TYPE_CHECKING:
    from collections.abc import Mapping

SSLMODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
TLS_VERSIONS: Final = ("TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3")
TLS_FILES: Final = ("sslrootcert", "sslcrl", "sslcert", "sslkey")
SYSTEM: Final = "system"
"""As ``sslrootcert``: the authorities that this host trusts."""

_FOR_DRIVER: Final = (
    "dbname", "gsslib", "krbsrvname", "passfile", "password", "ssl_max_protocol_version",
    "ssl_min_protocol_version", "sslmode", "sslnegotiation", "sslpassword", "user", *TLS_FILES,
)  # fmt: skip
_CHOICES: Final = {
    "channel_binding": ("disable", "prefer", "require"),
    "client_encoding": ("UTF8", "utf8", "UTF-8", "utf-8", "auto"),
    "gssencmode": ("disable", "prefer"),
    "gsslib": ("gssapi", "sspi"),
    "keepalives": ("0", "1"),
    "load_balance_hosts": ("disable",),
    "ssl": ("true", "false", "1", "0", *SSLMODES),
    "ssl_max_protocol_version": TLS_VERSIONS,
    "ssl_min_protocol_version": TLS_VERSIONS,
    "sslcompression": ("0",),
    "sslmode": (*SSLMODES, "no-verify"),
    "sslnegotiation": ("postgres", "direct"),
    "sslsni": ("1",),
    "target_session_attrs": ("any", "primary", "read-write", "prefer-standby"),
}
"""The supported values. libpq's other values need features that the driver or the store lacks."""
_NUMBERS_MAX: Final = {
    "connect_timeout": 2**31 - 1,
    "keepalives_count": 127,
    "keepalives_idle": 32_767,
    "keepalives_interval": 32_767,
    "tcp_user_timeout": 2**31 - 1,
}
_VARIABLES: Final = {
    "application_name": "PGAPPNAME",
    "channel_binding": "PGCHANNELBINDING",
    "host": "PGHOST",
    "ssl_max_protocol_version": "PGSSLMAXPROTOCOLVERSION",
    "ssl_min_protocol_version": "PGSSLMINPROTOCOLVERSION",
    **{name: f"PG{name.upper()}" for name in ("sslmode", *TLS_FILES)},
}
"""Defaults from the environment. The driver reads those of the port and the login itself."""
_SSLMODE_ALIASES: Final = {
    "true": "require", "1": "require", "no-verify": "require", "false": "disable", "0": "disable",
}  # fmt: skip
"""How JDBC and Node.js spell it."""
_LABELS: Final = ("supa", "workaround")
"""Vercel's Supabase integration marks its URLs with these. They ask for nothing."""

PARAMETERS: Final = frozenset({
    *_FOR_DRIVER, *_CHOICES, *_NUMBERS_MAX, *_LABELS,
    "application_name", "database", "fallback_application_name", "host", "options", "port",
})  # fmt: skip


class Link(msgspec.Struct, frozen=True, kw_only=True):
    """How a server is reached."""

    addresses: tuple[tuple[str, int | None], ...]
    """Host or socket folder, and port, in the order in which they are tried; none for the local server."""
    driver_parameters: dict[str, str]
    application_name: str
    options: str | None
    """Command-line options for the server's session, or for the proxy in front of it."""
    connect_timeout_s: int
    """For each address; 0 if the URL sets no limit."""
    keepalive: Keepalive
    needs_read_write: bool
    """Pass over a primary whose transactions are read-only by default."""

    @property
    def sslmode(self) -> str:
        """The mode in effect, which may be stricter than the URL's."""
        return self.driver_parameters.get("sslmode", "prefer")

    def __repr__(self) -> str:
        return f"Link({self.addresses})"


def link_of(url: str, environment: Mapping[str, str]) -> Link:
    """Parse a URL. As in libpq, a parameter overrides the part before the ``?``, and both the environment.

    >>> link_of("postgresql://me@db.example:6000,[::1]/work?sslmode=require", {})
    Link((('db.example', 6000), ('::1', None)))
    >>> link_of("postgresql://db.example/work?sslmode=require&channel_binding=require", {}).sslmode
    'verify-full'

    Raises:
        ValueError: a parameter cannot be applied. The message has the rule, and no value.
    """
    parts = urlsplit(url)
    if parts.scheme not in ("postgresql", "postgres"):
        raise ValueError("the scheme must be postgresql")
    login, _, hosts = parts.netloc.rpartition("@")
    user, _, password = login.partition(":")
    named = {"host": hosts, "user": user, "password": password, "dbname": parts.path.removeprefix("/")}
    query = _parameters_of(parts.query)
    given = {
        name: environment[variable] for name, variable in _VARIABLES.items() if environment.get(variable)
    }
    given |= {name: unquote(value) for name, value in named.items() if value} | query
    _require_valid(given)
    addresses = _addresses(given.get("host", ""), query.get("port", ""))
    if "host" in query and "port" not in query and hosts:  # only the host is overridden
        first_port = _addresses(unquote(hosts), "")[0][1]
        addresses = tuple((host, port or first_port) for host, port in addresses)
    if not addresses and "port" in query:
        given["port"] = str(_port_of(query["port"]))
    is_socket = not addresses or any(host.startswith("/") for host, _ in addresses)
    if given.get("channel_binding") == "require" and (is_socket or given.get("sslmode") == "disable"):
        raise ValueError("channel_binding=require needs TLS, so a host name and no sslmode=disable")
    given |= _tls_of(given, names_authority="sslrootcert" in query)
    usual = Keepalive()
    return Link(
        addresses=addresses,
        driver_parameters={
            name: value
            for name, value in given.items()
            if name in _FOR_DRIVER or (name == "port" and not addresses)
        },
        application_name=given.get("application_name", given.get("fallback_application_name", "flowfabric")),
        options=given.get("options"),
        connect_timeout_s=int(given.get("connect_timeout", 0)),
        keepalive=Keepalive(
            enabled=given.get("keepalives") != "0",
            idle_s=int(given.get("keepalives_idle", usual.idle_s)),
            interval_s=int(given.get("keepalives_interval", usual.interval_s)),
            count_max=int(given.get("keepalives_count", usual.count_max)),
            user_timeout_ms=int(given.get("tcp_user_timeout", usual.user_timeout_ms)),
        ),
        needs_read_write=given.get("target_session_attrs") == "read-write",
    )


def _parameters_of(query: str) -> dict[str, str]:
    """The parameters that have a value, under libpq's names."""
    found: dict[str, str] = {}
    for name, value in parse_qsl(query):
        if name not in PARAMETERS:
            raise ValueError(f"unknown option {name!r}")
        _require_valid({name: value})
        usual = {"database": "dbname", "ssl": "sslmode"}.get(name, name)
        meant = _SSLMODE_ALIASES.get(value, value) if usual == "sslmode" else value
        if found.setdefault(usual, meant) != meant:
            raise ValueError(f"{usual} is given twice, with different values")
    return found


def _require_valid(given: Mapping[str, str]) -> None:
    for name, value in given.items():
        if name in _CHOICES and value not in _CHOICES[name]:
            raise ValueError(f"{name} must be one of {', '.join(_CHOICES[name])}")
        if name in _NUMBERS_MAX and not _is_number(value, _NUMBERS_MAX[name]):
            raise ValueError(f"{name} must be a whole number up to {_NUMBERS_MAX[name]}")
        if "\0" in value:
            raise ValueError(f"{name} must not contain a null character")


def _tls_of(given: Mapping[str, str], *, names_authority: bool) -> dict[str, str]:
    """The ``sslmode`` and the files that meet every demand of the parameters."""
    mode, authority = given.get("sslmode", "prefer"), given.get("sslrootcert")
    if authority == SYSTEM and mode == "disable" and names_authority:
        raise ValueError("sslrootcert=system needs TLS, so no sslmode=disable")
    # Anybody can get a certificate from a public authority, so with those the name must be verified too.
    if given.get("channel_binding") == "require" or (authority == SYSTEM and mode != "disable"):
        mode = "verify-full"
    elif names_authority and mode in ("allow", "prefer"):
        mode = "require"  # in the weaker modes the driver ignores the authority
    if given.get("sslnegotiation") == "direct" and mode in ("disable", "allow", "prefer"):
        raise ValueError("sslnegotiation=direct needs TLS, so sslmode=require or stricter")
    found: dict[str, str | None] = {"sslmode": given.get("sslmode") if mode == "prefer" else mode}
    if mode == "verify-full":
        found["sslrootcert"] = authority or _default_file("root.crt") or SYSTEM
    for name, file in (("sslcrl", "root.crl"), ("sslcert", "postgresql.crt"), ("sslkey", "postgresql.key")):
        found[name] = given.get(name) or _default_file(file)
    return {name: value for name, value in found.items() if value is not None}


def _default_file(name: str) -> str | None:
    """A file in libpq's folder of the user, if it exists."""
    try:
        path = Path.home() / ".postgresql" / name
        return str(path) if path.exists() else None
    except (RuntimeError, OSError):  # no home folder, or one that this user cannot enter
        return None


def _addresses(hosts: str, ports: str) -> tuple[tuple[str, int | None], ...]:
    """Hosts with their ports; ``ports`` has one for all of them, one for each, or none."""
    found = []
    for place in filter(None, hosts.split(",")):
        host, port = place, ""
        if place.startswith("["):
            host, _, rest = place[1:].partition("]")
            port = rest.removeprefix(":")
        elif place.count(":") == 1 and (not place.startswith("/") or place.partition(":")[2].isdigit()):
            host, _, port = place.partition(":")
        found.append((host or "localhost", _port_of(port) if port else None))
    if not ports or not found:
        return tuple(found)
    numbers = [_port_of(port) for port in ports.split(",")]
    if len(numbers) not in (1, len(found)):
        raise ValueError("port must be one number, or one for each host")
    return tuple((host, numbers[place % len(numbers)]) for place, (host, _) in enumerate(found))


def _port_of(text: str) -> int:
    if not _is_number(text, 65_535):
        raise ValueError("the port must be a number up to 65535")
    return int(text)


def _is_number(text: str, highest: int) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= len(str(highest)) and int(text) <= highest
