"""The stored form of the event log: the events of a commit are packed into one entry.

Events keep numbers of their own, and an entry is stored under the number of its last one. So a cursor is
still the number of an event, and an event of format 1 is an entry of one. An index says which entries concern
a *topic*: an execution, a family, or a family in one namespace.
"""

from __future__ import annotations

import logging
import zlib
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from flowfabric import errors
from flowfabric.core.events import SPARED, Event, Family, StoredEvent
from flowfabric.stores.keys import stored_name

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

log = logging.getLogger("flowfabric.retention")

ENTRY_EVENTS_MAX: Final = 256
"""Larger commits get several entries: whoever wants one event has to unpack its neighbours."""
COMPRESSED_FROM_BYTES: Final = 1_024
FIRST_ENTRIES: Final = 8
ENTRIES_MAX: Final = 128
"""How many entries are read first, and how many at once when it is known how much of them is wanted."""
TRIMMED_AT_ONCE: Final = 1_000

_ZLIB: Final = b"\x78"
"""Begins what is compressed, and neither a list nor a map of msgpack."""
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Event | list[Event | None]).decode


class Entry(NamedTuple):
    """An entry that has no number yet."""

    events: int
    data: bytes
    topics: set[str]


class Rewrite(NamedTuple):
    """An entry that loses events: what is left of it, if anything, and the topics that it no longer has."""

    sequence: int
    data: bytes | None
    topics: set[str]


def entries_of(events: Sequence[Event]) -> list[Entry]:
    """The events of a commit as they are stored."""
    parts = [events[first : first + ENTRY_EVENTS_MAX] for first in range(0, len(events), ENTRY_EVENTS_MAX)]
    return [Entry(len(part), _pack(part), topics_of(part)) for part in parts]


def topics_of(events: Sequence[Event | None]) -> set[str]:
    """Under which topics an entry with these events is found."""
    topics = set(map(stored_name, {event.execution_id for event in events if event}))
    for family, namespace in {(event.family, event.namespace) for event in events if event}:
        topics |= {family.value, f"{family.value}:{namespace}"}
    return topics


def unpack(data: bytes) -> list[Event | None]:
    """The events of an entry, with None for each that was trimmed."""
    try:
        events = _decode(zlib.decompress(data) if data.startswith(_ZLIB) else data)
    except (zlib.error, msgspec.DecodeError) as error:
        raise errors.StoreCorrupt(record="an entry of the event log", reason=error) from error
    return events if isinstance(events, list) else [events]


def _pack(events: Sequence[Event | None]) -> bytes:
    data = _encode(events)
    return data if len(data) < COMPRESSED_FROM_BYTES else zlib.compress(data, 1)


class PackedLog(ABC):
    """The part of ``Store`` that reads and trims events, for a store that keeps entries."""

    @abstractmethod
    async def read_entries(self, topics: list[str] | None, after: int, limit: int) -> list[tuple[int, bytes]]:
        """The first entries behind a number, of any of these topics or of all, from one snapshot."""

    @abstractmethod
    async def rewrite_entries(self, rewrites: list[Rewrite], trimmed: int, upto: int) -> None:
        """Atomically change entries and count the log as trimmed ``upto``, if it is still ``trimmed``."""

    @abstractmethod
    async def last_event(self) -> int: ...

    @abstractmethod
    async def trimmed_events(self) -> int: ...

    async def read_events(
        self,
        after: int,
        *,
        families: frozenset[Family] | None = None,
        namespace: str | None = None,
        execution_id: str | None = None,
        limit: int = 100,
    ) -> list[StoredEvent]:
        wanted = frozenset(Family) if families is None else families
        topics: list[str] | None = None
        if execution_id is not None:
            topics = [stored_name(execution_id)]
        elif namespace is not None:
            topics = [f"{family.value}:{namespace}" for family in wanted]
        elif families is not None:
            topics = [family.value for family in wanted]
        found: list[StoredEvent] = []
        read, size = 0, min(limit, FIRST_ENTRIES)
        while wanted:
            entries = await self.read_entries(topics, after, size)
            for last, data in entries:
                try:
                    events = unpack(data)
                except errors.StoreCorrupt as error:  # with its number, so that trimming can read past it
                    raise errors.StoreCorrupt(**error.details, sequence=last) from error
                found += [
                    StoredEvent(sequence=sequence, event=event)
                    for sequence, event in enumerate(events, last - len(events) + 1)
                    if event is not None
                    and execution_id in (None, event.execution_id)
                    and sequence > after
                    and event.family in wanted
                    and namespace in (None, event.namespace)
                ]
                if len(found) >= limit:
                    return found[:limit]
            if not entries or len(entries) < size:
                break
            after, read = entries[-1][0], read + size
            size = min((limit - len(found)) * read // max(len(found), 1) + 1, ENTRIES_MAX)
        return found

    async def trim_events(self, upto: int, *, sparing: frozenset[Family] = frozenset()) -> None:
        upto = min(upto, await self.last_event())
        while (trimmed := await self.trimmed_events()) < upto:
            entries = await self.read_entries(None, trimmed, ENTRIES_MAX)
            end = min(upto, entries[-1][0], entries[0][0] + TRIMMED_AT_ONCE) if entries else upto
            await self.rewrite_entries(await self._without(entries, sparing, trimmed, end), trimmed, end)

    async def forget_events(self, family: Family, upto: int) -> None:
        while True:
            trimmed = await self.trimmed_events()
            entries = await self.read_entries([family.value], 0, ENTRIES_MAX)
            if not (rewrites := await self._without(entries, set(Family) - {family}, 0, min(upto, trimmed))):
                return
            await self.rewrite_entries(rewrites, trimmed, trimmed)

    async def _without(
        self, entries: list[tuple[int, bytes]], sparing: Collection[Family], after: int, upto: int
    ) -> list[Rewrite]:
        """What takes the events between two numbers out of these entries, except those of some families."""
        rewrites = []
        for last, data in entries:
            try:
                events = unpack(data)
            except errors.StoreCorrupt as error:
                log.warning("trimming goes on past entry %d of the event log: %s", last, error)
                # Readers of a spared family must meet the damage, and not a gap.
                topics = [family.value for family in sparing if family in SPARED]
                spared = await self.read_entries(topics, last - 1, 1) if topics else []
                if last <= upto and not (spared and spared[0][0] == last):
                    # Emptied, since the index still names it under topics that nobody can tell any more.
                    rewrites.append(Rewrite(last, _pack([]), {family.value for family in Family}))
            else:
                kept = [
                    None if event and after < sequence <= upto and event.family not in sparing else event
                    for sequence, event in enumerate(events, last - len(events) + 1)
                ]
                if kept != events:
                    lost = topics_of(events) - topics_of(kept)
                    rewrites.append(Rewrite(last, _pack(kept) if any(kept) else None, lost))
            if last >= upto:
                break
        return rewrites
