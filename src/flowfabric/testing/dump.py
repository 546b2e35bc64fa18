"""Everything a store holds, in a form that two stores can be compared by."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from flowfabric.core.records import Execution, Key, Record, StreamMeta
from flowfabric.core.streams import stream_keys
from flowfabric.stores.scan import all_events, all_frames, all_rows, key_pages

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from flowfabric.stores.base import Store


Dump = dict[str, Any]


async def dump(store: Store) -> Dump:
    """All records, index rows, events and frames, as builtins.

    Versions are left out: they say how often a store has committed, not what. Frames are found
    through the records of their streams.
    """
    records = {key: record async for key, record in all_records(store)}
    streams = [record for record in records.values() if isinstance(record, StreamMeta)]
    return {
        "records": {key: _plain(records[key]) for key in sorted(records)},
        "rows": sorted([row async for row in all_rows(store)]),
        "events": [_plain(event) async for event in all_events(store)],
        "frames": {
            key: [_plain(frame) async for frame in all_frames(store, key)]
            for stream in streams
            for key in stream_keys(stream.execution_id, stream.attempt_index)
        },
    }


def differences(left: Dump, right: Dump) -> list[str]:
    """What differs between two dumps, one line each, at most a few dozen.

    >>> differences({"records": {"a": 1}}, {"records": {"a": 2}})
    ['records a: 1 != 2']
    """
    found: list[str] = []
    for part in sorted(left.keys() | right.keys()):
        ours, theirs = left.get(part), right.get(part)
        if ours == theirs:
            continue
        if isinstance(ours, dict) and isinstance(theirs, dict):
            found += [
                f"{part} {key}: {ours.get(key)!r} != {theirs.get(key)!r}"
                for key in sorted(ours.keys() | theirs.keys())
                if ours.get(key) != theirs.get(key)
            ]
        elif isinstance(ours, list) and isinstance(theirs, list):
            found += [f"{part}: only left {item!r}" for item in ours if item not in theirs]
            found += [f"{part}: only right {item!r}" for item in theirs if item not in ours]
            found += (
                [f"{part}: another order"] if sorted(map(repr, ours)) == sorted(map(repr, theirs)) else []
            )
    return found[:40]


async def all_records(store: Store) -> AsyncIterator[tuple[Key, Record]]:
    """Every record, in pages."""
    async for keys in key_pages(store):
        for key, _, record in (await store.load(keys)).rows:
            if record is not None:
                yield key, record


def _plain(value: Any) -> Any:
    if isinstance(value, Execution):  # by the whole names of its fields
        value = msgspec.structs.asdict(value)
    return msgspec.to_builtins(value, builtin_types=(bytes,))
