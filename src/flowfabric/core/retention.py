"""The retention policy: the holds that an execution or a flow has by itself, and when they end.

A record may be deleted once all its holds have ended. ``core.rules.retention`` adds those of its relatives.
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from flowfabric.contracts.limits import (
    DAY_MS,
    FAILED_RETENTION_MS,
    IDEMPOTENCY_WINDOW_MS,
    IDLE_FLOW_RETENTION_MS,
    RETENTION_MS,
    SAFE_INTEGER_MAX,
)
from flowfabric.contracts.retention import Retention, RetentionPeriod, RetentionPeriods
from flowfabric.core.instants import shown_duration
from flowfabric.core.records import (
    FAILED_PERIOD,
    FAILURES,
    NO_PERIOD,
    ORDINARY_PERIOD,
    Execution,
    Flow,
    FlowProgress,
    RetentionHold,
    kept_until,
)

RECHECK_MS_MIN: Final = 600_000
RECHECK_MS_MAX: Final = DAY_MS

WHILE_OPEN: Final = RetentionHold(NO_PERIOD, SAFE_INTEGER_MAX)
"""The hold of an execution or flow that has not ended."""
NO_HOLD: Final = RetentionHold(NO_PERIOD, 0)


class RetentionPolicy(NamedTuple):
    """The lengths of the retention periods: those in the store, or else those of the process that deletes."""

    retention_ms: int
    failed_retention_ms: int | None

    @classmethod
    def of(cls, periods: RetentionPeriods) -> RetentionPolicy:
        """Return the policy with these periods. One that is off outlasts every record."""
        both = periods.retention_ms, periods.failed_retention_ms
        return cls(*(SAFE_INTEGER_MAX if isinstance(period, str) else period for period in both))

    @classmethod
    def of_settings(cls, retention_ms: int | None, failed_retention_ms: int | None) -> RetentionPolicy:
        """Return the policy of a process's settings, in which ``retention_ms=None`` turns off all removal."""
        return KEEP_ALL if retention_ms is None else cls(retention_ms, failed_retention_ms)

    @property
    def periods(self) -> RetentionPeriods:
        """The two periods, as commands and records state them."""
        failed_ms = self.length_ms(FAILED_PERIOD)
        return RetentionPeriods(
            retention_ms=Retention.OFF if self.retention_ms >= SAFE_INTEGER_MAX else self.retention_ms,
            failed_retention_ms=Retention.OFF if failed_ms >= SAFE_INTEGER_MAX else failed_ms,
        )

    def shortens(self, other: RetentionPolicy) -> bool:
        """Return whether either period is shorter than that of another policy."""
        return any(self.length_ms(one) < other.length_ms(one) for one in (ORDINARY_PERIOD, FAILED_PERIOD))

    def lengthened(self, declared_ms: Mapping[str, int], own: Collection[str] = ()) -> RetentionPolicy:
        """Return this policy with each period at least as long as declared, except those in ``own``."""
        longer = {
            period: length_ms
            for period, length_ms in declared_ms.items()
            if period not in own and length_ms > self.length_ms(period)
        }
        if not longer:
            return self
        return RetentionPolicy(
            *(longer.get(period, self.length_ms(period)) for period in (ORDINARY_PERIOD, FAILED_PERIOD))
        )

    def length_ms(self, period: str) -> int:
        if period == FAILED_PERIOD and self.failed_retention_ms is not None:
            return self.failed_retention_ms
        return 0 if period == NO_PERIOD else self.retention_ms

    def ends_at(self, hold: RetentionHold) -> int:
        return hold.since + self.length_ms(hold.period)

    def longest(self, *holds: RetentionHold) -> RetentionHold:
        """Return the hold that ends last, or the first of several such holds."""
        return max(holds, key=self.ends_at)

    def execution_hold(self, execution: Execution, *, keeps_failure: bool = True) -> RetentionHold:
        """Return an execution's longest hold, regardless of other executions."""
        if execution.completed_at is None:
            return WHILE_OPEN
        has_failed = keeps_failure and execution.outcome in FAILURES
        return self.longest(
            RetentionHold(FAILED_PERIOD if has_failed else ORDINARY_PERIOD, execution.completed_at),
            RetentionHold(NO_PERIOD, min(kept_until(execution), SAFE_INTEGER_MAX)),
        )

    def flow_hold(self, flow: Flow, progress: FlowProgress) -> RetentionHold:
        """Return a flow's longest hold, regardless of its members' holds.

        For a flow with a key, this is the hold of the key, which a failure does not lengthen.
        """
        if sum(progress.outcomes.values()) < flow.node_count or not (flow.is_closed or flow.ends_when_idle):
            return WHILE_OPEN
        # A tag that is added while the failure is investigated does not take the key again.
        ended_at = (
            (progress.counted_at or 0) if has_expired_key(flow, progress) else _ended_at(flow, progress)
        )
        least_ms = IDLE_FLOW_RETENTION_MS if flow.ends_when_idle else 0
        least_ms = IDEMPOTENCY_WINDOW_MS if is_keyed(flow) else least_ms
        period = _flow_period(flow, progress)
        return self.longest(RetentionHold(period, ended_at), RetentionHold(NO_PERIOD, ended_at + least_ms))

    def is_removed_before_events(self, execution: Execution) -> bool:
        """Return whether an execution's period is shorter than that of the event log."""
        return execution.outcome in FAILURES and self.length_ms(FAILED_PERIOD) < self.retention_ms

    def recheck_ms(self, hold: RetentionHold) -> int:
        """Return the time between two examinations of a record that another execution holds."""
        if hold == WHILE_OPEN:
            return min(max(self.retention_ms, RECHECK_MS_MIN), RECHECK_MS_MAX)
        return RECHECK_MS_MAX


KEEP_ALL: Final = RetentionPolicy(SAFE_INTEGER_MAX, SAFE_INTEGER_MAX)
"""The policy under which nothing is removed."""
DEFAULT_POLICY: Final = RetentionPolicy(RETENTION_MS, FAILED_RETENTION_MS)
"""The policy of a process without settings, while no periods are stored or declared."""


def shown_period(period: RetentionPeriod) -> str:
    """Format a period for people."""
    return period if isinstance(period, str) else shown_duration(period)


def shown_periods(periods: RetentionPeriods) -> str:
    """Format both periods for people.

    >>> shown_periods(RetentionPeriods(retention_ms=30 * DAY_MS, failed_retention_ms=Retention.OFF))
    '30d (failed runs: off)'
    """
    return f"{shown_period(periods.retention_ms)} (failed runs: {shown_period(periods.failed_retention_ms)})"


def first_hold(execution: Execution, now: int) -> RetentionHold:
    """Return a hold for an execution that ends now. It need not be the longest, so it needs no settings."""
    if execution.keyed_until is not None and execution.keyed_until > now:
        return RetentionHold(NO_PERIOD, execution.keyed_until)
    has_failed = execution.outcome in FAILURES
    return RetentionHold(FAILED_PERIOD if has_failed else ORDINARY_PERIOD, now)


def renewed_flow_hold(flow: Flow, progress: FlowProgress, now: int) -> RetentionHold:
    """Return a hold for a flow that has just changed, which may have made its stored hold too long."""
    hold, period = progress.retention_hold, _flow_period(flow, progress)
    # An earlier start of the same period is still true, and keeping it saves a write to the index.
    return hold if hold is not None and hold.period == period else RetentionHold(period, now)


def _flow_period(flow: Flow, progress: FlowProgress) -> str:
    return ORDINARY_PERIOD if FAILURES.isdisjoint(progress.outcomes) or is_keyed(flow) else FAILED_PERIOD


def failure_hold(flow: Flow, progress: FlowProgress) -> RetentionHold:
    """Return the hold that keeps a failed flow after its key has expired."""
    if FAILURES.isdisjoint(progress.outcomes):
        return NO_HOLD
    return RetentionHold(FAILED_PERIOD, _ended_at(flow, progress))


def has_expired_key(flow: Flow, progress: FlowProgress) -> bool:
    """Return whether a sweep has found a flow's key expired, and no member has ended since."""
    return flow.key_expired_under is not None and flow.key_expired_for == progress.counted_at


def _ended_at(flow: Flow, progress: FlowProgress) -> int:
    return max(flow.last_mutation_at, progress.counted_at or 0)


def is_keyed(flow: Flow) -> bool:
    """Return whether a flow was submitted with an idempotency key."""
    return bool(flow.submission_sha256) and derives_from_key(flow.flow_id)


def derives_from_key(flow_id: str) -> bool:
    """Return whether a flow id derives from an idempotency key, as a version 5 UUID shows."""
    return flow_id[14:15] == "5"
