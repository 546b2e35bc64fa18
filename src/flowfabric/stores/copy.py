"""Fences, which keep every process out of a store that is being copied, and the stores' protocols for them.

A fence looks like a later store format, so every release stops at it: a starting process refuses the store,
and one that has it open can no longer commit. ``docs/contributing/store-design.md`` has the states of a copy.
"""

from collections.abc import AsyncIterator, Sequence
from enum import StrEnum
from typing import Final, NamedTuple, Protocol

import msgspec

from flowfabric import errors
from flowfabric.core.records import Key
from flowfabric.stores.base import Store

FENCE_MIGRATION: Final = 1_000
"""The number of the migration that stands for a fence in a SQL store. Its checksum is the fence as text."""
FENCE_IDS: Final = range(10**14, 10**15)
"""The ids of fences. They are far above the number of any Valkey layout."""


class Role(StrEnum):
    """The part that a fenced store has in a copy."""

    SOURCE = "source"
    RESERVED = "reserved"
    """A target that has not been written to, and may turn out not to be empty."""
    TARGET = "target"
    """A target that was found empty, so a repeated copy may remove all its records."""


class Fence(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A store's fence. The fences of one copy's source and target have the same id."""

    id: int
    role: Role
    other: str
    """The label of the other store."""
    store_id: str
    """The id of the source's keyring, or empty if it has none."""
    replaces: int = 0
    """The id of the target's previous fence, whose copy can no longer open it."""
    stamps: tuple[str, ...] = ()
    """In a source, its stamp when the copy began, and that of the target when it was compared."""

    @property
    def text(self) -> str:
        """The stored form."""
        return msgspec.json.encode(self).decode()

    def refusal(self, label: str) -> errors.StoreUnusable:
        """Return the error for a process that finds this fence in the store ``label``."""
        if self.role is Role.SOURCE:
            return errors.StoreUnusable(
                f"{label} is fenced, because `flowfabric copy` has copied it to {self.other}. Use that "
                "store; if the copy was interrupted, repeat it first. To go back, make sure that no process "
                "will use that store, and run `flowfabric copy --lift-fence` with this store's URL in FF_URL."
            )
        way_out = "delete this store"
        if self.role is Role.RESERVED:
            way_out = "run `flowfabric copy --lift-fence` with this store's URL in FF_URL"
        return errors.StoreUnusable(
            f"{label} is closed, because a copy of {self.other} into it has not finished. Wait for that "
            f"`flowfabric copy`, or repeat it if it has ended. To give it up, {way_out}."
        )


def parse_fence(text: str | bytes) -> Fence:
    """Decode a stored fence.

    Raises:
        StoreCorrupt: the text is no fence.
    """
    try:
        return msgspec.json.decode(text, type=Fence)
    except msgspec.DecodeError as error:
        raise errors.StoreCorrupt(record="the fence of `flowfabric copy`", reason=error) from error


class LogEntry(NamedTuple):
    """An entry of the event log, under the number of its last event; see ``stores/log.py``."""

    sequence: int
    data: bytes
    topics: set[str]


class Log(Protocol):
    """The event log and the clock that a target takes over."""

    last: int
    trimmed: int
    now: int
    skipped: list[tuple[int, int]]
    """The ranges ``(after, upto]`` of numbers that have no event. It is complete once ``pages`` has ended."""

    def pages(self) -> AsyncIterator[list[LogEntry]]:
        """Yield the entries in order, in pages that are not empty."""


class Fences(Protocol):
    """The access to a store's fence. Each call has its own connection, and needs the store to be closed."""

    @property
    def label(self) -> str:
        """The store's name in messages, without a login. It does not depend on the working directory."""

    async def read(self) -> Fence | None:
        """Return the store's fence, or None if it has none or does not exist."""

    async def stamp(self) -> str:
        """Return a text that changes with every commit, and if commits are lost, but not with the fence."""

    async def place(self, fence: Fence, replacing: Fence | None = None) -> bool:
        """Place a fence if the store's present one is ``replacing``, and return whether it is in place.

        A repeat finishes an interrupted call. Once it has returned True, no other process can commit.
        """

    async def lift(self, fence: Fence) -> None:
        """Open the store again, unless it has another fence by now."""

    async def write_log(self, fence: Fence, log: Log) -> None:
        """Replace a target's event log, and advance its clock and its stamp. This is a copy's last write.

        Raises:
            FlowFabricError: the store has failed, or has another fence by now.
        """


def replaced_fence(label: str) -> errors.StateRefusal:
    """Return the error for a copy whose target no longer has its fence."""
    return errors.StateRefusal(
        f"another `flowfabric copy` has taken over {label}, so this one has stopped. Wait for the other one."
    )


class CopyableStore(Store, Protocol):
    """A store that can be the source or the target of a copy."""

    def fences(self) -> Fences:
        """Return the access to this store's fence."""

    def pass_fence(self, fence_id: int) -> None:
        """Let the next ``open`` pass a target's fence. Commits fail once that fence is replaced or lifted."""

    async def read_entries(self, topics: list[str] | None, after: int, limit: int) -> list[tuple[int, bytes]]:
        """Return entries of the event log; see ``PackedLog``."""

    async def record_sizes(self, keys: Sequence[Key]) -> dict[Key, int]:
        """Return the sizes of large records; see ``Store``."""
