"""The record through which processes share the search for lost wake-ups."""

from typing import Final

import msgspec

from flowfabric.core.records.base import Record, spread_identity

WAIT_SCAN_ID: Final = spread_identity("waits")


class ScannedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The index row of a waiting execution."""

    index: str
    scope: str
    sort: int
    member: str


class WaitScan(Record):
    """The progress of the pass over all waiting executions. A store has at most one such record."""

    KIND = "wait_scan"

    revision: int = 0
    due_at: int = 0
    """The time from which any process may continue the pass, or begin the next one."""
    cursor: ScannedRow | None = None
    """The last index row that was checked, or None between two passes."""

    @property
    def identity(self) -> str:
        return WAIT_SCAN_ID
