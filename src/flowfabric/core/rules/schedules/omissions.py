"""The record of the scheduled times that were missed or skipped."""

from collections.abc import Sequence
from typing import Final

from flowfabric.contracts.schedules import SCHEDULE_TAG, ScheduleOmission
from flowfabric.core.events import Event, Family
lazy from flowfabric.core.cron import time_after
lazy from flowfabric.core.records import Schedule
lazy from flowfabric.core.work import Work

HISTORY: Final = 10
"""The number of recent runs and omissions stored on a schedule."""

MISSED, SKIPPED = "missed", "skipped"


def omit(work: Work, schedule: Schedule, kind: str, times: Sequence[int], reason: str) -> None:
    """Record scheduled times as missed or skipped, with the reason, and publish an event about them."""
    if not times:
        return
    count, first_at, last_at = len(times), times[0], times[-1]
    if kind == MISSED:
        schedule.missed += count
    else:
        schedule.skipped += count
    work.publish(
        Event(
            family=Family.EXECUTION,
            name=f"schedule_{kind}",
            namespace=schedule.namespace,
            execution_id="",
            at_ms=work.now,
            data={
                "schedule": schedule.name,
                "count": count,
                "first_at": first_at,
                "last_at": last_at,
                "reason": reason,
            },
            tags={SCHEDULE_TAG: schedule.name},
        )
    )
    earlier = schedule.omissions
    if (
        earlier
        and earlier[0].reason == reason
        and time_after(schedule.timing, earlier[0].last_at) == first_at
    ):
        count, first_at, earlier = count + earlier[0].count, earlier[0].first_at, earlier[1:]
    omission = ScheduleOmission(what=kind, count=count, first_at=first_at, last_at=last_at, reason=reason)
    schedule.omissions = (omission, *earlier)[:HISTORY]
