"""Records that track a parent execution's children."""

import uuid
from collections.abc import Iterator
from functools import lru_cache

from flowfabric.core.records.base import Record
from flowfabric.core.records.rounds import RoundRecord
from flowfabric.core.records.shares import Sharing


class ChildGroup(RoundRecord):
    """The children submitted by one call in a handler, and which of them have ended."""

    KIND = "child_group"

    execution_id: str
    """The id of the parent execution."""
    parent_created_at: int
    first: int
    """The sequence number of the group's first child.

    A parent numbers its children consecutively across all of its groups.
    """
    size: int
    lease_epoch: int
    """The parent's lease epoch when it created the group."""
    generation: int = 0
    """The parent's replay count when it last submitted the group."""
    concurrency: int | None = None
    waits_for_all: bool = False
    result_name: str | None = None
    submitted: int = 0
    started: int = 0
    """The number of children that the concurrency limit has allowed to start."""
    ended: bytes = b""
    """A bitmap of the children that have ended, indexed by position in the group."""
    failed: int | None = None
    """The position of the child whose failure ended the group."""
    has_failures: bool = False
    is_stopped: bool = False
    """Whether the group's children are being cancelled, so that no more may start."""
    abandoned_in: int | None = None
    """The parent's attempt count at the time when the parent's handler cancelled the group.

    None if the handler has not cancelled the group.
    """
    replays_failures: bool = False
    """Whether failed children run again when the parent resubmits the group.

    Children that the parent cancelled run again in either case.
    """
    is_final: bool = False
    """Whether the group's outcome is final, so that the parent never runs these children again."""
    sharing: Sharing | None = None
    """Set while shares hold part of ``ended``."""
    decided_at: int | None = None
    """The time since which ``is_decided`` holds. Releases before format 4 did not store it."""
    steps: tuple[tuple[str, int], ...] = ()
    """The journal keys of the steps inside which the parent submitted the group."""
    block_ids: tuple[str, ...] | None = ()
    """The ids of the ``reserve`` blocks in which the parent awaits the group, or None if it may never."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.first}"

    @property
    def ended_count(self) -> int:
        """The number of children that have ended."""
        return int.from_bytes(self.ended).bit_count()

    @property
    def ends_before_last(self) -> int:
        """The number of children that can still end without all children having ended."""
        return self.size - self.ended_count - 1

    @property
    def running(self) -> int:
        """The number of children that were allowed to start and have not ended."""
        return self.started - (int.from_bytes(self.ended) & ((1 << self.started) - 1)).bit_count()

    @property
    def is_decided(self) -> bool:
        """Whether the group's outcome is known: all children ended, or a failure ended the group."""
        return self.failed is not None or self.ended_count == self.size

    def has_ended(self, position: int) -> bool:
        """Return whether the child at a position has ended."""
        return bool(int.from_bytes(self.ended) >> position & 1)

    def mark(self, position: int, *, has_ended: bool) -> None:
        """Record whether the child at a position has ended."""
        self.ended = with_bit(self.ended, position, is_set=has_ended)

    def mark_all(self, ended: bytes) -> None:
        """Record that the children in a bitmap have ended."""
        self.ended = _bitmap(int.from_bytes(self.ended) | int.from_bytes(ended))

    def child_id(self, position: int) -> str:
        """Return the execution id of the child at a position."""
        return child_id(self.execution_id, self.parent_created_at, self.first + position)


class CompensatingChildren(Record):
    """The set of an execution's children that have compensations, excluding detached children.

    The record exists only while the set is not empty.
    """

    KIND = "compensating_children"

    execution_id: str
    """The id of the parent execution."""
    bits: bytes = b""
    """A bitmap of the children in the set, indexed by each child's sequence number."""

    @property
    def identity(self) -> str:
        return self.execution_id

    def has(self, number: int) -> bool:
        """Return whether the child with this number is in the set."""
        return bool(int.from_bytes(self.bits) >> number & 1)

    def mark(self, number: int, *, counts: bool) -> None:
        """Add the child with this number to the set if ``counts`` is true.

        Otherwise remove it from the set.
        """
        self.bits = with_bit(self.bits, number, is_set=counts)

    def numbers(self) -> Iterator[int]:
        """Yield the numbers of the children in the set, in ascending order."""
        return (number for number, bit in enumerate(reversed(f"{int.from_bytes(self.bits):b}")) if bit == "1")


def with_bit(bits: bytes, position: int, *, is_set: bool) -> bytes:
    """Return a bitmap with one bit set or cleared."""
    return _bitmap(int.from_bytes(bits) & ~(1 << position) | is_set << position)


def _bitmap(bits: int) -> bytes:
    return bits.to_bytes((bits.bit_length() + 7) // 8)


def child_id(parent_id: str, parent_created_at: int, number: int) -> str:
    """Derive a child's execution id, which is in the same partition as its parent's id.

    The parent's creation time is included, to distinguish successive parents that had the same id.
    """
    # The id ends with the child's number, so siblings created in the same millisecond queue in order.
    return f"{_child_prefix(parent_id, parent_created_at)}{number:08x}"


@lru_cache(1_024)
def _child_prefix(parent_id: str, parent_created_at: int) -> str:
    partition, _, parent_uuid = parent_id.rpartition(":")
    return f"{partition}:{str(uuid.uuid5(uuid.UUID(parent_uuid), str(parent_created_at)))[:-8]}"


def child_number(execution_id: str) -> int:
    """Return the number from which ``child_id`` has derived a child's id."""
    return int(execution_id[-8:], 16)
