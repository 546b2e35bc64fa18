"""Records of the compensations that an execution shares with its forks."""

from __future__ import annotations

import msgspec

from flowfabric.core.records.base import Record
from flowfabric.core.vocabulary import ShareState


class Share(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One journal's share in a shared compensation."""

    journal: str
    """The id of the journal that holds the share. See ``Execution.journal_id``."""
    origin: str
    """The journal that registered the compensation. Different origins mean different compensations."""
    state: ShareState = ShareState.HELD


class SharedCompensation(Record):
    """The journals in one fork tree that share the compensations at one journal key."""

    KIND = "shared_compensation"

    execution_id: str
    """The execution at the root of the fork tree, which is retained as long as its forks are."""
    name: str
    ordinal: int
    shares: tuple[Share, ...] = ()

    @property
    def identity(self) -> str:
        return shared_compensation_identity(self.execution_id, self.name, self.ordinal)

    def share_of(self, journal: str) -> Share | None:
        """Return a journal's share, or None if its compensation at this journal key is not shared."""
        return next((share for share in self.shares if share.journal == journal), None)


def shared_compensation_identity(first_original_id: str, name: str, ordinal: int) -> str:
    """Return the identity of the ``SharedCompensation`` record for one journal key."""
    return f"{first_original_id}/{ordinal}/{name}"
