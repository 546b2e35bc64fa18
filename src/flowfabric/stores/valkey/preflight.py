"""Checks of a Valkey server's version, configuration and durability level, and set-up of the store."""

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final, NamedTuple

import msgspec

from flowfabric import errors
from flowfabric.stores.base import Durability
from flowfabric.stores.formats import STORE_FORMAT, needs_migration
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.copy import require_no_fence
from flowfabric.stores.valkey.errors import NOT_ALLOWED
from flowfabric.stores.valkey.identity import info_fields, require_kind
from flowfabric.stores.valkey.keys import STATE, Keys, Shards
from flowfabric.stores.valkey.library import library
from flowfabric.stores.valkey.settings import CLUSTER_SHARDS, Settings
from flowfabric.stores.valkey.upgrade import (
    EARLIER_STATES,
    FORMAT_1_LAYOUT,
    FORMAT_4_LAYOUT,
    FORMAT_4_STATE,
    FORMAT_5_STATE,
    FORMAT_6_STATE,
    LAYOUT,
    READABLE_LAYOUTS,
    STATES,
    later_formats,
    move_state,
    upgrade,
    use_earlier_library,
)
from flowfabric.util.addresses import is_loopback
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

NEW_STORE_LEVEL: Final = "D2"
EXISTING_STORE_LEVEL: Final = "D1"
"""The levels that are required if the URL states none. A refusal must not cut off runs that are stored."""
HIDDEN: Final = "hidden"
"""The placeholder value for a setting that the server does not reveal."""
PATCHED: Final = ((8, 0, 8), (8, 1, 7), (9, 0, 4), (9, 1, 2))
"""The first version without known vulnerabilities in each Valkey release series."""

_logger = logging.getLogger("flowfabric.stores")

_INFO_FIELDS: Final = ("valkey_version", "server_mode", "role", "connected_slaves")
_CONFIG_FIELDS: Final = (
    "appendonly",
    "appendfsync",
    "no-appendfsync-on-rewrite",
    "maxmemory",
    "maxmemory-policy",
)
_LEVEL_SETTINGS: Final = {
    "D1": {"appendonly": "yes"},
    "D2": {"appendonly": "yes", "appendfsync": "always", "no-appendfsync-on-rewrite": "no"},
}
_LOSSES: Final = {"D0": "a restart of the server loses runs", "D1": "a power failure loses recent commits"}


async def attest(client: Client, required_level: str | None) -> Durability:
    """Read the settings of every primary and return the lowest durability level among them.

    Args:
        client: the connection to the servers.
        required_level: the lowest acceptable level. None means D2 for a new store, and else D1.

    Raises:
        StoreUnusable: a server is of another kind, is too old, evicts keys, has too few replicas, or provides
            less than the required level; it is a cluster node but the URL is not a cluster URL; or it hides
            its settings and the URL states no level.
        StoreUnreachable: a server is a replica.
    """
    stated = client.settings.durability
    servers = await _read_settings(client)
    for label, fields in servers:
        _require_primary(label, fields, client.settings)
    lowest = min((fields for _, fields in servers), key=lambda fields: _level_of(fields, stated))
    level = _level_of(lowest, stated)
    if required_level is None:
        is_existing = level < NEW_STORE_LEVEL and await _read_layout(client) is not None
        required_level = EXISTING_STORE_LEVEL if is_existing else NEW_STORE_LEVEL
    problems = [
        f"{label} {problem}"
        for label, fields in servers
        for problem in _problems(fields, client.settings, required_level, level)
    ]
    if problems:
        raise errors.StoreUnusable(" ".join(problems))
    settings = {name: lowest[name] for name in (*_INFO_FIELDS, *_CONFIG_FIELDS)}
    if not lowest["valkey_version"]:
        settings["redis_version"] = lowest["redis_version"]
    settings |= {"primaries": str(len(servers)), "replicas_awaited": str(client.settings.replicas)}
    return Durability(level=level, store="valkey", settings=settings)


def warn_of_risks(settings: Settings, version: str) -> None:
    """Log a warning for an unencrypted remote connection, and for a server with known vulnerabilities.

    Args:
        settings: the connection settings.
        version: the server's Valkey version, which is empty for Redis.
    """
    if settings.socket is None and not settings.tls and not is_loopback(settings.host):
        warn(
            _logger,
            Code.TRAFFIC_UNENCRYPTED,
            f"traffic to {settings.label}, passwords included, can be intercepted",
            f"Use {settings.product}s:// and TLS",
        )
    numbers = tuple(int(part) for part in version.split(".") if part.isascii() and part.isdigit())
    patched = next((least for least in PATCHED if least[:2] == numbers[:2]), numbers)
    if numbers < patched:
        warn(
            _logger,
            Code.VERSION_OUTDATED,
            f"{settings.label} runs Valkey {version}, which has known security holes",
            f"Upgrade to {'.'.join(map(str, patched))}",
        )


async def _read_settings(client: Client) -> list[tuple[str, dict[str, str]]]:
    """Return the display name and the ``INFO`` and ``CONFIG`` fields of every primary.

    Hosted services may rename or deny ``CONFIG``. ``INFO`` then still shows some of the settings.
    """
    sections = ("server", "replication", "memory", "persistence")
    info_replies = await client.read_everywhere(*(("INFO", section) for section in sections))
    try:
        configured = dict(await client.read_everywhere(("CONFIG", "GET", *_CONFIG_FIELDS)))
    except errors.StoreError as error:
        if error.retryable:
            raise
        configured = {}
    servers = []
    for label, info in info_replies:
        fields = dict.fromkeys(_INFO_FIELDS, "") | dict.fromkeys(_CONFIG_FIELDS, HIDDEN) | info_fields(info)
        fields["appendonly"] = {"0": "no", "1": "yes"}.get(fields.get("aof_enabled", ""), HIDDEN)
        fields["maxmemory-policy"] = fields.get("maxmemory_policy", HIDDEN)
        values = [value.decode() for reply in configured.get(label, ()) for value in reply]
        servers.append((label, fields | dict(zip(values[::2], values[1::2], strict=True))))
    return servers


def _require_primary(label: str, fields: dict[str, str], settings: Settings) -> None:
    require_kind(label, fields, msgspec.structs.replace(settings, primary=None))
    if fields["server_mode"] == "cluster" and not settings.cluster:
        raise errors.StoreUnusable(
            f"{label} is part of a cluster. Use a URL that begins with {settings.product}+cluster:// or "
            f"{settings.product}s+cluster://."
        )
    if fields["role"] != "master":
        raise errors.StoreUnreachable(f"{label} is read-only: it is a replica. Connect to the primary.")


def _problems(
    fields: dict[str, str], settings: Settings, required_level: str, lowest_level: str
) -> list[str]:
    """Describe all that a primary lacks, each with its remedies, as sentences that follow the server's name.

    The level that they offer for the URL is ``lowest_level``, which all primaries provide.
    """
    problems = []
    if settings.durability is None and _hides_durability(fields):
        persistence = "`appendonly yes` and " if fields["appendonly"] == "no" else ""
        problems.append(
            f"does not allow reading its settings, so its durability is unknown. Set {persistence}"
            "`appendfsync always`, and allow the user to run CONFIG GET, or state the server's level in the "
            "URL: ?durability=D2 if it has `appendfsync always`, ?durability=D1 if only `appendonly yes`."
        )
    elif (level := _level_of(fields, settings.durability)) < required_level:
        needed = _LEVEL_SETTINGS[required_level]
        lacking = [name for name, value in needed.items() if fields[name] not in (value, HIDDEN)]
        found = ", ".join(f"{name}={fields[name]}" for name in lacking)
        changes = " and ".join(f"`{name} {needed[name]}`" for name in lacking)
        problems.append(
            f"gives durability level {level}, but {required_level} is required ({found}). Set {changes}, or "
            f"add ?durability={lowest_level} to the URL to accept that {_LOSSES[lowest_level]}."
        )
    if fields["maxmemory-policy"] not in ("noeviction", HIDDEN):
        problems.append(
            f"evicts keys when its memory is full (maxmemory-policy={fields['maxmemory-policy']}). "
            "Set `maxmemory-policy noeviction`, which every level needs."
        )
    if int(fields["connected_slaves"] or 0) < settings.replicas:
        problems.append(
            f"has {fields['connected_slaves']} replicas, but commits must wait for {settings.replicas}. "
            "Connect more replicas, or lower ?replicas= in the URL."
        )
    return problems


def _level_of(fields: dict[str, str], stated: str | None) -> str:
    """Return a server's durability level. Replicas do not increase the level, because they may lag.

    If the server hides some settings, return the level stated in the URL, unless the visible settings show
    that the real level is lower.
    """
    # no-appendfsync-on-rewrite disables fsync while the append-only file is rewritten, which can take a long
    # time.
    if fields["appendonly"] == "no":
        highest = "D0"
    elif fields["appendfsync"] in ("always", HIDDEN) and fields["no-appendfsync-on-rewrite"] != "yes":
        highest = "D2"
    else:
        highest = "D1"
    return min(highest, stated or "D0") if _hides_durability(fields) else highest


def _hides_durability(fields: dict[str, str]) -> bool:
    return HIDDEN in (fields["appendonly"], fields["appendfsync"], fields["no-appendfsync-on-rewrite"])


class StoredLayout(NamedTuple):
    """The fields of the home shard's state that describe a store, and the name of that state's key."""

    state: str
    layout: int
    shards: int
    clock_offset_ms: int


async def prepare(
    client: Client, *, allow_clock_offset: bool, for_reading: bool = False, is_durable: bool = True
) -> Shards:
    """Load the Lua library, create the store if needed, and return its shards.

    Servers that are not durable are expected to restart empty, so a missing shard is accepted on them.

    Raises:
        StoreCorrupt: some of the store's shards are missing.
        StoreUnusable: the store was created by a newer FlowFabric version, has a different number of shards
            than requested, has a clock that was shifted by a test, or needs a migration.
        StoreError: a server rejected a command.
    """
    settings = client.settings
    stored = await _read_layout(client)
    is_earlier = stored is not None and stored.layout != LAYOUT
    if stored is not None and is_earlier:
        is_readable = READABLE_LAYOUTS.get(stored.state) == stored.layout
        if not (for_reading and is_readable):
            raise needs_migration(settings.label)
    try:
        await client.load_library()
    except errors.StoreUnusable, errors.StoreFull:
        if not (is_earlier and await use_earlier_library(client)):
            raise
    if stored is None:
        # Write only if the store is new. A server that is out of memory rejects writes, but an existing store
        # must still open on it so that running work can finish.
        shard_count = settings.shards or (CLUSTER_SHARDS if settings.cluster else 1)
        home, *others = Shards(settings.prefix, shard_count).all
        if is_durable:
            await _require_unused(client, shard_count)
        await move_state(client, home)
        for shard in others:  # A copy may have created and fenced the store meanwhile.
            await client.write(shard.slot, ("HSETNX", shard.state, "layout", LAYOUT))
        if not is_durable:
            # The store may have existed before a restart. An unknown history makes its counters skip ahead.
            await client.write(home.slot, ("HSET", home.state, "history", "unknown"))
        commands = [("HSETNX", home.state, "shards", shard_count), ("HSETNX", home.state, "layout", LAYOUT)]
        await client.write(home.slot, *commands)
        stored = await _read_layout(client)
        assert stored is not None
    if stored.clock_offset_ms and not allow_clock_offset:
        raise errors.StoreUnusable(
            f"the clock of {settings.label} was shifted by {stored.clock_offset_ms} ms in a test. "
            "Use a prefix that no test has used."
        )
    shards = Shards(settings.prefix, stored.shards, state=stored.state)
    marked = shards.all[1:] if is_durable and stored.layout >= FORMAT_4_LAYOUT else []
    for shard, layout in zip(marked, await _read_field(client, marked, "layout"), strict=True):
        if layout is None:
            raise _missing_shard(settings, shard, f"layout {stored.layout}")
    return shards


async def _require_unused(client: Client, shard_count: int) -> None:
    """Raise ``StoreCorrupt`` if a store looks new only because its home shard is missing."""
    for state in (STATE, FORMAT_6_STATE, FORMAT_5_STATE, FORMAT_4_STATE):
        home, *others = Shards(client.settings.prefix, shard_count, state=state).all
        # Read the layout again, because another process may have created and used the store meanwhile.
        counters = await _read_field(client, others, "commits")
        if any(counter and counter.isdigit() for counter in counters) and not await _read_layout(client):
            fields = f"layout {READABLE_LAYOUTS[state]} shards {shard_count}"
            raise _missing_shard(client.settings, home, fields)


async def _read_field(client: Client, shards: Sequence[Keys], field: str) -> list[bytes | None]:
    """Read one field of each shard's state."""
    replies = await client.read_each([(shard.slot, ("HMGET", shard.state, field)) for shard in shards])
    return [value for [value] in replies]


def _missing_shard(settings: Settings, shard: Keys, fields: str) -> errors.StoreCorrupt:
    return errors.StoreCorrupt(
        f"{settings.label} lacks shard {shard.shard}: the server that owns slot {shard.slot} does not have "
        "its data. Restore a backup with each slot on the server that owned it then. To continue without "
        f"the shard's runs, send `HSET {shard.state} {fields}`."
    )


async def _read_layout(client: Client) -> StoredLayout | None:
    """Read and validate the layout of a store of any format. Return None if there is no store."""
    home = Keys(client.settings.prefix, 0)

    async def read(state: str) -> StoredLayout | None:
        reading = ("HMGET", home.tag + state, "layout", "shards", "clock_offset_ms")
        [[layout, shards, offset_ms]] = await client.read(home.slot, reading)
        if not (layout and shards and shards.isdigit()):
            return None
        return StoredLayout(state, int(layout), int(shards), int(offset_ms or 0))

    stored = await read(STATE)
    if stored is None:
        # A concurrent upgrade moves the state from older keys to newer ones, and leaves a layout number
        # behind that is ahead of the data. So read the keys in that order, and let the last one count.
        for state in EARLIER_STATES:
            with suppress(errors.StoreCorrupt):  # These keys have another type once they were moved.
                stored = await read(state) or stored
        for state in STATES:
            stored = await read(state) or stored
    # The current layout number at an older key only locks out older versions, while a store is being created.
    if stored is None or (stored.layout == LAYOUT and stored.state != STATE):
        return None
    await require_no_fence(client, stored.layout)
    _require_layout(stored.layout, stored.shards, client.settings)
    return stored


def _require_layout(layout: int, shards: int, settings: Settings) -> None:
    if not FORMAT_1_LAYOUT <= layout <= LAYOUT:
        raise errors.StoreUnusable(
            f"{settings.label} was written by a newer version of FlowFabric (its layout is {layout}, but "
            f"this version supports up to {LAYOUT}). Upgrade FlowFabric, or choose another prefix."
        )
    if settings.shards not in (None, shards):
        raise errors.StoreUnusable(
            f"{settings.label} was made with {shards} shards, but {settings.shards} are asked for. The "
            "number of shards cannot be changed, so remove ?shards= from the URL or use another prefix."
        )


async def store_format(settings: Settings) -> int | None:
    """Return the format of the server's store with this prefix, or None if it has none.

    Raises:
        StoreError: as for ``pending``.
    """
    with closing(Client(settings)) as client:
        client.open()
        stored = await _read_layout(client)
    return None if stored is None else STORE_FORMAT - len(later_formats(stored.layout))


async def pending(settings: Settings) -> tuple[str, ...]:
    """Describe this version's Lua library if the server lacks it, and the store's upgrade if it needs one.

    Raises:
        StoreError: the server is unreachable or rejects the connection, or the store has a later format.
    """
    return await _migrations(settings, apply=False)


async def migrate(settings: Settings) -> tuple[str, ...]:
    """Load this version's Lua library and upgrade the store, as needed. Libraries of other versions are kept.

    Raises:
        StoreError: as for ``pending``.
    """
    return await _migrations(settings, apply=True)


async def _migrations(settings: Settings, *, apply: bool) -> tuple[str, ...]:
    with closing(Client(settings)) as client:
        client.open()
        steps = () if await client.has_library() else (f"functions {library().digest}",)
        if apply:
            await client.load_library()
        try:
            stored = await _read_layout(client)
        except errors.StoreUnusable as error:
            if not str(error.__cause__).startswith(NOT_ALLOWED):
                raise
            _logger.warning(
                "this user may not read the store %s, so its format is neither checked nor migrated. "
                "Run `flowfabric migrate` again as the workers' user.",
                settings.label,
            )
            return steps
        if stored is None or stored.layout == LAYOUT:
            return steps
        if apply:
            await upgrade(client, Shards(settings.prefix, stored.shards), stored.layout)
        return *steps, *(f"store format {number}" for number in later_formats(stored.layout))
