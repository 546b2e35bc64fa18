"""Forced splits, so that tests with one engine and small limits meet shares."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.engine.shares import ConflictTracker

if TYPE_CHECKING:
    from collections.abc import Collection

    from flowfabric.core.records import Key
    from flowfabric.stores.base import Commit


class _AllKeys:
    def __contains__(self, key: object) -> bool:
        return True


class ForcedEscrow(ConflictTracker):
    """A replacement for ``engine.cache.escrow`` that splits every record that has room, however little.

    Args:
        shares: the number of shares of a split record. With few shares, small limits still give an allowance.
        rotates: whether every commit moves on to the next share, as if it came from another process.
    """

    def __init__(self, *, shares: int = 2, rotates: bool = True) -> None:
        super().__init__()
        self.contended, self.shares, self.commands_min = _AllKeys(), shares, 0
        self.share_number, self._rotates = 0, rotates

    def note_conflict(self, keys: Collection[Key]) -> None:
        """Ignore the conflict, so that the share never depends on a random choice."""

    def note_commit(self, commit: Commit) -> None:
        self.share_number += self._rotates
