"""Parsing of the libpq parameters in a PostgreSQL URL. Each parameter is either applied or rejected.

asyncpg supports only some of them, and ignores the others or sends them to the server as settings. The URL is
therefore parsed here, and asyncpg gets only the parameters that it honours.

asyncpg has no channel binding, which protects a login from interception. A verified certificate and host
name protect the whole connection, so ``channel_binding=require`` is applied as ``sslmode=verify-full``.
"""

from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl, unquote

import msgspec

from flowfabric.stores.keepalive import Keepalive
from flowfabric.util import platform
from flowfabric.util.addresses import scheme_of, split_url, unknown_option

SSLMODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
TLS_VERSIONS: Final = ("TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3")
TLS_FILES: Final = ("sslrootcert", "sslcrl", "sslcert", "sslkey")
SYSTEM: Final = "system"
"""The ``sslrootcert`` value that selects the system's trusted certificate authorities."""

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
"""The supported values of each libpq parameter.

libpq's other values need features that asyncpg or FlowFabric lacks.
"""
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
"""For each parameter, the environment variable that provides its default.

The variables for the port and the login are omitted, because asyncpg reads them itself.
"""
_SSLMODE_ALIASES: Final = {
    "true": "require", "1": "require", "no-verify": "require", "false": "disable", "0": "disable",
}  # fmt: skip
"""The values that JDBC and Node.js URLs use for TLS modes, mapped to libpq's ``sslmode`` values."""
_LABELS: Final = ("supa", "workaround")
"""Marker parameters that Vercel's Supabase integration adds to its URLs. They are ignored."""

PARAMETERS: Final = frozenset({
    *_FOR_DRIVER, *_CHOICES, *_NUMBERS_MAX, *_LABELS,
    "application_name", "database", "fallback_application_name", "host", "options", "port",
})  # fmt: skip


class Link(msgspec.Struct, frozen=True, kw_only=True):
    """The parsed connection parameters of a PostgreSQL URL."""

    addresses: tuple[tuple[str, int | None], ...]
    """The (host or socket directory, port) pairs to try, in order. Empty for the default local server."""
    driver_parameters: dict[str, str]
    application_name: str
    options: str | None
    """Command-line options for the server's session, or for the proxy in front of it."""
    connect_timeout_s: int
    """The connection timeout per address, or 0 if the URL sets none."""
    keepalive: Keepalive
    needs_read_write: bool
    """Whether to skip a primary whose transactions are read-only by default."""

    @property
    def sslmode(self) -> str:
        """The effective ``sslmode``, which may be stricter than the URL's."""
        return self.driver_parameters.get("sslmode", "prefer")

    def __repr__(self) -> str:
        return f"Link({self.addresses})"


def link_of(url: str, environment: Mapping[str, str]) -> Link:
    """Parse a PostgreSQL URL into connection parameters.

    As in libpq, query parameters override the part before the ``?``, and both override the environment.

    >>> link_of("postgresql://me@db.example:6000,[::1]/work?sslmode=require", {})
    Link((('db.example', 6000), ('::1', None)))
    >>> link_of("postgresql://db.example/work?sslmode=require&channel_binding=require", {}).sslmode
    'verify-full'

    Raises:
        ValueError: a parameter is invalid or unsupported. The message never includes its value.
    """
    parts = split_url(url)
    if scheme_of(url) not in ("postgresql", "postgres"):
        raise ValueError("the scheme must be postgresql")
    login, _, hosts = parts.netloc.rpartition("@")
    user, _, password = login.partition(":")
    url_fields = {"host": hosts, "user": user, "password": password, "dbname": parts.path.removeprefix("/")}
    query = _parameters_of(parts.query)
    parameters = {
        name: environment[variable] for name, variable in _VARIABLES.items() if environment.get(variable)
    }
    parameters |= {name: unquote(value) for name, value in url_fields.items() if value} | query
    _require_valid(parameters)
    addresses = _addresses(parameters.get("host", ""), query.get("port", ""))
    if "host" in query and "port" not in query and hosts:
        # The query string overrides the host but not the port, so keep the port from before the "?".
        first_port = _addresses(unquote(hosts), "")[0][1]
        addresses = tuple((host, port or first_port) for host, port in addresses)
    if not addresses and "port" in query:
        parameters["port"] = str(_port_of(query["port"]))
    names_socket = any(host.startswith("/") for host, _ in addresses)
    if names_socket and not platform.HAS_UNIX_SOCKETS:
        raise ValueError("this system has no Unix sockets; name a host, such as 127.0.0.1")
    is_socket = names_socket or (not addresses and platform.HAS_UNIX_SOCKETS)
    if parameters.get("channel_binding") == "require" and (
        is_socket or parameters.get("sslmode") == "disable"
    ):
        raise ValueError("channel_binding=require needs TLS: use a host name, and not sslmode=disable")
    parameters |= _tls_of(parameters, names_authority="sslrootcert" in query)
    defaults = Keepalive()
    return Link(
        addresses=addresses,
        driver_parameters={
            name: value
            for name, value in parameters.items()
            if name in _FOR_DRIVER or (name == "port" and not addresses)
        },
        application_name=parameters.get(
            "application_name", parameters.get("fallback_application_name", "flowfabric")
        ),
        options=parameters.get("options"),
        connect_timeout_s=int(parameters.get("connect_timeout", 0)),
        keepalive=Keepalive(
            enabled=parameters.get("keepalives") != "0",
            idle_s=int(parameters.get("keepalives_idle", defaults.idle_s)),
            interval_s=int(parameters.get("keepalives_interval", defaults.interval_s)),
            count_max=int(parameters.get("keepalives_count", defaults.count_max)),
            user_timeout_ms=int(parameters.get("tcp_user_timeout", defaults.user_timeout_ms)),
        ),
        needs_read_write=parameters.get("target_session_attrs") == "read-write",
    )


def _parameters_of(query: str) -> dict[str, str]:
    """Return the non-empty query parameters, with aliases replaced by libpq's names and values."""
    parameters: dict[str, str] = {}
    for name, value in parse_qsl(query):
        if name not in PARAMETERS:
            raise ValueError(unknown_option(name, query))
        _require_valid({name: value})
        libpq_name = {"database": "dbname", "ssl": "sslmode"}.get(name, name)
        libpq_value = _SSLMODE_ALIASES.get(value, value) if libpq_name == "sslmode" else value
        if parameters.setdefault(libpq_name, libpq_value) != libpq_value:
            raise ValueError(f"{libpq_name} is given twice, with different values")
    return parameters


def _require_valid(parameters: Mapping[str, str]) -> None:
    for name, value in parameters.items():
        if name in _CHOICES and value not in _CHOICES[name]:
            raise ValueError(f"{name} must be one of {', '.join(_CHOICES[name])}")
        if name in _NUMBERS_MAX and not _is_number(value, _NUMBERS_MAX[name]):
            raise ValueError(f"{name} must be a whole number up to {_NUMBERS_MAX[name]}")
        if "\0" in value:
            raise ValueError(f"{name} must not contain a null character")


def _tls_of(parameters: Mapping[str, str], *, names_authority: bool) -> dict[str, str]:
    """Return the ``sslmode`` and certificate files that satisfy all TLS-related parameters."""
    mode, authority = parameters.get("sslmode", "prefer"), parameters.get("sslrootcert")
    if authority == SYSTEM and mode == "disable" and names_authority:
        raise ValueError("sslrootcert=system needs TLS: remove sslmode=disable")
    # Public authorities issue certificates to anyone, so the host name must be verified too.
    if parameters.get("channel_binding") == "require" or (authority == SYSTEM and mode != "disable"):
        mode = "verify-full"
    elif names_authority and mode in ("allow", "prefer"):
        # Enforce TLS, because the driver ignores sslrootcert with sslmode=allow or sslmode=prefer.
        mode = "require"
    if parameters.get("sslnegotiation") == "direct" and mode in ("disable", "allow", "prefer"):
        raise ValueError("sslnegotiation=direct needs TLS: use sslmode=require or stricter")
    resolved: dict[str, str | None] = {"sslmode": parameters.get("sslmode") if mode == "prefer" else mode}
    if mode == "verify-full":
        resolved["sslrootcert"] = authority or _default_file("root.crt") or SYSTEM
    for name, file in (("sslcrl", "root.crl"), ("sslcert", "postgresql.crt"), ("sslkey", "postgresql.key")):
        resolved[name] = parameters.get(name) or _default_file(file)
    return {name: value for name, value in resolved.items() if value is not None}


def _default_file(name: str) -> str | None:
    """Return the path of a file in libpq's folder, or None if it does not exist."""
    try:
        path = platform.postgres_folder() / name
        return str(path) if path.exists() else None
    except RuntimeError, OSError:  # the home directory is missing or inaccessible
        return None


def _addresses(hosts: str, ports: str) -> tuple[tuple[str, int | None], ...]:
    """Pair hosts with ports. ``ports`` is empty, has one port for all hosts, or has one port per host."""
    addresses = []
    for address in filter(None, hosts.split(",")):
        host, port = address, ""
        if address.startswith("["):
            host, _, rest = address[1:].partition("]")
            port = rest.removeprefix(":")
        elif address.count(":") == 1 and (not address.startswith("/") or address.partition(":")[2].isdigit()):
            host, _, port = address.partition(":")
        addresses.append((host or "localhost", _port_of(port) if port else None))
    if not ports or not addresses:
        return tuple(addresses)
    numbers = [_port_of(port) for port in ports.split(",")]
    if len(numbers) not in (1, len(addresses)):
        raise ValueError("port must be one number, or one for each host")
    return tuple((host, numbers[index % len(numbers)]) for index, (host, _) in enumerate(addresses))


def _port_of(text: str) -> int:
    if not _is_number(text, 65_535):
        raise ValueError("the port must be a number up to 65535")
    return int(text)


def _is_number(text: str, highest: int) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= len(str(highest)) and int(text) <= highest
