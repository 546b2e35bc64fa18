"""Tallies: the counts of finished executions that each process saves."""

from __future__ import annotations

import msgspec

from flowfabric.core.records.base import Record, spread_identity


class TallyRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The number of executions in one lane that completed or failed during one minute."""

    minute: int
    lane_id: str
    has_failed: bool
    count: int


class Tally(Record):
    """Counts of the completions and failures that one process committed in one namespace and hour."""

    KIND = "tally"

    tally_id: str
    namespace: str
    hour_at: int
    rows: tuple[TallyRow, ...]

    @property
    def identity(self) -> str:
        return spread_identity(self.tally_id)
