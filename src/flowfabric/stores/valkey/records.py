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

WORDS_MAX: Final = 1_000
"""How long one command of a commit gets: a function can hand only so many on at once."""

ENDING_KINDS: Final = frozenset({PastAttempt.KIND, ExecutionResult.KIND, Message.KIND})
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


def commit_call(
    commit: Commit, shard: Keys, settings: Settings, clock: StoreClock, origin: str, *, logs: bool
) -> tuple[str, list[str], list[Argument]]:
    """The function to call for a commit, its keys and its arguments; see ``functions/commit.lua``.

    Args:
        commit: what to commit.
        shard: where.
        settings: where the commit is told of.
        clock: the clock to live by.
        origin: who commits, for those who listen.
        logs: whether the log is in this shard; if not, events go into its outbox.
    """
    versions = {change.key: change.version for change in commit.changes}
    versions.update(commit.relied_on)
    absent = [key for key, version in versions.items() if not version]
    present = {key: version for key, version in versions.items() if version}
    keys = [shard.state, *((shard.log, shard.topics) if logs else (shard.outbox, shard.outbox))]
    numbers = {key: number for number, key in enumerate([*absent, *present], len(keys) + 1)}
    keys += map(shard.record, numbers)

    given_ms = clock.given_ms()
    arguments: list[Argument] = [
        "" if given_ms is None else given_ms,
        STEP_BACK_MS_MAX,
        settings.channel,
        origin,
    ]
    arguments += [len(absent), len(present), *present.values()]
    first_frames = {frame.stream: frame for frame in reversed(commit.appends)}
    arguments.append(len(first_frames))
    for frame in first_frames.values():
        keys.append(shard.frames(frame.stream))
        arguments += (len(keys), frame.ms, frame.seq)
    written = [change for change in commit.changes if change.record is not None]
    arguments.append(len(written))
    for change in written:
        arguments += (numbers[change.key], encode_record(change.record))
    commands = _commands(commit, shard)
    keys += {command[1] for command in commands}
    arguments.append(len(commands))
    for command in commands:
        arguments += (len(command), *command)
    entries = entries_of(commit.events)
    arguments.append(len(entries))
    for entry in entries:
        arguments += (entry.events, entry.data, encode(entry.topics))
    return "commit_when_full" if frees_memory(commit) else "commit", keys, arguments


def _commands(commit: Commit, shard: Keys) -> list[tuple[Any, ...]]:
    """What a commit does that needs no number of the server's. The second word of each is its key."""
    commands: list[tuple[Any, ...]] = []
    added: defaultdict[str, list[Argument]] = defaultdict(list)
    removed: defaultdict[str, list[Argument]] = defaultdict(list)
    for change in commit.changes:
        if change.record is None:
            commands.append(("DEL", shard.record(change.key)))
            removed[shard.listing(kind_of(change.key))].append(stored_key(change.key))
        elif not change.version:
            added[shard.listing(change.record.KIND)] += (b"0", stored_key(change.key))
    # A row may pass from one record to another; it stays where it is then.
    new, old = set(commit.rows_added), set(commit.rows_removed)
    for index, scope, sort, member in new - old:
        added[shard.index(index)] += (b"0", row_member(scope, sort, member))
    for index, scope, sort, member in old - new:
        removed[shard.index(index)].append(row_member(scope, sort, member))
    # Adding comes first, so that no set is touched again once it may be gone: in a slot that is just moving,
    # a function may touch no key that is not there, and would end half-way.
    for verb, sets in (("ZADD", added), ("ZREM", removed)):
        for key, words in sets.items():
            commands += [(verb, key, *words[at : at + WORDS_MAX]) for at in range(0, len(words), WORDS_MAX)]
    for frame in commit.appends:
        commands.append(("XADD", shard.frames(frame.stream), f"{frame.ms}-{frame.seq}", "frame", frame.data))
    for trim in commit.trims:
        key = shard.frames(trim.stream)
        commands.append(("XTRIM", key, "MAXLEN", "=", trim.keep) if trim.keep > 0 else ("DEL", key))
    return commands


def frees_memory(commit: Commit) -> bool:
    """Whether a commit may go through when the server's memory is full.

    It may when it brings nothing new but what belongs to the end of work: leases must still be
    renewed and work must still end, or nothing would ever free memory again.
    """
    new = {
        kind_of(change.key) for change in commit.changes if change.record is not None and not change.version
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
