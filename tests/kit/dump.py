"""Snapshots of a store's contents, in a form that can be compared across stores."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from flowfabric.core.records import Execution, Key, Record
from flowfabric.stores.scan import all_events, all_frames, all_rows, key_pages, streams_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from flowfabric.stores.base import Store


Dump = dict[str, Any]


async def dump(store: Store) -> Dump:
    """Return all records, index rows, events and frames of a store as built-in types.

    Versions are omitted, because they only reflect how often the store has committed. Frames are found
    through the records of their streams.
    """
    records = {key: record async for key, record in all_records(store)}
    streams = [stream for record in records.values() for stream in streams_of(record)]
    return {
        "records": {key: _to_builtins(records[key]) for key in sorted(records)},
        "rows": sorted([row async for row in all_rows(store)]),
        "events": [_to_builtins(event) async for event in all_events(store)],
        "frames": {key: [_to_builtins(frame) async for frame in all_frames(store, key)] for key in streams},
    }


def differences(left: Dump, right: Dump) -> list[str]:
    """Return the differences between two dumps as lines of text, up to a maximum of 40.

    >>> differences({"records": {"a": 1}}, {"records": {"a": 2}})
    ['records a: 1 != 2']
    """
    lines: list[str] = []
    for part in sorted(left.keys() | right.keys()):
        ours, theirs = left.get(part), right.get(part)
        if ours == theirs:
            continue
        if isinstance(ours, dict) and isinstance(theirs, dict):
            lines += [
                f"{part} {key}: {ours.get(key)!r} != {theirs.get(key)!r}"
                for key in sorted(ours.keys() | theirs.keys())
                if ours.get(key) != theirs.get(key)
            ]
        elif isinstance(ours, list) and isinstance(theirs, list):
            lines += [f"{part}: only in the left dump: {item!r}" for item in ours if item not in theirs]
            lines += [f"{part}: only in the right dump: {item!r}" for item in theirs if item not in ours]
            lines += (
                [f"{part}: the order differs"] if sorted(map(repr, ours)) == sorted(map(repr, theirs)) else []
            )
    return lines[:40]


async def all_records(store: Store) -> AsyncIterator[tuple[Key, Record]]:
    """Yield every record with its key, loading a page at a time."""
    async for keys in key_pages(store):
        for key, _, record in (await store.load(keys)).rows:
            if record is not None:
                yield key, record


def _to_builtins(value: Any) -> Any:
    # Use the execution's full field names instead of the names in its stored encoding.
    if isinstance(value, Execution):
        value = msgspec.structs.asdict(value)
    return msgspec.to_builtins(value, builtin_types=(bytes,))
