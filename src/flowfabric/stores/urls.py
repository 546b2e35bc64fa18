"""Parsing of store URLs. This is the only module that refers to the concrete store classes.

SQLite and memory:

- ``sqlite:///work.db`` is a path relative to the working directory, ``sqlite:////var/lib/work.db`` an
  absolute path.
- ``?synchronous=NORMAL`` trades power-loss safety for speed.
- ``?durability=D2`` rejects a file system that provides less than that level.
- ``sqlite://:memory:`` and ``memory://`` keep all data in this process, and lose it on exit.

PostgreSQL, ``postgresql://user@host/database``:

- ``?schema=name`` selects the schema.
- ``?pooler=on&direct_url=…`` connects through a connection pooler.
- ``?listen=off`` disables LISTEN.
- ``?durability=D1`` accepts a server that is not known to survive power loss.

Valkey, ``valkey://user:password@host:6379/0``, and Redis, with ``redis`` for ``valkey`` in each scheme:

- ``valkeys://`` uses TLS. ``?ca_file=`` sets a private certificate authority, and
  ``?cert_file=&key_file=`` a client certificate. redis-py's names for them work too.
- ``?prefix=name`` separates stores that share a database.
- ``?durability=D1`` accepts a server without ``appendfsync always`` for a new store.
- ``?replicas=1`` waits for a replica after every commit.
- ``valkey+cluster://host:6379`` connects to a cluster through any node; ``?seeds=other:6379`` adds nodes.
- ``valkey+sentinel://user:password@host:26379/0?primary=name`` finds the named primary through Sentinel.
  ``?seeds=`` adds Sentinels, and ``?sentinel_password=`` sets their password.

On both, ``?password_file=`` names a file that is read at each login.
"""

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, Literal, cast
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlencode

from flowfabric.errors import InvalidInput, StoreUnreachable, StoreUnusable, Unavailable, UnusableConnection
from flowfabric.stores.formats import MigratableStore, is_only_reading
from flowfabric.util import platform
from flowfabric.util.addresses import scheme_of, scheme_only, split_url, unknown_option
from flowfabric.util.control_characters import refuse_control_characters
from flowfabric.util.extras import require_extra
lazy from flowfabric.stores.base import Borrowed, Store
lazy from flowfabric.stores.memory import MemoryStore
lazy from flowfabric.stores.passwords import PasswordFunction, PasswordSource
lazy from flowfabric.stores.postgres import PostgresStore
lazy from flowfabric.stores.postgres.parameters import PARAMETERS
lazy from flowfabric.stores.sqlite import SqliteStore, back_up
lazy from flowfabric.stores.valkey import Settings, ValkeyStore

MEMORY: Final = ":memory:"
POSTGRES_SCHEMES: Final = ("postgresql", "postgres")
POSTGRES_OPTIONS: Final = (
    "connections", "direct_url", "durability", "listen", "password_file", "pooler", "schema", "timeout_ms",
)  # fmt: skip
"""FlowFabric's own PostgreSQL URL options. The libpq options are in ``stores/postgres/parameters.py``."""
_PRISMA_OPTIONS: Final = {"connection_limit": "connections", "pgbouncer": "pooler"}
"""Prisma's names for FlowFabric's URL options. Hosted services include these names in their URLs."""

VALKEY_SCHEMES: Final = tuple(
    name + kind for name in ("valkey", "valkeys", "redis", "rediss") for kind in ("", "+cluster", "+sentinel")
)
VALKEY_OPTIONS: Final = (
    "ca_file", "cert_file", "durability", "key_file", "password_file", "prefix", "replicas", "seeds",
    "shards", "socket", "timeout_ms",
)  # fmt: skip
_REDIS_PY_OPTIONS: Final = {"ssl_ca_certs": "ca_file", "ssl_certfile": "cert_file", "ssl_keyfile": "key_file"}
"""redis-py's names for FlowFabric's URL options. The URLs of Celery's result backends have these names."""
SENTINEL_OPTIONS: Final = ("primary", "sentinel_password", "sentinel_username")
DURABILITY_LEVELS: Final = ("D0", "D1", "D2")

_IDENTIFYING_OPTIONS: Final = ("database", "dbname", "host", "port", "prefix", "primary", "schema", "socket")
"""The URL options that identify a store, as opposed to configuring the connection."""

_POSTGRES_FORM: Final = "postgresql://user:password@host:5432/database"
_PREFIX: Final = re.compile(r"[a-z][a-z0-9_]{0,47}")
_SCHEMA: Final = re.compile(r"(?!pg_)[a-z_][a-z0-9_]{0,47}")


def store_for(url: str, *, for_reading: bool = False, password: PasswordFunction | None = None) -> Store:
    """Create the store for a URL, without opening it.

    Args:
        url: the store's URL.
        for_reading: whether a store of an earlier format may be opened; see ``stores/formats.py``.
        password: returns the password at each login. Stores without a login ignore it.

    Raises:
        InvalidInput: the URL is not a valid store URL, or has an unknown option.
        StoreUnusable: the store's driver is not installed.
    """
    refuse_control_characters(url, "url")
    for_reading = for_reading or is_only_reading()
    scheme, (_, separator, rest) = scheme_of(url), url.partition("://")
    if url.startswith("jdbc:"):
        raise _invalid_url(url, f"a JDBC URL cannot be used; write {_POSTGRES_FORM}")
    if re.match(r"\s*(host|hostaddr|port|dbname|user|password|sslmode)\s*=", url, re.IGNORECASE):
        raise _invalid_url(url, f"a list of keywords cannot be used; write {_POSTGRES_FORM}")
    if not separator:
        raise _invalid_url(url, "must look like sqlite:///work.db")
    if scheme == "memory":
        return MemoryStore()
    if scheme == "sqlite":
        return _sqlite_store(url, rest, for_reading=for_reading)
    if scheme in POSTGRES_SCHEMES:
        return _postgres_store(url, password, for_reading=for_reading)
    if scheme in VALKEY_SCHEMES:
        return _valkey_store(url, password, for_reading=for_reading)
    rule = "the scheme must be sqlite, postgresql, valkey, redis or memory"
    raise _invalid_url(url, rule if is_server(url) else f"{rule}, or https for a server")


def borrow_store(store: Store, connection: object) -> Borrowed:
    """Return a view of the store that works inside the application's transaction on ``connection``.

    Raises:
        UnusableConnection: the store does not support this type of connection.
    """
    borrow = getattr(store, "borrow", None)
    borrowed: Borrowed | None = None if borrow is None else borrow(connection)
    if borrowed is None:
        kind = f"{type(connection).__module__}.{type(connection).__qualname__}"
        raise UnusableConnection(
            f"a {type(store).__name__} cannot be reached through a {kind}. Use a sqlite3 or apsw connection "
            "for SQLite, or an asyncpg or psycopg connection for PostgreSQL."
        )
    return borrowed


def is_server(url: str) -> bool:
    """Return whether a URL points to a FlowFabric HTTP server rather than a store.

    >>> is_server("https://flows.example")
    True
    """
    return url.partition("://")[0].lower() in ("http", "https")


def is_in_memory(url: str) -> bool:
    """Return whether a URL is for an in-memory store, which is new and empty each time it is opened.

    >>> is_in_memory("memory://"), is_in_memory("sqlite:///work.db")
    (True, False)
    """
    scheme, rest = scheme_of(url), url.partition("://")[2]
    return scheme == "memory" or (scheme == "sqlite" and rest.partition("?")[0].removeprefix("/") == MEMORY)


def address_of(url: str) -> str:
    """Return the part of a URL that identifies the store or server, without login or connection options.

    >>> address_of("postgresql://ana:secret@db.internal/work?schema=team&sslmode=require")
    'postgresql://db.internal/work?schema=team'
    """
    parts = split_url(url)
    query = urlencode([pair for pair in parse_qsl(parts.query) if pair[0] in _IDENTIFYING_OPTIONS], safe="/")
    address = f"{scheme_of(url)}://{parts.netloc.rpartition('@')[2]}{parts.path}"
    return f"{address}?{query}" if query else address


def require_store(url: str) -> None:
    """Check that a URL's SQLite file exists, so that read-only commands do not create it.

    Raises:
        InvalidInput: the URL is not a valid store URL.
        StoreUnreachable: the file does not exist.
    """
    if (path := missing_file(url)) is not None:
        raise StoreUnreachable(
            f"there is no file {path}. Check the URL and the working directory, or submit work to create "
            "the file."
        )


def missing_file(url: str) -> str | None:
    """Return the path of a URL's SQLite file if that file does not exist, and otherwise None."""
    path = _file_path(url)
    return None if path is None or Path(path).exists() else path


def has_open_file() -> bool:
    """Return whether this process has a SQLite store open, which a process forked now could never open."""
    lock = sys.modules.get("flowfabric.stores.sqlite.lock")  # The driver would cost a worker memory.
    return lock is not None and bool(lock.is_any_held())


async def store_exists(url: str) -> bool:
    """Return whether a store has been created. Opening it would create it.

    Raises:
        InvalidInput: the URL is not a valid store URL.
        StoreError: the store cannot be read, or was written by a newer FlowFabric version.
    """
    return await store_format(url) is not None


async def store_format(url: str, password: PasswordFunction | None = None) -> int | None:
    """Return a store's format without opening it, or None if the store has not been created.

    Raises:
        InvalidInput: the URL is not a valid store URL.
        StoreError: the store cannot be read, or was written by a newer FlowFabric version.
    """
    store = store_for(url, password=password)
    return await store.stored_format() if isinstance(store, MigratableStore) else None


def back_up_store(url: str, file: str, progress: Callable[[int, int], None]) -> None:
    """Back up a store to a new file. The store may be in use.

    Args:
        url: the store's URL.
        file: the path of the backup. The file appears only once it is complete and verified.
        progress: called periodically with the remaining and the total number of pages.

    Raises:
        InvalidInput: the URL is not a valid store URL.
        Conflict: the file already exists.
        Unavailable: the store is on a database server. The message names that server's backup tool.
        StoreError: the store cannot be read, or the backup cannot be written.
    """
    store = store_for(url)
    target = platform.quote(file)
    parts = split_url(url)
    host = parts.netloc.rpartition("@")[2]
    if scheme_of(url) in POSTGRES_SCHEMES:
        user = f"{parts.username}@" if parts.username else ""
        schema = cast("PostgresStore", store).settings.schema
        database = platform.quote(f"postgresql://{user}{host}{parts.path}")
        raise Unavailable(
            f"Back up PostgreSQL with pg_dump --format=custom --schema={schema} --file={target} {database}"
        )
    product = _product_of(parts.scheme)
    if parts.scheme.endswith("+sentinel"):
        raise Unavailable(
            f"Ask the Sentinels for the primary's address, then back up the primary with {product}-cli -h "
            f"HOST -p PORT --rdb {target}"
        )
    if parts.scheme in VALKEY_SCHEMES:
        servers = "each primary of the cluster" if "+cluster" in parts.scheme else "the server"
        address = f"-h {parts.hostname or 'localhost'} -p {_port(url, 6379)}"
        raise Unavailable(
            f"Back up {servers} with the {product.title()} backup tool: "
            f"{product}-cli {address} --rdb {target}"
        )
    path = _file_path(url)
    if path is None:
        raise Unavailable("An in-memory store exists only inside its process, so there is nothing to copy.")
    require_store(url)
    back_up(path, file, progress)


def _file_path(url: str) -> str | None:
    """Return the path of a URL's SQLite file, or None if the store has no file."""
    path: str = getattr(store_for(url), "path", MEMORY)
    return None if path == MEMORY else path


def _sqlite_store(url: str, rest: str, *, for_reading: bool) -> Store:
    path, _, query = rest.partition("?")
    options = _options(url, query, ("durability", "synchronous"))
    synchronous = options.get("synchronous", "FULL").upper()
    if synchronous not in ("FULL", "NORMAL"):
        raise _invalid_url(url, "synchronous must be FULL or NORMAL")
    level = cast('Literal["FULL", "NORMAL"]', synchronous)
    if path != MEMORY:
        if not path.startswith("/") or len(path) == 1:
            raise _invalid_url(url, "name a file, as in sqlite:///work.db")
        path = path[1:]
    return SqliteStore(
        path, synchronous=level, required_level=options.get("durability"), for_reading=for_reading
    )


def _postgres_store(url: str, password: PasswordFunction | None, *, for_reading: bool) -> Store:
    require_extra("postgres", StoreUnusable, "asyncpg")
    parts = _server_url(url)
    options = _options(url, parts.query, POSTGRES_OPTIONS, [*PARAMETERS, *_PRISMA_OPTIONS])
    if "pgbouncer" in options:
        if options["pgbouncer"] not in ("true", "false"):
            raise _invalid_url(url, "pgbouncer must be true or false")
        options["pgbouncer"] = "on" if options["pgbouncer"] == "true" else "off"
    _apply_aliases(url, options, _PRISMA_OPTIONS)
    schema = options.get("schema", "flowfabric")
    if not _SCHEMA.fullmatch(schema):
        raise _invalid_url(
            url, "schema must be 1 to 48 lowercase letters, digits and underscores, and not start with pg_"
        )
    query = urlencode({name: value for name, value in options.items() if name in PARAMETERS}, quote_via=quote)
    store = PostgresStore(
        f"postgresql://{parts.netloc}{parts.path}{'?' if query else ''}{query}",
        direct_url=options.get("direct_url"),
        schema=schema,
        required_level=options.get("durability"),
        connections_max=_positive_int(url, options, "connections", 8),
        timeout_ms=_positive_int(url, options, "timeout_ms", 30_000),
        pooler=_on_or_off(url, options, "pooler", "off") if "pooler" in options else None,
        listen=_on_or_off(url, options, "listen", "on"),
        password_source=_password_source(url, options, password),
        for_reading=for_reading,
    )
    # Parse the connection parameters now, so that an invalid parameter raises immediately.
    store.settings.links()
    return store


def _valkey_store(url: str, password: PasswordFunction | None, *, for_reading: bool) -> Store:
    product = _product_of(url)
    require_extra(product, StoreUnusable, "hiredis")
    parts = _server_url(url)
    has_tls = parts.scheme.startswith(f"{product}s")
    has_sentinels = parts.scheme.endswith("+sentinel")
    known = sorted(VALKEY_OPTIONS + SENTINEL_OPTIONS) if has_sentinels else VALKEY_OPTIONS
    options = _options(url, parts.query, known, ["ssl_cert_reqs", *_REDIS_PY_OPTIONS])
    _apply_aliases(url, options, _REDIS_PY_OPTIONS)
    database = parts.path.removeprefix("/") or "0"
    if "," in parts.netloc.rpartition("@")[2]:
        raise _invalid_url(url, "name one host, and the others with ?seeds=host:port,other:port")
    if has_sentinels and (not options.get("primary") or "socket" in options):
        raise _invalid_url(
            url, f"name a Sentinel's host and the primary, as in {product}+sentinel://host?primary=name"
        )
    if "socket" in options and not platform.HAS_UNIX_SOCKETS:
        raise _invalid_url(
            url, f"this system has no Unix sockets; name a host, as in {product}://127.0.0.1:6379"
        )
    if not has_tls and options.keys() & {"ca_file", "cert_file", "key_file", "ssl_cert_reqs"}:
        raise _invalid_url(url, f"the options for certificates need TLS: begin the URL with {product}s")
    if options.get("ssl_cert_reqs", "required") not in ("required", "CERT_REQUIRED"):
        raise _invalid_url(
            url,
            "ssl_cert_reqs must be required, because the server's certificate is always verified; "
            "name a private authority's with ssl_ca_certs",
        )
    if not _PREFIX.fullmatch(options.get("prefix", "ff")):
        raise _invalid_url(url, "prefix must be 1 to 48 lowercase letters, digits and underscores")
    if not (database.isascii() and database.isdigit()):
        raise _invalid_url(url, f"the database must be a number, as in {product}://localhost:6379/0")
    return ValkeyStore(
        Settings(
            product=product,
            host=parts.hostname or "localhost",
            port=_port(url, 26379 if has_sentinels else 6379),
            socket=options.get("socket"),
            database=int(database),
            username=unquote(parts.username) if parts.username else None,
            password=None if parts.password is None else unquote(parts.password),
            password_source=_password_source(url, options, password),
            cluster=parts.scheme.endswith("+cluster"),
            primary=options.get("primary"),
            sentinel_username=options.get("sentinel_username"),
            sentinel_password=options.get("sentinel_password"),
            seeds=tuple(_seeds(url, options.get("seeds"))),
            shards=_positive_int(url, options, "shards", 0) or None,
            tls=has_tls,
            ca_file=options.get("ca_file"),
            cert_file=options.get("cert_file"),
            key_file=options.get("key_file"),
            prefix=options.get("prefix", "ff"),
            timeout_ms=_positive_int(url, options, "timeout_ms", 30_000),
            durability=options.get("durability"),
            replicas=_positive_int(url, options, "replicas", 0),
        ),
        for_reading=for_reading,
    )


def unless_own_password(url: str | None, function: PasswordFunction | None) -> PasswordFunction | None:
    """Return an app's password function, or None if the URL that replaces the app's has its own password."""
    if function is None or url is None or scheme_of(url) not in (*POSTGRES_SCHEMES, *VALKEY_SCHEMES):
        return function
    parts = split_url(url)
    has_own = parts.password or dict(parse_qsl(parts.query)).keys() & {
        "password",
        "passfile",
        "password_file",
    }
    return None if has_own else function


def _password_source(
    url: str, options: dict[str, str], function: PasswordFunction | None
) -> PasswordSource | None:
    """Return the source of a password that may change, and refuse a second password beside it."""
    if function is None and "password_file" not in options:
        return None
    given = {
        "a password in the URL": split_url(url).password or options.get("password"),
        "passfile": options.get("passfile"),
        "password_file": "password_file" in options,
        "the app's password function": function is not None,
    }
    if len(names := [name for name, value in given.items() if value]) > 1:
        raise _invalid_url(url, f"give either {names[0]} or {names[1]}, but not both")
    if function is not None:
        return PasswordSource(function)
    if not options["password_file"] or "\0" in options["password_file"]:
        raise _invalid_url(url, "password_file must be a path, as in ?password_file=/run/secrets/store")
    return PasswordSource.of_file(options["password_file"])


def _product_of(url: str) -> str:
    return "redis" if url.startswith("redis") else "valkey"


def _server_url(url: str) -> SplitResult:
    """Split a database URL into its parts, rejecting a password with unescaped special characters.

    Part of such a password would be parsed as the host or path, and would then appear in error messages.
    """
    try:
        parts = split_url(url)
    except ValueError:
        parts = None
    if parts is not None and not parts.fragment:
        names = "".join(option.partition("=")[0] for option in parts.query.split("&"))
        has_password_and_host = ":" in parts.netloc and "@" in parts.path + names
        if not has_password_and_host:
            return parts
    rule = "the characters / ? # [ ] and @ of a user, password or option must be percent-encoded, as in %2F"
    raise _invalid_url(url, rule)


def _options(
    url: str, query: str, known: Sequence[str], driver_options: Sequence[str] = ()
) -> dict[str, str]:
    pairs = parse_qsl(query, keep_blank_values=True)
    options = dict(pairs)
    if unknown := options.keys() - {*known, *driver_options}:
        raise _invalid_url(url, f"{unknown_option(min(unknown), query)}; known: {', '.join(known)}")
    for name, value in pairs:
        if options[name] != value:
            raise _invalid_url(url, f"{name} is given twice, with different values")
    if options.get("durability") not in (None, *DURABILITY_LEVELS):
        raise _invalid_url(url, f"durability must be one of {', '.join(DURABILITY_LEVELS)}")
    return options


def _apply_aliases(url: str, options: dict[str, str], aliases: dict[str, str]) -> None:
    for alias, option in aliases.items():
        if alias in options and options.setdefault(option, options[alias]) != options[alias]:
            raise _invalid_url(url, f"{alias} and {option} mean the same, and must not differ")


def _seeds(url: str, text: str | None) -> Iterator[tuple[str, int]]:
    for seed in text.split(",") if text else ():
        host, _, port = seed.rpartition(":")
        if not (host and port.isascii() and port.isdigit() and int(port) < 2**16):
            raise _invalid_url(url, "seeds must look like host:6379,other:6379")
        yield host.strip("[]"), int(port)


def _port(url: str, default: int) -> int:
    try:
        return split_url(url).port or default
    except ValueError:
        raise _invalid_url(url, "the port must be a number up to 65535") from None


def _positive_int(url: str, options: dict[str, str], name: str, default: int) -> int:
    text = options.get(name)
    if text is None:
        return default
    if not (text.isascii() and text.isdigit() and int(text) > 0):
        raise _invalid_url(url, f"{name} must be a whole number above 0")
    return int(text)


def _on_or_off(url: str, options: dict[str, str], name: str, default: str) -> bool:
    text = options.get(name, default)
    if text not in ("on", "off"):
        raise _invalid_url(url, f"{name} must be on or off")
    return text == "on"


def _invalid_url(url: str, rule: str) -> InvalidInput:
    return InvalidInput(field="url", value=repr(scheme_only(url)), rule=rule, rule_is="problem")
