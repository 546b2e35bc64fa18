"""Commands that tell an autoscaler how much work a lane has, and a worker whether any is left for it."""

from typing import Annotated

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import (
    Amount,
    Capabilities,
    JournalFormats,
    Kinds,
    LaneId,
    TimestampMs,
    Versions,
)
from flowfabric.contracts.limits import PAGE_ROWS_MAX


class Demand(Value):
    """The number of runs that are running or could start now."""

    demand: Amount


class ReadDemandArgs(Command[Demand]):
    """Count the runs that are running or could start now, whether or not a worker is live.

    A paused or disabled lane has only its running runs, and an unknown lane has none. The count stops at
    20,000.
    """

    lane: LaneId | None = None
    """The lane whose runs count, or None for all lanes."""


class PendingWork(Value):
    """The work that is left for a worker which has no run."""

    now_ms: TimestampMs
    has_claimable: bool
    """Whether a run is waiting in a queue that the worker serves."""
    due_since_ms: TimestampMs | None = None
    """The time of the oldest timer, schedule or wake-up that is due and not swept yet, in any lane."""


class ReadPendingWorkArgs(Command[PendingWork]):
    """Read whether a worker could claim a run now, or once the background duties have swept what is due.

    The other fields describe the worker, as those of ``ClaimBatchArgs`` do.
    """

    lanes: Annotated[tuple[LaneId, ...], Meta(min_length=1, max_length=PAGE_ROWS_MAX)]
    worker_capabilities: Capabilities = frozenset()
    kinds: Kinds = frozenset()
    versions: Versions = msgspec.field(default_factory=dict)
    journal_formats: JournalFormats = frozenset()
    due_after_ms: TimestampMs | None = None
    """A time up to which due entries are ignored, because the worker has stopped waiting for them."""
