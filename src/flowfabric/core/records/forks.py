"""Compensations that an execution shares with its forks."""

from __future__ import annotations

import msgspec

from flowfabric.core.records.base import Record
from flowfabric.core.vocabulary import ShareState


class Share(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One journal that has a shared compensation."""

    journal: str
    """See ``Execution.journal_id``."""
    origin: str
    """The journal that has registered it. Shares with different origins are of different compensations."""
    state: ShareState = ShareState.HELD


class SharedCompensation(Record):
    """Who shares the compensations at one place of the journal, among all forks of one first original."""

    KIND = "shared_compensation"

    execution_id: str
    """The first original, which is kept as long as the forks are."""
    name: str
    ordinal: int
    shares: tuple[Share, ...] = ()

    @property
    def identity(self) -> str:
        return shared_compensation_identity(self.execution_id, self.name, self.ordinal)

    def share_of(self, journal: str) -> Share | None:
        """The share of a journal; None if its compensation at this place is not shared."""
        return next((share for share in self.shares if share.journal == journal), None)


def shared_compensation_identity(first_original_id: str, name: str, ordinal: int) -> str:
    """The identity of the record for one place."""
    return f"{first_original_id}/{ordinal}/{name}"
