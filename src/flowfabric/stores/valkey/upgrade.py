"""Converting a store of format 1 or 2 to format 3. Records stay as they are.

First the state of every shard is moved, so that an older program that still runs fails before it writes. That
is all for format 2. Format 1 had a stream of events for each family and an index for each kind of timer;
these are moved in small steps, each of which is atomic. The layout is raised last: after an interruption
whoever opens the store next goes on.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from flowfabric.core.events import Family
from flowfabric.core.indexes import DUE_EXECUTION, FLOW_RETENTION, FLOW_SCOPE, RETENTION
from flowfabric.stores.log import topics_of, unpack
from flowfabric.stores.valkey.keys import row_member, scope_range
from flowfabric.stores.valkey.records import Argument, encode, entry_number

if TYPE_CHECKING:
    from flowfabric.stores.valkey.client import Client
    from flowfabric.stores.valkey.keys import Keys, Shards

FORMAT_1_LAYOUT: Final = 2
FORMAT_2_LAYOUT: Final = 5
LAYOUT: Final = 6
"""How the keys are laid out. A program refuses a store with a layout that it does not know."""
EARLIER_STATES: Final = ("state", "counters")
"""The key of a shard's state in layouts 2 and 3. Only moving it stops programs that are running."""
FORMAT_2_STATE: Final = "shard"
"""The same in layouts 4 and 5."""
MOVED_AT_ONCE: Final = 500
FORMAT_1_TIMERS: Final = ("due_delay", "due_lease", "due_reclaim", "due_attempt", "due_deadline")

log = logging.getLogger("flowfabric.stores")


async def move_state(client: Client, shard: Keys) -> None:
    """Take over what earlier layouts have counted in a shard, if anything, and lock their programs out."""
    for name in EARLIER_STATES:
        await client.invoke(shard.slot, "move_state", [shard.state, shard.tag + name], [])
    await client.invoke(shard.slot, "retire_state", [shard.state, shard.tag + FORMAT_2_STATE], [LAYOUT])


async def upgrade(client: Client, shards: Shards, layout: int) -> None:
    """Bring a store of an earlier layout to this one."""
    for shard in shards.all:
        await move_state(client, shard)
    if layout < FORMAT_2_LAYOUT:
        log.warning("converting %s; this may take a minute", client.settings.place)
        for shard in shards.all:
            await _move_rows(client, shard)
        await _move_events(client, shards.home)
    await client.invoke(shards.home.slot, "set_layout", [shards.home.state], [LAYOUT])


async def _move_events(client: Client, home: Keys) -> None:
    """Make a log entry of each event in the streams of the families."""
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
    """Leave each execution only its first timer, and give the retention of flows an index of its own."""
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
