"""What an acknowledged commit survives on this server, and whether the server fits at all."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric import errors
from flowfabric.stores.base import Durability
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.identity import info_fields, require_kind
from flowfabric.stores.valkey.keys import Keys, Shards
from flowfabric.stores.valkey.library import library
from flowfabric.stores.valkey.settings import CLUSTER_SHARDS
from flowfabric.stores.valkey.upgrade import (
    EARLIER_STATES,
    FORMAT_1_LAYOUT,
    FORMAT_2_STATE,
    LAYOUT,
    move_state,
    upgrade,
)
from flowfabric.util.addresses import is_loopback

if TYPE_CHECKING:
    from flowfabric.stores.valkey.settings import Settings

LEVEL_UNLESS_STATED: Final = "D1"
HIDDEN: Final = "hidden"
"""Stands for a setting that the server does not show."""
PATCHED: Final = ((8, 0, 8), (8, 1, 7), (9, 0, 4), (9, 1, 2))
"""The first version of each line without a known security hole."""

_logger = logging.getLogger("flowfabric.stores")

_TOLD: Final = ("valkey_version", "server_mode", "role", "connected_slaves")
_CONFIGURED: Final = (
    "appendonly",
    "appendfsync",
    "no-appendfsync-on-rewrite",
    "maxmemory",
    "maxmemory-policy",
)


async def attest(client: Client, required_level: str) -> Durability:
    """Read back the settings of every primary and name the durability level that they all give.

    Raises:
        StoreUnusable: a server is no Valkey, too old, evicts keys, has fewer replicas than asked for, or
            gives less than the required level; it is part of a cluster and the URL says it is not; or it
            hides its settings and the URL states no level.
        StoreUnreachable: a server is a replica.
    """
    stated = client.settings.durability
    servers = await _read_settings(client)
    for place, shown in servers:
        _require_fit(place, shown, client.settings)
    place, lowest = min(servers, key=lambda server: _level_of(server[1], stated))
    level = _level_of(lowest, stated)
    if level < required_level:
        raise errors.StoreUnusable(
            f"{place} gives durability level {level}, but {required_level} is required "
            f"(appendonly={lowest['appendonly']}, appendfsync={lowest['appendfsync']}, "
            f"no-appendfsync-on-rewrite={lowest['no-appendfsync-on-rewrite']}). "
            "D1 takes `appendonly yes`, D2 also `appendfsync always` and `no-appendfsync-on-rewrite no`. "
            f"Set them, or require less with ?durability={level}."
        )
    settings = {name: lowest[name] for name in (*_TOLD, *_CONFIGURED)}
    settings |= {"primaries": str(len(servers)), "replicas_awaited": str(client.settings.replicas)}
    return Durability(level=level, store="valkey", settings=settings)


def warn_of_risks(settings: Settings, version: str) -> None:
    """Report what is no reason to refuse a server, but one to do something soon.

    Args:
        settings: how it is reached.
        version: what it runs.
    """
    if settings.socket is None and not settings.tls and not is_loopback(settings.host):
        _logger.warning(
            "what is sent to %s, passwords included, can be read on the way. Use valkeys:// and TLS.",
            settings.place,
        )
    numbers = tuple(int(part) for part in version.split(".") if part.isascii() and part.isdigit())
    patched = next((least for least in PATCHED if least[:2] == numbers[:2]), numbers)
    if numbers < patched:
        _logger.warning(
            "%s runs Valkey %s, which has known security holes. Upgrade to %s.",
            settings.place,
            version,
            ".".join(map(str, patched)),
        )


async def _read_settings(client: Client) -> list[tuple[str, dict[str, str]]]:
    """For every primary its name in errors, what it tells of itself, and how it is configured.

    Hosted services rename or deny ``CONFIG``. Then ``INFO`` still shows some of the settings.
    """
    sections = ("server", "replication", "memory", "persistence")
    told = await client.read_everywhere(*(("INFO", section) for section in sections))
    try:
        configured = dict(await client.read_everywhere(("CONFIG", "GET", *_CONFIGURED)))
    except errors.StoreError as error:
        if error.retryable:
            raise
        configured = {}
    servers = []
    for place, info in told:
        fields = dict.fromkeys(_TOLD, "") | dict.fromkeys(_CONFIGURED, HIDDEN) | info_fields(info)
        fields["appendonly"] = {"0": "no", "1": "yes"}.get(fields.get("aof_enabled", ""), HIDDEN)
        fields["maxmemory-policy"] = fields.get("maxmemory_policy", HIDDEN)
        values = [value.decode() for reply in configured.get(place, ()) for value in reply]
        servers.append((place, fields | dict(zip(values[::2], values[1::2], strict=True))))
    return servers


def _require_fit(place: str, shown: dict[str, str], settings: Settings) -> None:
    require_kind(place, shown, msgspec.structs.replace(settings, primary=None))
    if shown["server_mode"] == "cluster" and not settings.cluster:
        raise errors.StoreUnusable(
            f"{place} is part of a cluster. Use a URL that begins with valkey+cluster:// or valkeys+cluster://."
        )
    if shown["role"] != "master":
        raise errors.StoreUnreachable(f"{place} accepts no writes: it is a replica. Connect to the primary.")
    if int(shown["connected_slaves"] or 0) < settings.replicas:
        raise errors.StoreUnusable(
            f"{place} has {shown['connected_slaves']} replicas, but commits are to wait for "
            f"{settings.replicas}. Connect more replicas, or wait for fewer."
        )
    if shown["maxmemory-policy"] not in ("noeviction", HIDDEN):
        raise errors.StoreUnusable(
            f"{place} evicts keys when its memory is full "
            f"(maxmemory-policy={shown['maxmemory-policy']}). Set maxmemory-policy to noeviction."
        )
    if settings.durability is None and _hides_durability(shown):
        raise errors.StoreUnusable(
            f"{place} does not let its settings be read, so its durability is unknown. Allow the user "
            "CONFIG GET, or state the level that the server gives in the URL, as in ?durability=D1."
        )


def _level_of(shown: dict[str, str], stated: str | None) -> str:
    """The durability level: the stated one where settings are hidden, unless the others rule it out.

    Replicas are shown, but promise nothing more: they may lag behind.
    """
    # While the file is rewritten, which may take long, the server can be told to wait for no disk.
    if shown["appendonly"] == "no":
        highest = "D0"
    elif shown["appendfsync"] in ("always", HIDDEN) and shown["no-appendfsync-on-rewrite"] != "yes":
        highest = "D2"
    else:
        highest = "D1"
    return min(highest, stated or "D0") if _hides_durability(shown) else highest


def _hides_durability(shown: dict[str, str]) -> bool:
    return HIDDEN in (shown["appendonly"], shown["appendfsync"], shown["no-appendfsync-on-rewrite"])


async def prepare(client: Client, *, allow_clock_offset: bool) -> Shards:
    """Load the library, and make the store if it is not there. Returns the shards that it has.

    Raises:
        StoreUnusable: the store was made by a newer program, has another number of shards than asked
            for, or its clock was moved by a test.
        StoreError: a server refused.
    """
    settings = client.settings
    await client.load_library()
    home = Keys(settings.prefix, 0)
    reading = ("HMGET", home.state, "layout", "shards", "clock_offset_ms")
    [[layout, shards, offset_ms]] = await client.read(home.slot, reading)
    if layout is None:
        for name in (*EARLIER_STATES, FORMAT_2_STATE):
            with suppress(errors.StoreCorrupt):  # it was moved
                [before] = await client.read(home.slot, ("HMGET", home.tag + name, "layout", "shards"))
                if all(before):  # refused before its programs are locked out
                    _require_layout(int(before[0]), int(before[1]), settings)
        await move_state(client, home)
        [[layout, shards, offset_ms]] = await client.read(home.slot, reading)
    if layout is None or shards is None:
        # Not in any case: a server whose memory is full refuses it, and work has to end there.
        wanted = settings.shards or (CLUSTER_SHARDS if settings.cluster else 1)
        making = [("HSETNX", home.state, "shards", wanted), ("HSETNX", home.state, "layout", LAYOUT)]
        await client.write(home.slot, *making)
        [[layout, shards, offset_ms]] = await client.read(home.slot, reading)
    _require_layout(int(layout), int(shards), settings)
    if int(offset_ms or 0) and not allow_clock_offset:
        raise errors.StoreUnusable(
            f"the clock of {settings.place} was set {int(offset_ms)} ms off by a test. "
            "Use a prefix that no test has touched."
        )
    found = Shards(settings.prefix, int(shards))
    if int(layout) < LAYOUT:
        await upgrade(client, found, int(layout))
    return found


def _require_layout(layout: int, shards: int, settings: Settings) -> None:
    if not FORMAT_1_LAYOUT <= layout <= LAYOUT:
        raise errors.StoreUnusable(
            f"{settings.place} has layout {layout}, but this program knows layout {LAYOUT}. "
            "Use the program that made it, or another prefix."
        )
    if settings.shards not in (None, shards):
        raise errors.StoreUnusable(
            f"{settings.place} was made with {shards} shards, but {settings.shards} are asked for. "
            "Leave ?shards= out, or use another prefix: the number cannot be changed."
        )


async def pending(settings: Settings) -> tuple[str, ...]:
    """What the server still lacks: the library of this program, unless it is there.

    Raises:
        StoreError: the server cannot be reached or refuses us.
    """
    client = Client(settings)
    client.open()
    try:
        return () if await client.has_library() else (f"functions {library().digest}",)
    finally:
        client.close()


async def migrate(settings: Settings) -> tuple[str, ...]:
    """Load the library of this program if the server lacks it. Others stay beside it.

    Raises:
        StoreError: the server cannot be reached or refuses us.
    """
    loaded = await pending(settings)
    client = Client(settings)
    client.open()
    try:
        await client.load_library()
    finally:
        client.close()
    return loaded
