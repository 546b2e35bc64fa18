"""A parent's records of its children."""

from __future__ import annotations

import uuid
from typing import TYPE_CHECKING

from flowfabric.core.records.base import Record

if TYPE_CHECKING:
    from collections.abc import Iterator


class ChildGroup(Record):
    """The children that one call of a handler has submitted, and which of them have ended."""

    KIND = "child_group"

    execution_id: str
    """The parent."""
    parent_created_at: int
    first: int
    """The number of its first child."""
    size: int
    lease_epoch: int
    """Of the parent, when it opened the group."""
    generation: int = 0
    """How often the parent had been replayed when it sent the group last."""
    concurrency: int | None = None
    waits_for_all: bool = False
    result_name: str | None = None
    submitted: int = 0
    started: int = 0
    """How many children the concurrency has let through."""
    ended: bytes = b""
    """A bit for each position."""
    failed: int | None = None
    """The position of the child whose failure has decided the group."""
    has_failures: bool = False
    is_stopped: bool = False
    """Whether its children are being cancelled, so that none is let through."""
    abandoned_in: int | None = None
    """How many attempts the parent had made when its handler cancelled the group."""
    replays_failures: bool = False
    """Whether children that have failed run again, and not only those that their parent has cancelled."""
    is_final: bool = False
    """Whether the parent never runs these children again."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.first}"

    @property
    def ended_count(self) -> int:
        """How many children have ended."""
        return int.from_bytes(self.ended).bit_count()

    @property
    def running(self) -> int:
        """How many children were let through and have not ended."""
        return self.started - (int.from_bytes(self.ended) & ((1 << self.started) - 1)).bit_count()

    @property
    def is_decided(self) -> bool:
        """Whether the parent has nothing left to wait for."""
        return self.failed is not None or self.ended_count == self.size

    def has_ended(self, position: int) -> bool:
        """Whether the child at a position has ended."""
        return bool(int.from_bytes(self.ended) >> position & 1)

    def mark(self, position: int, *, has_ended: bool) -> None:
        """Note whether the child at a position has ended."""
        self.ended = _with_bit(self.ended, position, is_set=has_ended)

    def child_id(self, position: int) -> str:
        """The id of the child at a position."""
        return child_id(self.execution_id, self.parent_created_at, self.first + position)


class CompensatingChildren(Record):
    """The attached children of an execution that would have to roll back. It exists while there are any."""

    KIND = "compensating_children"

    execution_id: str
    """The parent."""
    bits: bytes = b""
    """A bit for each number of a child."""

    @property
    def identity(self) -> str:
        return self.execution_id

    def has(self, number: int) -> bool:
        """Whether the child with this number is among them."""
        return bool(int.from_bytes(self.bits) >> number & 1)

    def mark(self, number: int, *, counts: bool) -> None:
        """Add the child with this number, or take it out."""
        self.bits = _with_bit(self.bits, number, is_set=counts)

    def numbers(self) -> Iterator[int]:
        """Their numbers, in order."""
        return (number for number, bit in enumerate(reversed(f"{int.from_bytes(self.bits):b}")) if bit == "1")


def _with_bit(bits: bytes, position: int, *, is_set: bool) -> bytes:
    changed = int.from_bytes(bits) & ~(1 << position) | is_set << position
    return changed.to_bytes((changed.bit_length() + 7) // 8)


def child_id(parent_id: str, parent_created_at: int, number: int) -> str:
    """The id of a child, in its parent's partition. The instant tells apart parents that have had one id."""
    partition, _, own = parent_id.rpartition(":")
    # Siblings sort by their number, which orders those of one millisecond in every queue.
    return f"{partition}:{str(uuid.uuid5(uuid.UUID(own), str(parent_created_at)))[:-8]}{number:08x}"
