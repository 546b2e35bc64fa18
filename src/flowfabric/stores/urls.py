"""One URL to one store. This is the only module that names a store.

``sqlite:///work.db`` is a file relative to the current folder, ``sqlite:////var/lib/work.db`` an
absolute path; ``?synchronous=NORMAL`` trades power-loss safety for speed, and ``?durability=D2`` refuses a
file system that gives less. ``sqlite://:memory:`` and ``memory://`` keep everything in this process and
lose it with it.

``postgresql://user@host/database`` is a PostgreSQL database; ``?schema=name`` chooses the schema in
it, ``?pooler=on&direct_url=…`` goes through a pooler, ``?listen=off`` does without LISTEN, and
``?durability=D1`` takes a server that is not known to survive power loss.

``valkey://user:password@host:6379/0`` is a database of a Valkey server, ``valkeys://`` the same over
TLS, with ``?ca_file=`` for an authority of your own and ``?cert_file=&key_file=`` for a server that asks
who you are; ``?prefix=name`` sets a store apart from others in it, ``?durability=D2`` asks for more than the
usual D1, ``?replicas=1`` waits for a replica after every commit. ``valkey+cluster://host:6379`` is a
cluster, of which any server may be named; ``?seeds=other:6379`` names more.
``valkey+sentinel://user:password@host:26379/0?primary=name`` is the primary that a Sentinel knows by that
name; ``?seeds=`` names more Sentinels, and ``?sentinel_password=`` their own password.
"""

from __future__ import annotations

import asyncio
import re
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, cast
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlencode, urlsplit

from flowfabric.errors import InvalidInput, StoreUnreachable, StoreUnusable, Unavailable, UnusableConnection

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from flowfabric.stores.base import Borrowed, Store
    from flowfabric.stores.postgres import PostgresStore
    from flowfabric.stores.postgres.schema import Migration as PostgresMigration
    from flowfabric.stores.sqlite.schema import Migration as SqliteMigration
    from flowfabric.stores.valkey import ValkeyStore

MEMORY: Final = ":memory:"
POSTGRES_SCHEMES: Final = ("postgresql", "postgres")
POSTGRES_OPTIONS: Final = (
    "connections", "direct_url", "durability", "listen", "pooler", "schema", "timeout_ms",
)  # fmt: skip
"""Options of ours. Those of libpq are in ``stores/postgres/parameters.py``."""
_PRISMA_OPTIONS: Final = {"connection_limit": "connections", "pgbouncer": "pooler"}
"""Prisma's names for options of ours, which hosted services put into their URLs."""

VALKEY_SCHEMES: Final = (
    "valkey",
    "valkeys",
    "valkey+cluster",
    "valkeys+cluster",
    "valkey+sentinel",
    "valkeys+sentinel",
)
VALKEY_OPTIONS: Final = (
    "ca_file", "cert_file", "durability", "key_file", "prefix", "replicas", "seeds", "shards", "socket",
    "timeout_ms",
)  # fmt: skip
SENTINEL_OPTIONS: Final = ("primary", "sentinel_password", "sentinel_username")
DURABILITY_LEVELS: Final = ("D0", "D1", "D2")

_NAMES_A_STORE: Final = ("database", "dbname", "host", "port", "prefix", "primary", "schema", "socket")
"""Options that say which store is meant."""

_PREFIX: Final = re.compile(r"[a-z][a-z0-9_]{0,47}")
_SCHEMA: Final = re.compile(r"(?!pg_)[a-z_][a-z0-9_]{0,47}")


def store_for(url: str) -> Store:
    """Make the store that a URL names. Nothing is opened yet.

    Raises:
        InvalidInput: the URL names no store, or an option that the store does not have.
        StoreUnusable: the store's driver is not installed.
    """
    scheme, separator, rest = url.partition("://")
    if not separator:
        raise _refused(url, "must look like sqlite:///work.db")
    if scheme == "memory":
        from flowfabric.stores.memory import MemoryStore

        return MemoryStore()
    if scheme == "sqlite":
        return _sqlite_store(url, rest)
    if scheme in POSTGRES_SCHEMES:
        return _postgres_store(url)
    if scheme in VALKEY_SCHEMES:
        return _valkey_store(url)
    if scheme in ("redis", "rediss"):
        raise _refused(
            url, "write valkey:// for redis://, and valkeys:// for rediss://; the server must be Valkey"
        )
    rule = "the scheme must be sqlite, postgresql, valkey or memory"
    raise _refused(url, rule if is_server(url) else f"{rule}, or https for a server")


def borrow_store(store: Store, connection: object) -> Borrowed:
    """The store inside a transaction that somebody else holds open on this connection.

    Raises:
        UnusableConnection: transactions of such a connection cannot reach the store.
    """
    borrow = getattr(store, "borrow", None)
    borrowed: Borrowed | None = None if borrow is None else borrow(connection)
    if borrowed is None:
        kind = f"{type(connection).__module__}.{type(connection).__qualname__}"
        raise UnusableConnection(
            f"a {type(store).__name__} cannot be reached through a {kind}. Use a connection of sqlite3 or "
            "apsw to a SQLite file, or one of asyncpg or psycopg to a PostgreSQL database."
        )
    return borrowed


def is_server(url: str) -> bool:
    """Whether a URL names a server rather than a store.

    >>> is_server("https://flows.example")
    True
    """
    return url.partition("://")[0].lower() in ("http", "https")


def is_in_memory(url: str) -> bool:
    """Whether whoever opens this URL again gets another store than the first.

    >>> is_in_memory("memory://"), is_in_memory("sqlite:///work.db")
    (True, False)
    """
    return url.partition("://")[0] == "memory" or url.partition("?")[0] == f"sqlite://{MEMORY}"


def address_of(url: str) -> str:
    """Which store or server a URL names, without what is secret and what is about the way there.

    >>> address_of("postgresql://ana:secret@db.internal/work?schema=team&sslmode=require")
    'postgresql://db.internal/work?schema=team'
    """
    parts = urlsplit(url)
    named = urlencode([pair for pair in parse_qsl(parts.query) if pair[0] in _NAMES_A_STORE], safe="/")
    shown = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
    return f"{shown}?{named}" if named else shown


def require_store(url: str) -> None:
    """Refuse a URL that names a file which is not there; for those who only want to look.

    Raises:
        InvalidInput: the URL names no store.
        StoreUnreachable: there is no such file.
    """
    path = _file_of(url)
    if path is not None and not Path(path).exists():
        raise StoreUnreachable(
            f"there is no file {path}. Check the URL and the current folder, or submit something to make it."
        )


def pending_migrations(url: str) -> tuple[str, ...]:
    """The schema changes that the store still lacks, oldest first. Nothing is changed."""
    require_store(url)
    return _migrations(url, apply=False)


def apply_migrations(url: str) -> tuple[str, ...]:
    """Bring the store's schema up to date. Returns the changes that were made, oldest first."""
    return _migrations(url, apply=True)


def _migrations(url: str, *, apply: bool) -> tuple[str, ...]:
    """Raises ``StoreError`` if the store cannot be read or written, or is newer than this program."""
    store, scheme = store_for(url), url.partition("://")[0]
    found: Sequence[SqliteMigration | PostgresMigration] = ()
    if scheme in VALKEY_SCHEMES:
        from flowfabric.stores import valkey

        return asyncio.run((valkey.migrate if apply else valkey.pending)(cast("ValkeyStore", store).settings))
    if scheme in POSTGRES_SCHEMES:
        from flowfabric.stores import postgres

        settings = cast("PostgresStore", store).settings
        found = asyncio.run(postgres.migrate(settings) if apply else postgres.pending(settings))
    elif path := _file_of(url):
        from flowfabric.stores import sqlite

        found = sqlite.migrate(path) if apply else sqlite.pending(path)
    return tuple(f"{migration.number} {migration.name}" for migration in found)


def back_up_store(url: str, file: str, progress: Callable[[int, int], None]) -> None:
    """Copy a store that may be in use into a file that does not exist yet.

    Args:
        url: the store.
        file: the copy, which has its name only once it is complete and checked.
        progress: is called now and then with how much is left, and how much there is.

    Raises:
        InvalidInput: the URL names no store.
        Conflict: there is such a file already.
        Unavailable: the store has a server, whose own tools make its backups. The message names them.
        StoreError: the store cannot be read, or the copy not written.
    """
    store = store_for(url)
    target = shlex.quote(file)
    parts = urlsplit(url)
    place = parts.netloc.rpartition("@")[2]
    if parts.scheme in POSTGRES_SCHEMES:
        user = f"{parts.username}@" if parts.username else ""
        schema = cast("PostgresStore", store).settings.schema
        database = shlex.quote(f"postgresql://{user}{place}{parts.path}")
        raise Unavailable(
            f"PostgreSQL makes its own backups: pg_dump --format=custom --schema={schema} --file={target} "
            f"{database}"
        )
    if parts.scheme.endswith("+sentinel"):
        raise Unavailable(
            "Valkey makes its own backups, for the primary that the Sentinels name: "
            f"valkey-cli -h HOST -p PORT --rdb {target}"
        )
    if parts.scheme in VALKEY_SCHEMES:
        of_each = "each primary of the cluster" if "+cluster" in parts.scheme else "the server"
        address = f"-h {parts.hostname or 'localhost'} -p {_port(url, 6379)}"
        raise Unavailable(f"Valkey makes its own backups, for {of_each}: valkey-cli {address} --rdb {target}")
    path = _file_of(url)
    if path is None:
        raise Unavailable("What is kept in memory ends with its process, and there is nothing to copy.")
    require_store(url)
    from flowfabric.stores.sqlite import back_up

    back_up(path, file, progress)


def _file_of(url: str) -> str | None:
    """The file that a URL names; None for a store in memory."""
    path: str = getattr(store_for(url), "path", MEMORY)
    return None if path == MEMORY else path


def _sqlite_store(url: str, rest: str) -> Store:
    from flowfabric.stores.sqlite import SqliteStore

    path, _, query = rest.partition("?")
    options = _options(url, query, ("durability", "synchronous"))
    synchronous = options.get("synchronous", "FULL").upper()
    if synchronous not in ("FULL", "NORMAL"):
        raise _refused(url, "synchronous must be FULL or NORMAL")
    level = cast('Literal["FULL", "NORMAL"]', synchronous)
    if path != MEMORY:
        if not path.startswith("/") or len(path) == 1:
            raise _refused(url, "name a file, as in sqlite:///work.db")
        path = path[1:]
    return SqliteStore(path, synchronous=level, required_level=options.get("durability"))


def _postgres_store(url: str) -> Store:
    try:
        from flowfabric.stores.postgres import PostgresStore
        from flowfabric.stores.postgres.parameters import PARAMETERS
    except ModuleNotFoundError as missing:
        raise StoreUnusable(
            f"{missing.name} is not installed. Install flowfabric[postgres] to use PostgreSQL."
        ) from missing
    parts = _server_url(url)
    given = _options(url, parts.query, POSTGRES_OPTIONS, [*PARAMETERS, *_PRISMA_OPTIONS])
    if "pgbouncer" in given:
        if given["pgbouncer"] not in ("true", "false"):
            raise _refused(url, "pgbouncer must be true or false")
        given["pgbouncer"] = "on" if given["pgbouncer"] == "true" else "off"
    for theirs, ours in _PRISMA_OPTIONS.items():
        if theirs in given and given.setdefault(ours, given[theirs]) != given[theirs]:
            raise _refused(url, f"{theirs} and {ours} mean the same, and must not differ")
    schema = given.get("schema", "flowfabric")
    if not _SCHEMA.fullmatch(schema):
        raise _refused(url, "schema must be 1 to 48 small letters, digits and underscores, and no pg_ name")
    query = urlencode({name: value for name, value in given.items() if name in PARAMETERS}, quote_via=quote)
    store = PostgresStore(
        f"postgresql://{parts.netloc}{parts.path}{'?' if query else ''}{query}",
        direct_url=given.get("direct_url"),
        schema=schema,
        required_level=given.get("durability"),
        connections_max=_whole_number(url, given, "connections", 8),
        timeout_ms=_whole_number(url, given, "timeout_ms", 30_000),
        pooler=_switch(url, given, "pooler", "off") if "pooler" in given else None,
        listen=_switch(url, given, "listen", "on"),
    )
    store.settings.links()  # refuses what cannot be applied
    return store


def _valkey_store(url: str) -> Store:
    try:
        from flowfabric.stores.valkey import Settings, ValkeyStore
    except ModuleNotFoundError as missing:
        raise StoreUnusable(
            f"{missing.name} is not installed. Install flowfabric[valkey] to use Valkey."
        ) from missing
    parts = _server_url(url)
    has_sentinels = parts.scheme.endswith("+sentinel")
    known = sorted(VALKEY_OPTIONS + SENTINEL_OPTIONS) if has_sentinels else VALKEY_OPTIONS
    options, database = _options(url, parts.query, known), parts.path.removeprefix("/") or "0"
    if "," in parts.netloc.rpartition("@")[2]:
        raise _refused(url, "name one host, and the others with ?seeds=host:port,other:port")
    if has_sentinels and (not options.get("primary") or "socket" in options):
        raise _refused(
            url, "name a Sentinel's host and the primary, as in valkey+sentinel://host?primary=name"
        )
    if not parts.scheme.startswith("valkeys") and options.keys() & {"ca_file", "cert_file", "key_file"}:
        raise _refused(url, "ca_file, cert_file and key_file need TLS: begin the URL with valkeys")
    if not _PREFIX.fullmatch(options.get("prefix", "ff")):
        raise _refused(url, "prefix must be 1 to 48 small letters, digits and underscores")
    if not (database.isascii() and database.isdigit()):
        raise _refused(url, "the database must be a number, as in valkey://localhost:6379/0")
    return ValkeyStore(
        Settings(
            host=parts.hostname or "localhost",
            port=_port(url, 26379 if has_sentinels else 6379),
            socket=options.get("socket"),
            database=int(database),
            username=unquote(parts.username) if parts.username else None,
            password=None if parts.password is None else unquote(parts.password),
            cluster=parts.scheme.endswith("+cluster"),
            primary=options.get("primary"),
            sentinel_username=options.get("sentinel_username"),
            sentinel_password=options.get("sentinel_password"),
            seeds=tuple(_seeds(url, options.get("seeds"))),
            shards=_whole_number(url, options, "shards", 0) or None,
            tls=parts.scheme.startswith("valkeys"),
            ca_file=options.get("ca_file"),
            cert_file=options.get("cert_file"),
            key_file=options.get("key_file"),
            prefix=options.get("prefix", "ff"),
            timeout_ms=_whole_number(url, options, "timeout_ms", 30_000),
            durability=options.get("durability"),
            replicas=_whole_number(url, options, "replicas", 0),
        )
    )


def _server_url(url: str) -> SplitResult:
    """Split the URL of a database server. An unescaped password would else be shown as host or path."""
    try:
        parts = urlsplit(url)
    except ValueError:
        parts = None
    if parts is not None and not parts.fragment:
        names = "".join(option.partition("=")[0] for option in parts.query.split("&"))
        has_password_and_host = ":" in parts.netloc and "@" in parts.path + names
        if not has_password_and_host:
            return parts
    rule = "the characters / ? # [ ] and @ of a user, password or option must be percent-encoded, as in %2F"
    raise InvalidInput(field="url", value=repr(f"{url.partition('://')[0]}://…"), rule=rule)


def _options(url: str, query: str, known: Sequence[str], of_driver: Sequence[str] = ()) -> dict[str, str]:
    pairs = parse_qsl(query, keep_blank_values=True)
    given = dict(pairs)
    if unknown := given.keys() - {*known, *of_driver}:
        raise _refused(url, f"unknown option {min(unknown)!r}; known: {', '.join(known)}")
    for name, value in pairs:
        if given[name] != value:
            raise _refused(url, f"{name} is given twice, with different values")
    if given.get("durability") not in (None, *DURABILITY_LEVELS):
        raise _refused(url, f"durability must be one of {', '.join(DURABILITY_LEVELS)}")
    return given


def _seeds(url: str, text: str | None) -> Iterator[tuple[str, int]]:
    for seed in text.split(",") if text else ():
        host, _, port = seed.rpartition(":")
        if not (host and port.isascii() and port.isdigit() and int(port) < 2**16):
            raise _refused(url, "seeds must look like host:6379,other:6379")
        yield host.strip("[]"), int(port)


def _port(url: str, default: int) -> int:
    try:
        return urlsplit(url).port or default
    except ValueError:
        raise _refused(url, "the port must be a number up to 65535") from None


def _whole_number(url: str, options: dict[str, str], name: str, default: int) -> int:
    text = options.get(name)
    if text is None:
        return default
    if not (text.isascii() and text.isdigit() and int(text) > 0):
        raise _refused(url, f"{name} must be a whole number above 0")
    return int(text)


def _switch(url: str, options: dict[str, str], name: str, default: str) -> bool:
    text = options.get(name, default)
    if text not in ("on", "off"):
        raise _refused(url, f"{name} must be on or off")
    return text == "on"


def _refused(url: str, rule: str) -> InvalidInput:
    shown = urlsplit(url)
    host = shown.netloc.rpartition("@")[2]
    return InvalidInput(field="url", value=repr(f"{shown.scheme}://{host}{shown.path}"), rule=rule)
