"""What a commit is written as, and what the server's answers mean: no connection, no waiting."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric import errors
from flowfabric.core.records import (
    Execution,
    ExecutionResult,
    Key,
    Message,
    PastAttempt,
    PendingRelease,
    decode_record,
    encode_record,
    kind_of,
)
from flowfabric.core.work import Frame
from flowfabric.stores.base import Commit
from flowfabric.stores.clock import STEP_BACK_MS_MAX
from flowfabric.stores.keys import stored_key
from flowfabric.stores.log import entries_of, topics_of, unpack
from flowfabric.stores.valkey.keys import row_member

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from flowfabric.stores.clock import StoreClock
    from flowfabric.stores.valkey.keys import Keys
    from flowfabric.stores.valkey.settings import Settings

ENDING_KINDS: Final = frozenset({PastAttempt.KIND, ExecutionResult.KIND, Message.KIND, PendingRelease.KIND})
"""New records of these kinds come with the end of work, which frees memory sooner or later."""

Argument = str | bytes | int
Entry = tuple[bytes, list[bytes]]
"""An entry of a stream: its id, and names and values by turns."""

FORMAT_1_HEAD_BYTES: Final = 25
"""Format 1 wrote lengths in front of an execution. Their first byte is below that of any map."""

encode = msgspec.msgpack.Encoder().encode


class State(msgspec.Struct, frozen=True):
    """What is read of the state, and the server's clock when it was read."""

    mark_ms: int
    clock_offset_ms: int
    clock_ms: int


class Plan(msgspec.Struct, kw_only=True):
    """The texts and numbers of a commit, as one argument: client and server pay for each."""

    versions: list[int]
    written: int
    sets: list[tuple[str, str, list[str]]]
    """ZADD or ZREM, the key, and members without the prefix that they share."""
    frames: list[tuple[str, str]]
    first_frames: dict[str, str]
    removals: list[tuple[str, ...]]
    entries: list[int]
    """How many events each has."""
    clock_ms: int | None
    step_back_ms_max: int
    channel: str
    notice: str


def commit_call(
    commit: Commit, shard: Keys, settings: Settings, clock: StoreClock, notice: str, *, logs: bool
) -> tuple[str, list[str], list[Argument]]:
    """The function to call for a commit, its keys and its arguments; see ``functions/commit.lua``.

    Args:
        commit: what to commit.
        shard: where.
        settings: where the commit is told of.
        clock: the clock to live by.
        notice: what those who listen are told.
        logs: whether the log is in this shard; if not, events go into its outbox.
    """
    written = [change for change in commit.changes if change.record is not None]
    gone = [change for change in commit.changes if change.record is None]
    versions = {change.key: change.version for change in written + gone}
    versions.update(commit.relied_on)
    data: list[Argument] = [encode_record(change.record) for change in written]

    # Adding comes first, so that no set is touched again once it may be gone: in a slot that is just moving,
    # a function may touch no key that is not there, and would end half-way.
    sets = []
    staying = set(commit.rows_removed).intersection(commit.rows_added)  # passed from one record to another
    new = [change for change in written if not change.version]
    for verb, changes, rows in (("ZADD", new, commit.rows_added), ("ZREM", gone, commit.rows_removed)):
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
    removals: list[tuple[str, ...]] = [("DEL", shard.record(change.key)) for change in gone]
    for trim in commit.trims:
        key = shard.frames(trim.stream)
        removals.append(("XTRIM", key, "MAXLEN", "=", str(trim.keep)) if trim.keep > 0 else ("DEL", key))
    entries = entries_of(commit.events)
    for entry in entries:
        data += (entry.data, encode(entry.topics))
    plan = Plan(
        versions=list(versions.values()),
        written=len(written),
        sets=sets,
        frames=frames,
        first_frames=dict(reversed(frames)),
        removals=removals,
        entries=[entry.events for entry in entries],
        clock_ms=clock.given_ms(),
        step_back_ms_max=STEP_BACK_MS_MAX,
        channel=settings.channel,
        notice=notice,
    )
    keys = [shard.state, *((shard.log, shard.topics) if logs else (shard.outbox, shard.outbox))]
    prefix = shard.record("")
    keys += [prefix + key for key in versions]
    keys += {*plan.first_frames, *(one[1] for one in sets), *(one[1] for one in removals[len(gone) :])}
    return "commit_when_full" if frees_memory(commit) else "commit", keys, [encode(plan), *data]


def frees_memory(commit: Commit) -> bool:
    """Whether a commit may go through when the server's memory is full.

    It may when it brings nothing new but what belongs to the end of work: leases must still be
    renewed and work must still end, or nothing would ever free memory again.
    """
    new = {
        change.record.KIND for change in commit.changes if not change.version and change.record is not None
    }
    return new <= ENDING_KINDS and not commit.appends


def log_call(
    keys: Keys, entries: Sequence[tuple[int, Entry]], settings: Settings, announcement: str
) -> tuple[list[str], list[Argument]]:
    """The keys and arguments of ``log``: what outboxes hold goes into the log.

    Args:
        keys: the home shard.
        entries: what outboxes hold, each with the shard; those of one shard from the beginning of its outbox.
        settings: where the log is told of.
        announcement: the message with which it is published.
    """
    shards = {shard: place for place, shard in enumerate(dict(entries), start=1)}
    arguments: list[Argument] = [settings.channel, announcement, len(shards), *shards, len(entries)]
    for shard, (entry, fields) in entries:
        arguments += [shards[shard], _place(entry)[0]]
        if fields[0] == b"family":  # one event, which format 1 has left in the outbox
            arguments += [1, fields[-1], encode(topics_of(unpack(fields[-1])))]
        else:
            arguments += fields[1::2]
    return [keys.state, keys.log, keys.topics], arguments


# What answers mean


def state_of(fields: Sequence[bytes | None], time: Sequence[bytes]) -> State:
    """The answers to HMGET of mark and offset, and to TIME."""
    mark_ms, offset_ms = (int(field or 0) for field in fields)
    seconds, microseconds = (int(part) for part in time)
    return State(mark_ms, offset_ms, seconds * 1_000 + microseconds // 1_000)


def loaded_row(key: Key, stored: bytes | None) -> tuple[Key, int, Any]:
    """A record as it is stored, with its version."""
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
    """The entries of a stream of frames."""
    return [Frame(stream, *_place(entry), fields[1]) for entry, fields in entries]


def entry_number(entry: Entry) -> int:
    """The number of an entry of an outbox."""
    return _place(entry[0])[0]


def _place(entry: bytes) -> tuple[int, int]:
    first, _, second = entry.partition(b"-")
    return int(first), int(second)
