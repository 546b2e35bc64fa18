"""Tallies: the counts of finished executions, by lane and by kind, and the spending of budgets."""

from hashlib import blake2b

import msgspec

from flowfabric.contracts.limits import DAY_MS
from flowfabric.core.records.base import Record, spread_identity


class TallyRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The number of executions in one lane that completed or failed during one minute."""

    minute: int
    lane_id: str
    has_failed: bool
    count: int


class StoredKindTally(msgspec.Struct, array_like=True, gc=False):
    """The numbers of executions of one kind that completed and failed, and their durations."""

    kind: str
    completed: int = 0
    failed: int = 0
    waiting: bytes | list[int] = []
    """A histogram of the times from becoming due to the first claim; see ``core.histograms``."""
    running: bytes | list[int] = []
    """A histogram of the times under a lease."""


class KindTally(StoredKindTally):
    """The counts of one kind while they are being added up: its histograms are not packed."""

    waiting: list[int] = []
    running: list[int] = []


class Tally(Record):
    """Counts of the completions and failures in one namespace, from ``hour_at`` on.

    A tally with ``rows`` belongs to one process and covers an hour. A tally with ``kinds`` is shared by all
    processes, and covers an hour or a day. A tally with ``spending`` is shared too, and covers one budget
    and day.
    """

    KIND = "tally"

    tally_id: str
    namespace: str
    hour_at: int
    rows: tuple[TallyRow, ...]
    totals: tuple[int, int] | None = None
    """The completions and failures in ``rows``, for charts of many hours. None before store format 4."""
    kinds: tuple[StoredKindTally, ...] = ()
    writers: tuple[tuple[str, int], ...] = ()
    """The latest writers of a shared tally, oldest first, each with the number of its last addition."""
    spending: dict[str, tuple[int, ...]] = {}
    """The amounts spent in each of the day's 24 hours, by dimension."""

    @property
    def identity(self) -> str:
        return tally_identity(self.tally_id)

    def last_addition(self, writer: str) -> int:
        """Return the number of a writer's last addition, or 0."""
        return dict(self.writers).get(writer, 0)


def tally_identity(tally_id: str) -> str:
    """Return a tally's identity. The tallies of kinds for a day and for its hours share a partition."""
    day, slash, hour = tally_id.partition("/")
    return spread_identity(day) + slash + hour


def day_tally_id(namespace: str, at: int) -> str:
    """Return the id of the tally of kinds for the UTC day that contains ``at``."""
    return f"kinds-{blake2b(namespace.encode(), digest_size=16).hexdigest()}-{at // DAY_MS}"


def hour_tally_id(namespace: str, hour_at: int) -> str:
    """Return the id of the tally of kinds for the hour that starts at ``hour_at``."""
    return f"{day_tally_id(namespace, hour_at)}/{hour_at}"


def budget_tally_id(budget_id: str, at: int) -> str:
    """Return the id of a budget's tally for the UTC day that contains ``at``."""
    return f"budget-{budget_id}-{at // DAY_MS}"
