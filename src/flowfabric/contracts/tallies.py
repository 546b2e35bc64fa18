"""Tallies: how many executions completed and failed, by minute and by kind, and what budgets spent."""

from typing import Annotated, Final

from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.filters import Since
from flowfabric.contracts.ids import Amount, BudgetId, Name, TimestampMs
from flowfabric.contracts.words import Word

KINDS_MAX: Final = 100
"""The maximum number of kinds that are counted separately."""
OTHER_KINDS: Final = "OTHER"
"""The name under which further kinds are counted together."""


class TallyGrouping(Word):
    """The field by which the counts of completed and failed runs are grouped."""

    LANE = "lane"


class TallyPoint(Value):
    """The numbers of runs that completed and failed in the interval that starts at ``at``.

    Expired runs are counted as failed.
    """

    at: TimestampMs
    completed: Amount
    failed: Amount
    namespace: str = ""
    lane_id: str = ""
    """The lane that was counted. Like ``namespace``, it is empty unless tallies are grouped by lane."""


class TallySeries(Value):
    """A time series of the intervals in which any run ended, earliest first."""

    points: tuple[TallyPoint, ...]
    since: TimestampMs
    until: TimestampMs


class ReadTalliesArgs(Command[TallySeries]):
    """Read the numbers of completed and failed runs over time.

    Runs that ended in other processes in the last ten seconds may not be counted yet.
    """

    since: Since = "1h"
    by: TallyGrouping | None = None
    minutes: Annotated[int, Meta(ge=1, le=1_440)] = 1
    """The length of each interval, in minutes."""


class Percentiles(Value):
    """The median and the 95th percentile of some durations, within 25%. Both are None if there are none."""

    p50: Amount | None
    p95: Amount | None


class KindFigures(Value):
    """Statistics of the runs of one handler that completed or failed during a period.

    Expired runs are counted as failed. Cancelled and skipped runs are not counted.
    """

    completed: Amount
    failed: Amount
    failure_rate: float
    """The failed fraction of these executions, from 0 to 1. It is 0 if there are none."""
    waiting_ms: Percentiles
    """The time from becoming due to the first claim. Executions that were never claimed are left out."""
    running_ms: Percentiles
    """The time under a lease, over all attempts. Executions that were never claimed are left out."""


class KindSummary(KindFigures):
    """The statistics of one handler, with those of the preceding period."""

    kind: Name
    previous: KindFigures | None
    """None if the preceding period reaches back further than the 31 days that are kept."""


class KindsPage(Value):
    """The handlers whose runs completed or failed in a period or the preceding one, most frequent first."""

    kinds: tuple[KindSummary, ...]
    since: TimestampMs
    """The actual start of the period, which is the start of an hour."""
    until: TimestampMs
    previous_since: TimestampMs | None
    """The start of the preceding period, which ends at ``since``. None if that period is not covered."""
    next_cursor: str | None = None
    """Always None, because all kinds fit on one page."""


class ListKindsArgs(Command[KindsPage]):
    """List the handlers with their failure rates, waiting times and running times.

    The period starts with the hour that contains ``since``, but at most 31 days ago, and ends now. The
    preceding period lasts as long as the time from ``since`` to now, rounded up to whole hours. Runs that
    ended in other processes in the last ten seconds may not be counted yet.
    """

    since: Since = "24h"


class Intervals(Value):
    """Consecutive hours or UTC days, of which the last is the current one.

    A period of up to three days is divided into hours, at least 24 of them. A longer period is divided into
    days, at most 31 of them.
    """

    since: TimestampMs
    interval_ms: Amount
    count: Amount


class KindSeries(Value):
    """The numbers of one handler's runs that completed, and that failed or expired, in each interval."""

    kind: Name
    completed: tuple[Amount, ...]
    failed: tuple[Amount, ...]


class KindHistory(Value):
    """The ends of runs over time, for each handler that has any."""

    intervals: Intervals
    kinds: tuple[KindSeries, ...]
    running_p95_ms: tuple[Amount | None, ...] = ()
    """The 95th percentile of the running times in each interval, for the kind in ``timed_kind``."""


class ReadKindHistoryArgs(Command[KindHistory]):
    """Read how many runs of each handler completed and failed in each hour or day.

    Runs that ended in other processes in the last ten seconds may not be counted yet.
    """

    since: Since = "24h"
    timed_kind: Name | None = None


class BudgetHistory(Value):
    """The spending of budgets over time."""

    intervals: Intervals
    spent: dict[str, dict[str, tuple[Amount, ...]]]
    """The amounts in each interval, by budget id and dimension. Budgets without spending are left out."""


class ReadBudgetHistoryArgs(Command[BudgetHistory]):
    """Read what budgets have spent in each hour or day, across their resets.

    A reservation counts once it is settled or has lapsed. An amount that is released or corrected afterwards
    is not subtracted. Spending that other processes committed in the last ten seconds may not be counted yet.
    """

    budget_ids: Annotated[tuple[BudgetId, ...], Meta(max_length=100)]
    since: Since = "24h"
