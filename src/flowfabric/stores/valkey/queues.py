"""Reading and reserving the first rows of queues in Valkey; see ``stores.base.Take``."""

import asyncio
import heapq
from contextlib import suppress
from itertools import islice
from typing import Any

from flowfabric import errors
from flowfabric.core.indexes import ELIGIBLE
from flowfabric.core.records import Execution, Key, Payload, Record, key_for
from flowfabric.stores.base import ROWS_RESERVED_MS, SMALL_BYTES_MAX, RecordStore, Take, Taken
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.connection import Command
from flowfabric.stores.valkey.keys import Keys, Shards, row_member, row_of, row_range
from flowfabric.stores.valkey.library import library
from flowfabric.stores.valkey.records import loaded_row


def taken(reply: list[Any]) -> Taken:
    """Decode the reply to a queue read that ``take_call`` built."""
    contended, stored, executions, inputs = reply
    result = Taken([row_of(row) for row in stored], [], contended)
    for (_, member), execution, payload in zip(result.rows, executions, inputs, strict=False):
        try:
            result.records.append(loaded_row(f"{Execution.KIND}/{member}", execution))
            if 0 < len(payload) <= SMALL_BYTES_MAX:
                result.records.append(loaded_row(f"{Payload.KIND}/{member}", payload))
        except errors.StoreCorrupt:
            # Skip a corrupt record, so that other claims do not fail. The error is reported when its
            # execution is claimed.
            continue
    return result


async def take_from_shards(
    store: RecordStore, client: Client, shards: Shards, takes: list[Take]
) -> list[Taken]:
    """Read each queue from all shards and merge the rows, then reserve the first rows in their shards.

    The execution records are read separately, because in a cluster a Lua function should access only the keys
    passed to it.
    """

    async def merged(take: Take, records: int) -> Taken:
        peek = take._replace(reserves=False)
        replies = await client.read_each([(shard.slot, take_call(shard, peek)) for shard in shards.all])
        rows = _first_rows(replies, take.limit)
        if take.reserves and len(rows) == take.limit:
            counts = [sum(row <= rows[-1] for row in reply[1]) for reply in replies]
            parts = [(shard, count) for shard, count in zip(shards.all, counts, strict=True) if count]
            calls = [(shard.slot, take_call(shard, take._replace(limit=count))) for shard, count in parts]
            reserved = _first_rows(await client.read_each(calls), take.limit)
            # If the second read returned fewer rows, keep the rows of the first read. A short result
            # would wrongly indicate that the queue is exhausted.
            rows = reserved if len(reserved) == take.limit else rows
        result = Taken([row_of(row) for row in rows], [], max(reply[0] for reply in replies))
        if members := [member for _, member in result.rows[:records]]:
            # A corrupt record is reported later, when its execution is claimed.
            with suppress(errors.StoreCorrupt):
                result.records.extend(await _records(store, client, shards, members))
        return result

    return await asyncio.gather(*(merged(take._replace(records=0), take.records) for take in takes))


async def _records(
    store: RecordStore, client: Client, shards: Shards, members: list[str]
) -> list[tuple[Key, int, Record | None]]:
    """Load execution records and their small inputs. This also reads the clocks of the records' shards."""
    inputs = {key_for(Payload, member): shards.of(member) for member in members}
    loaded, stored = await asyncio.gather(
        store.load([key_for(Execution, member) for member in members]),
        client.read_each(
            [
                (shard.slot, ("GETRANGE", shard.record(key), 0, SMALL_BYTES_MAX))
                for key, shard in inputs.items()
            ]
        ),
    )
    pairs = zip(inputs, stored, strict=True)
    small = [loaded_row(key, data) for key, data in pairs if 0 < len(data) <= SMALL_BYTES_MAX]
    return [*loaded.rows, *small]


def _first_rows(replies: list[Any], limit: int) -> list[bytes]:
    return list(islice(heapq.merge(*(reply[1] for reply in replies)), limit))


def take_call(shard: Keys, take: Take) -> Command:
    """Build the Valkey command for a queue read (``Take``).

    The command is safe to send twice, so it is treated as a read even if it reserves rows.
    """
    rows = row_range(take.scope, take.after, None, descending=False)
    verb, function = ("FCALL", "take_and_reserve") if take.reserves else ("FCALL_RO", "take")
    return (
        *(verb, library().function(function), 2, shard.index(ELIGIBLE), shard.row_reservations(take.scope)),
        *(rows.start, rows.end, take.limit, take.taker, ROWS_RESERVED_MS if take.reserves else 0),
        *(take.records, len(row_member(take.scope, 0, "")) + 1),
        *(shard.record(key_for(Execution, "")), shard.record(key_for(Payload, "")), SMALL_BYTES_MAX),
    )
