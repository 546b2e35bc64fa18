"""Upgrade of a Valkey store from storage formats 1 to 6 to format 7. Records are not changed.

First, each shard's state key is moved, so that an older FlowFabric version that is still running fails before
it writes. Formats 2 to 6 need nothing more. Format 1 had one event stream per family and one index per kind
of timer; these are converted in small atomic steps. The layout number is updated last, so that an interrupted
upgrade can be repeated.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise
from typing import Final

from flowfabric import errors
from flowfabric.core.earlier_retention import FLOW_SCOPE
from flowfabric.core.events import Family
from flowfabric.core.indexes import DUE_EXECUTION, FLOW_RETENTION, RETENTION
from flowfabric.stores.log import topics_of, unpack
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.keys import STATE, Keys, Shards, row_member, scope_range
from flowfabric.stores.valkey.library import Library
from flowfabric.stores.valkey.records import Argument, encode, entry_number

FORMAT_1_LAYOUT: Final = 2
FORMAT_2_LAYOUT: Final = 5
FORMAT_3_LAYOUT: Final = 6
FORMAT_4_LAYOUT: Final = 7
FORMAT_5_LAYOUT: Final = 8
FORMAT_6_LAYOUT: Final = 9
LAYOUT: Final = 10
"""The current version of the key layout. A store with an unknown layout is rejected."""
EARLIER_STATES: Final = ("state", "counters")
"""The names that the key of a shard's state had in versions 2 and 3 of the key layout.

Renaming that key is the only way to stop older FlowFabric versions that are still running.
"""
FORMAT_2_STATE: Final = "shard"
"""The name that the key of a shard's state had in versions 4 and 5 of the key layout."""
FORMAT_3_STATE: Final = "shard_state"
FORMAT_4_STATE: Final = "state_4"
FORMAT_5_STATE: Final = "state_5"
FORMAT_6_STATE: Final = "state_6"
STATES: Final = (FORMAT_2_STATE, FORMAT_3_STATE, FORMAT_4_STATE, FORMAT_5_STATE, FORMAT_6_STATE, STATE)
"""The keys through which an upgrade moves a shard's state, in order."""
READABLE_LAYOUTS: Final = {
    FORMAT_3_STATE: FORMAT_3_LAYOUT,
    FORMAT_4_STATE: FORMAT_4_LAYOUT,
    FORMAT_5_STATE: FORMAT_5_LAYOUT,
    FORMAT_6_STATE: FORMAT_6_LAYOUT,
    STATE: LAYOUT,
}
"""The layouts that can be read without an upgrade, by their state keys."""
NEEDS_NEWER: Final = "this store has format 7 (layout 10), so a newer FlowFabric is needed: 0.4.0 or later"
"""The text that replaces the number of shards in the retired state of format 6.

A process of that format quotes it when it fails to start. Its own message for a later layout would send the
operator to the version that created the store, or to another prefix.
"""
MOVED_AT_ONCE: Final = 500
FORMAT_1_TIMERS: Final = ("due_delay", "due_lease", "due_reclaim", "due_attempt", "due_deadline")

log = logging.getLogger("flowfabric.stores")
FORMAT_4_LIBRARY: Final = Library(digest="2fd8e004ffd4", source="")
"""The library of formats 3 and 4, whose reading functions equal the current ones."""
FORMAT_5_LIBRARY: Final = Library(digest="347b391d631b", source="")
"""The library of format 5, of which the same is true."""


def later_formats(layout: int) -> list[int]:
    """Return the store formats that a store with this layout has yet to reach.

    >>> later_formats(FORMAT_1_LAYOUT), later_formats(FORMAT_4_LAYOUT)
    ([2, 3, 4, 5, 6, 7], [5, 6, 7])
    """
    layouts = (FORMAT_2_LAYOUT, *READABLE_LAYOUTS.values())
    return [number for number, later in enumerate(layouts, 2) if later > layout]


async def move_state(client: Client, shard: Keys) -> None:
    """Move a shard's counters from any older state key to the current key, locking out older versions."""
    # The counters pass through the keys of formats 3 to 6. A process of those formats that starts meanwhile
    # would otherwise find no counters, and take the store for a new one.
    format_3_state = shard.tag + FORMAT_3_STATE
    for name in EARLIER_STATES:
        await client.invoke(shard.slot, "move_state", [format_3_state, shard.tag + name], [])
    for older, newer in pairwise(STATES):
        await client.invoke(shard.slot, "retire_state", [shard.tag + newer, shard.tag + older], [LAYOUT])
    if not shard.shard:
        with suppress(errors.StoreFull):  # A full server must still be migrated, so that work can free it.
            await client.write(shard.slot, ("HSET", shard.tag + FORMAT_6_STATE, "shards", NEEDS_NEWER))


async def use_earlier_library(client: Client) -> bool:
    """Let a client that cannot load functions read with the earlier ones, and return whether they exist."""
    for earlier in (FORMAT_5_LIBRARY, FORMAT_4_LIBRARY):
        client.library = earlier
        if await client.has_library():
            return True
    return False


async def upgrade(client: Client, shards: Shards, layout: int) -> None:
    """Upgrade a store from an earlier layout to the current layout."""
    for shard in shards.all:
        await move_state(client, shard)
    if layout < FORMAT_2_LAYOUT:
        log.warning(
            "converting %s to the current storage format; this may take a minute", client.settings.label
        )
        for shard in shards.all:
            await _move_rows(client, shard)
        await _move_events(client, shards.home)
    # From format 4 on, shards bring their marks along. Marking them again would hide a lost one.
    unmarked = shards.all[1:] if layout < FORMAT_4_LAYOUT else []
    await mark_shards(client, [*unmarked, shards.home])


async def mark_shards(client: Client, shards: Iterable[Keys]) -> None:
    """Write the current layout number to these shards, in order. A shard without any has been lost."""
    for shard in shards:
        await client.invoke(shard.slot, "set_layout", [shard.state], [LAYOUT])


async def _move_events(client: Client, home: Keys) -> None:
    """Convert each event in the format 1 per-family streams to a log entry."""
    for family in Family:
        stream = f"{home.tag}log:{family}"
        while page := (await client.read(home.slot, ("XRANGE", stream, "-", "+", "COUNT", MOVED_AT_ONCE)))[0]:
            listings: set[str] = set()
            arguments: list[Argument] = []
            for stored in page:
                data = stored[1][1]
                [event] = unpack(data)
                assert event is not None
                listings.add(f"{home.tag}told:{event.execution_id}")
                listings.add(f"{home.tag}told_in:{family}:{event.namespace}")
                arguments += [entry_number(stored), data, encode(topics_of([event]))]
            await client.invoke(
                home.slot, "move_events", [home.log, home.topics, stream, *listings], arguments
            )


async def _move_rows(client: Client, shard: Keys) -> None:
    """Convert a shard's indexes from storage format 1.

    The timer indexes are merged into one index, which keeps only each execution's earliest timer. The
    retention rows of flows move to an index of their own.
    """
    moves = [(index, "", DUE_EXECUTION) for index in FORMAT_1_TIMERS] + [
        (RETENTION, FLOW_SCOPE, FLOW_RETENTION)
    ]
    moved = f"{shard.tag}moved"
    for source, scope, target in moves:
        rows, keys = scope_range(scope), [shard.index(source), shard.index(target), moved]
        arguments: list[Argument] = [rows.start, rows.end, MOVED_AT_ONCE, len(row_member(scope, 0, "")) + 1]
        while await client.invoke(shard.slot, "move_rows", keys, arguments) != [0]:
            pass
    await client.write(shard.slot, ("UNLINK", moved))
