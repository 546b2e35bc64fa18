"""Encoding of commits as Lua function calls, and decoding of the server's replies. No I/O."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.core.records import Execution, Key, decode_record, encode_record, kind_of
from flowfabric.core.work import Frame
from flowfabric.stores.base import Commit
from flowfabric.stores.clock import STEP_BACK_MS_MAX, StoreClock
from flowfabric.stores.keys import stored_key
from flowfabric.stores.log import entries_of, topics_of, unpack
from flowfabric.stores.valkey.keys import Keys, row_member
from flowfabric.stores.valkey.settings import Settings

Argument = str | bytes | int
Entry = tuple[bytes, list[bytes]]
"""A Valkey stream entry: its id, and a flat list of alternating field names and values."""

FORMAT_1_HEAD_BYTES: Final = 25
"""The size of the header that precedes an execution record in storage format 1.

The header is recognised by its first byte, which is lower than the first byte of any msgpack map.
"""

encode = msgspec.msgpack.Encoder().encode


class State(msgspec.Struct, frozen=True):
    """A shard's clock values: the latest time seen by a commit, the clock offset and the server's time."""

    mark_ms: int
    clock_offset_ms: int
    clock_ms: int


class Plan(msgspec.Struct, kw_only=True):
    """The strings and numbers that describe a commit to the Lua function ``commit``.

    They are packed into a single argument, because each argument of a call has an overhead.
    """

    versions: list[int]
    era: int
    written: int
    sets: list[tuple[str, str, list[str]]]
    """The sorted set updates: ZADD or ZREM, the key, and the members without their common prefix."""
    frames: list[tuple[str, str]]
    first_frames: dict[str, str]
    removals: list[tuple[str, ...]]
    entries: list[int]
    """The number of events in each log entry."""
    clock_ms: int | None
    step_back_ms_max: int
    channel: str
    notice: str


def commit_call(
    commit: Commit, shard: Keys, settings: Settings, clock: StoreClock, notice: str, *, logs: bool
) -> tuple[str, list[str], list[Argument]]:
    """Return the Lua function name, keys and arguments for a commit; see ``functions/commit.lua``.

    Args:
        commit: the commit to encode.
        shard: the shard that the commit writes to.
        settings: the store's settings, which provide the notification channel.
        clock: the store's clock.
        notice: the notice to publish to other processes.
        logs: whether to write events directly to the log, instead of to the shard's outbox.
    """
    written = [change for change in commit.changes if change.record is not None]
    deleted = [change for change in commit.changes if change.record is None]
    versions = {change.key: change.version for change in written + deleted}
    versions.update(commit.relied_on)
    data: list[Argument] = [encode_record(change.record) for change in written]

    # Add members before removing members, so that a set is never accessed after it may have been emptied.
    # While a slot is migrating, a function that accesses a missing key fails half-way.
    sets = []
    # A row that is both removed and added has moved from one record to another, and stays in its index.
    staying = set(commit.rows_removed).intersection(commit.rows_added)
    new = [change for change in written if not change.version]
    for verb, changes, rows in (("ZADD", new, commit.rows_added), ("ZREM", deleted, commit.rows_removed)):
        listed: defaultdict[str, list[str]] = defaultdict(list)
        for change in changes:
            listed[kind_of(change.key)].append(stored_key(change.key))
        grouped: defaultdict[tuple[str, str, int], list[str]] = defaultdict(list)
        for row in set(rows) - staying if staying else rows:
            grouped[row[:3]].append(row[3])
        for kind, names in listed.items():
            sets.append((verb, shard.listing(kind), names))
            data.append(b"")
        for (index, scope, sort), members in grouped.items():
            sets.append((verb, shard.index(index), members))
            data.append(row_member(scope, sort, ""))

    frames = [(shard.frames(frame.stream), f"{frame.ms}-{frame.seq}") for frame in commit.appends]
    data += [frame.data for frame in commit.appends]
    removals: list[tuple[str, ...]] = [("DEL", shard.record(change.key)) for change in deleted]
    for trim in commit.trims:
        key = shard.frames(trim.stream)
        removals.append(("XTRIM", key, "MAXLEN", "=", str(trim.keep)) if trim.keep > 0 else ("DEL", key))
    entries = entries_of(commit.events)
    for entry in entries:
        data += (entry.data, encode(entry.topics))
    plan = Plan(
        versions=list(versions.values()),
        era=commit.era,
        written=len(written),
        sets=sets,
        frames=frames,
        first_frames=dict(reversed(frames)),
        removals=removals,
        entries=[entry.events for entry in entries],
        clock_ms=clock.injected_ms(),
        step_back_ms_max=STEP_BACK_MS_MAX,
        channel=settings.channel,
        notice=notice,
    )
    keys = [shard.state, *((shard.log, shard.topics) if logs else (shard.outbox, shard.outbox))]
    prefix = shard.record("")
    keys += [prefix + key for key in versions]
    keys += {
        *plan.first_frames,
        *(command[1] for command in sets),
        *(command[1] for command in removals[len(deleted) :]),
    }
    return "commit" if commit.has_new_work else "commit_when_full", keys, [encode(plan), *data]


def entry_data(entry: Entry) -> bytes:
    """Return the packed events of an outbox entry, which come last in storage format 1."""
    fields = entry[1]
    return fields[-1] if fields[0] == b"family" else fields[3]


def log_call(
    keys: Keys, entries: Sequence[tuple[int, Entry]], settings: Settings, announcement: str
) -> tuple[list[str], list[Argument]]:
    """Return the keys and arguments of the Lua function ``log``, which copies outbox entries to the log.

    Args:
        keys: the keys of the home shard.
        entries: ``(shard number, entry)`` pairs. Each shard's entries start at the head of its outbox.
        settings: the store's settings, which provide the notification channel.
        announcement: the notice to publish to other processes.
    """
    shards = {shard: position for position, shard in enumerate(dict(entries), start=1)}
    arguments: list[Argument] = [settings.channel, announcement, len(shards), *shards, len(entries)]
    for shard, (entry, fields) in entries:
        arguments += [shards[shard], _parse_entry_id(entry)[0]]
        if fields[0] == b"family":
            # This entry was written in storage format 1, and holds a single event.
            arguments += [1, fields[-1], encode(topics_of(unpack(fields[-1])))]
        else:
            arguments += fields[1::2]
    return [keys.state, keys.log, keys.topics], arguments


# Decoding replies


def state_of(fields: Sequence[bytes | None], time: Sequence[bytes]) -> State:
    """Build a shard's ``State`` from the replies to ``HMGET`` (its stored clock values) and ``TIME``."""
    mark_ms, offset_ms = (int(field or 0) for field in fields)
    seconds, microseconds = (int(part) for part in time)
    return State(mark_ms, offset_ms, seconds * 1_000 + microseconds // 1_000)


def loaded_row(key: Key, stored: bytes | None) -> tuple[Key, int, Any]:
    """Decode a stored ``version:record`` value into a row of ``Loaded``."""
    if stored is None:
        return key, 0, None
    version, _, data = stored.partition(b":")
    if data < b"\x80" and kind_of(key) == Execution.KIND:
        data = data[FORMAT_1_HEAD_BYTES:]
    try:
        return key, int(version), decode_record(key, data)
    except (msgspec.MsgspecError, ValueError) as error:
        raise errors.StoreCorrupt(record=key, reason=error) from error


def frames_of(stream: str, entries: Iterable[tuple[bytes, list[bytes]]]) -> list[Frame]:
    """Decode Valkey stream entries into frames."""
    return [Frame(stream, *_parse_entry_id(entry), fields[1]) for entry, fields in entries]


def entry_number(entry: Entry) -> int:
    """Return the number of an outbox entry."""
    return _parse_entry_id(entry[0])[0]


def _parse_entry_id(entry: bytes) -> tuple[int, int]:
    first, _, second = entry.partition(b"-")
    return int(first), int(second)
