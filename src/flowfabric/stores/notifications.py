"""Notices, which tell other processes which queues and topics a commit has changed.

The text of a notice is ``origin;commits;work;taken;topics``, with ``*`` for a part that is unknown or too
long. Any other text means that anything may have changed. Any client of the database server may be able to
read and send notices, so they contain no names or records, and are hints that the store must confirm.
"""

import asyncio
import hashlib
import re
import secrets
import struct
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from collections.abc import Set as AbstractSet
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from flowfabric.core.indexes import ELIGIBLE, KEY_DIGITS, LANES, SEPARATOR, TURNS, WORKER_LEASES
from flowfabric.core.records import Execution, Payload
from flowfabric.stores.base import SMALL_BYTES_MAX, Commit
from flowfabric.stores.topics import topic_digest, topic_digests, topics_of_commit

NAMED_MAX: Final = 16
"""The maximum number of newly claimable executions that a notice lists.

Beyond this number, the receivers can find the executions just as fast by reading the queues.
"""
TAKEN_MAX: Final = 64
TOPICS_MAX: Final = 640
"""The maximum number of topics in a notice. The three limits keep it within PostgreSQL's 8,000 bytes."""
SHORTFALLS_MAX: Final = 3
"""The number of consecutive counts that must show unannounced commits while other notices keep arriving.

A single count proves nothing, because the notices of the latest commits may still be in transit.
"""
UNKNOWN: Final = "*"

_LEASES_OF: Final = "leases/"
_TURNS_IN: Final = "turns/"
_DIGESTS: Final = r"[0-9a-f]*"
_NOTICE: Final = re.compile(rf"[0-9a-f]*;([0-9]{{1,9}});([^;]*);({_DIGESTS});(\*|{_DIGESTS})")
_ARRIVAL: Final = re.compile(
    r"(\{fp:[0-9]{1,5}\}:[0-9a-f-]{36})=([0-9a-f]{16}),(-?[0-9]{1,19}),([01]),([0-9a-f]{8}|)"
)


class Arrival(NamedTuple):
    """An execution that has become claimable."""

    execution_id: str
    queue: str
    """The digest of the execution's queue (``queue_digest``)."""
    order: int
    """The execution's sort value in its queue."""
    is_large: bool
    """Whether its input may be too large to cache, so that loading it ahead of the claim is useless."""
    cached_by: str = ""
    """The digest of the worker that has the execution in memory (``worker_digest``), if there is one."""


class Notice(msgspec.Struct, frozen=True, gc=False):
    """A summary of one or more commits. The default value reports no change."""

    commits: int = 0
    work: Mapping[int, Arrival] | None = {}
    """The executions that became claimable, by ``row_digest``, or None if any queue may have changed."""
    taken: AbstractSet[int] = frozenset()
    """The digests of queue rows that were removed. The set may be incomplete."""
    topics: AbstractSet[int] | None = frozenset()
    """The digests of the affected topics, or None if any topic may be affected."""

    def merge(self, later: Notice) -> Notice:
        """Return the summary of this notice's commits, followed by those of a later notice."""
        work = topics = None
        if self.work is not None and later.work is not None:
            work = {row: arrival for row, arrival in self.work.items() if row not in later.taken}
            work.update(later.work)
        if self.topics is not None and later.topics is not None:
            topics = self.topics | later.topics
        return Notice(
            self.commits + later.commits,
            work if work is not None and len(work) <= NAMED_MAX else None,
            self.taken | later.taken if len(self.taken) + len(later.taken) <= TAKEN_MAX else self.taken,
            topics if topics is not None and len(topics) <= TOPICS_MAX else None,
        )

    def format(self, origin: str = "") -> str:
        """Return the notice's text. Every store receives it, except the store named by ``origin``."""
        work = UNKNOWN
        if self.work is not None:
            work = " ".join(["{}={},{},{:d},{}".format(*arrival) for arrival in self.work.values()])
        return f"{origin};{self.commits};{work};{format_digests(self.taken)};{format_digests(self.topics)}"

    @classmethod
    def parse(cls, text: str) -> Notice:
        """Parse the text of a notice. Malformed text reports that anything may have changed."""
        if (parts := _NOTICE.fullmatch(text)) is None:
            return ANY_CHANGE
        work = {
            row_digest(execution_id, int(order)): Arrival(
                execution_id, queue, int(order), is_large == "1", cached_by
            )
            for execution_id, queue, order, is_large, cached_by in _ARRIVAL.findall(parts[2])
        }
        taken, is_whole = parse_digests(parts[3]) or frozenset(), len(work) == len(parts[2].split())
        return cls(int(parts[1]), work if is_whole else None, taken, parse_digests(parts[4]))


NO_CHANGE: Final = Notice()
ANY_CHANGE: Final = Notice(work=None, topics=None)


class Notices:
    """The notices that an open store has received from other processes.

    Attributes:
        origin: the random prefix that identifies this store's own notices.
        received: set when a notice from another origin arrives.
    """

    def __init__(self) -> None:
        self.origin = secrets.token_hex(8)
        self.received = asyncio.Event()
        self._unread = NO_CHANGE
        self._known_commits = 0
        """The value that the store's commit counter has if every commit was announced or is this store's."""
        self._counted_at = 0.0
        self._shortfalls = 0

    def format(self, notice: Notice) -> str:
        """Return the text of a notice from this store."""
        return notice.format(self.origin)

    def receive(self, text: str) -> None:
        """Record a published notice, unless this store sent it."""
        if not text.startswith(self.origin):
            notice = Notice.parse(text)
            self._known_commits += notice.commits
            self._unread = self._unread.merge(notice)
            self.received.set()

    def mark_lost(self) -> None:
        """Record that notices may have been lost, so anything may have changed."""
        self.receive("")

    def pop(self) -> Notice:
        """Return the summary of the notices received since the last call."""
        notice, self._unread = self._unread, NO_CHANGE
        return notice

    def count_own_commit(self) -> None:
        """Count a commit by this store, so that it is not mistaken for an unannounced commit."""
        self._known_commits += 1

    def start_count(self, commits: int) -> None:
        """Record the value of the store's commit counter from which commits are counted."""
        self._known_commits, self._counted_at = commits, time.monotonic()

    async def find_loss(self, read_counter: Callable[[], Awaitable[int]], interval_ms: int) -> bool:
        """Compare the store's commit counter with the announced commits, and mark any loss of notices.

        While notices arrive, the counter is read at most once per ``interval_ms``.

        Returns:
            Whether a loss was found.
        """
        if self.received.is_set() and time.monotonic() < self._counted_at + interval_ms / 1_000:
            return False
        known_before = self._known_commits
        commits = await read_counter()
        self._counted_at = time.monotonic()
        if commits < known_before:
            # Drop the surplus, which would hide a later loss. It is left by a notice that was only late, or
            # by a store that has lost commits in a failover.
            self._known_commits -= known_before - commits
        self._shortfalls = self._shortfalls + 1 if commits > self._known_commits else 0
        if self._shortfalls < (SHORTFALLS_MAX if self.received.is_set() else 1):
            return False
        self._known_commits, self._shortfalls = commits, 0
        self.mark_lost()
        return True


def notice_of(commit: Commit) -> Notice:
    """Return the notice that announces a commit."""
    topics = topics_of_commit(commit)
    for index, scope, _, _ in (*commit.rows_added, *commit.rows_removed):
        if index == WORKER_LEASES:
            topics.add(_LEASES_OF + scope)
    topics.update([_TURNS_IN + row[1][:KEY_DIGITS] for row in commit.rows_added if row[0] == TURNS])
    return Notice(1, _arrivals_of(commit), taken_by(commit), digests_of(topics))


def taken_by(commit: Commit) -> AbstractSet[int]:
    """Return the digests of the queue rows that a commit removes.

    The result is empty if there are more than a notice announces, since such rows come from a backlog.
    """
    rows = [row for row in commit.rows_removed if row[0] == ELIGIBLE]
    return {row_digest(row[3], row[2]) for row in rows} if len(rows) <= NAMED_MAX else frozenset()


def digests_of(topics: Collection[str]) -> AbstractSet[int] | None:
    """Return the digests of topics, or None if there are too many for a notice."""
    return topic_digests(topics) if len(topics) <= TOPICS_MAX else None


def format_digests(digests: Collection[int] | None) -> str:
    """Encode digests as text, with ``*`` for None."""
    return UNKNOWN if digests is None else struct.pack(f">{len(digests)}I", *digests).hex()


def parse_digests(text: str) -> frozenset[int] | None:
    """Decode the result of ``format_digests``. Return None for any other text."""
    try:
        return frozenset(struct.unpack(f">{len(text) // 8}I", bytes.fromhex(text)))
    except ValueError, struct.error:
        return None


def row_digest(execution_id: str, order: int) -> int:
    """Return the number that stands for a queue row. It differs each time that an execution is queued."""
    return topic_digest(f"{execution_id}/{order}")


@lru_cache(maxsize=4_096)
def queue_digest(scope: str) -> str:
    """Return the hash that identifies a queue in a notice without revealing its name."""
    return hashlib.blake2b(scope.encode(), digest_size=8).hexdigest()


def worker_digest(worker_instance_id: str) -> str:
    """Return the digest that stands for a worker in notices."""
    return hashlib.blake2s(worker_instance_id.encode(), digest_size=4).hexdigest()


def lease_holder_digest(namespace: str, worker_instance_id: str) -> int:
    """Return the digest that is among a notice's topics if one of a worker's leases has changed."""
    return topic_digest(f"{_LEASES_OF}{namespace}{SEPARATOR}{worker_instance_id}")


def line_digest(scope: str) -> int:
    """Return the digest that is among a notice's topics if the line of a ``turns`` scope has a new row."""
    return topic_digest(_TURNS_IN + scope[:KEY_DIGITS])


def _arrivals_of(commit: Commit) -> dict[int, Arrival] | None:
    """Return the executions that a commit makes claimable, or None if the queues have to be read."""
    rows = [row for row in commit.rows_added if row[0] in (ELIGIBLE, LANES)]
    if len(rows) > NAMED_MAX or any(row[0] == LANES for row in rows):
        return None
    records = [change.record for change in commit.changes] if rows else []
    is_large = any(type(record) is Payload and len(record.data) > SMALL_BYTES_MAX for record in records)
    cached = {
        record.execution_id: worker_digest(record.cached_by)
        for record in records
        if type(record) is Execution and record.cached_by
    }
    return {
        row_digest(member, order): Arrival(
            member, queue_digest(scope), order, is_large, cached.get(member, "")
        )
        for _, scope, order, member in rows
    }
