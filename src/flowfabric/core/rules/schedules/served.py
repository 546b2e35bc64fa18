"""The record of the scheduled times that have run, which keeps any time from running twice.

A range stands only for the times of the timing under which it ran. After a change from weekly to daily, the
days between two weekly runs have not run.
"""

from collections.abc import Iterator
from typing import Final

from flowfabric import errors
from flowfabric.contracts.schedules import ScheduleTiming
from flowfabric.core.records import Schedule
from flowfabric.core.records.schedules import ServedTimes
lazy from flowfabric.core.cron import has_run, time_after, times_not_run, with_run, without_run

TIMINGS_MAX: Final = 16
"""The number of timings whose ranges are kept apart. Older ones are merged into one range."""
COMPARED_MAX: Final = 20_000
"""The maximum number of times that one backfill may find to have run under an earlier timing."""


def is_served(schedule: Schedule, at: int) -> bool:
    """Return whether a scheduled time has run."""
    return has_run(schedule.served, at) or any(
        has_run(served.spans, at) and _includes(served.timing, at) for served in schedule.served_by_timing
    )


def mark_served(schedule: Schedule, at: int) -> None:
    """Record that a scheduled time has run. ``schedule`` must be an editable copy."""
    spans = {served.timing: served.spans for served in schedule.served_by_timing}
    # A time that was queued before a change belongs to an earlier timing.
    timing = next((one for one in (_times_of(schedule), *spans) if _includes(one, at)), None)
    if timing is None:
        schedule.served = with_run(schedule.timing, schedule.served, at)
        return
    latest = ServedTimes(timing, with_run(timing, spans.pop(timing, ()), at))
    if len(spans) >= TIMINGS_MAX:
        ranges = schedule.served + spans.popitem()[1]
        schedule.served = ((min(first for first, _ in ranges), max(last for _, last in ranges)),)
    schedule.served_by_timing = (latest, *(ServedTimes(*pair) for pair in spans.items()))


def unmark_served(schedule: Schedule, at: int) -> None:
    """Record that a time's run was withdrawn before it started. ``schedule`` must be an editable copy."""
    schedule.served_by_timing = tuple(
        ServedTimes(served.timing, spans)
        for served in schedule.served_by_timing
        if (spans := without_run(served.timing, served.spans, at))
    )


def unserved_times(schedule: Schedule, start: int, end: int) -> Iterator[int]:
    """Yield the scheduled times from ``start`` up to ``end`` (exclusive) that have not run.

    Raises:
        InvalidInput: more than ``COMPARED_MAX`` of the times have run under an earlier timing.
    """
    timing, compared = _times_of(schedule), 0
    own = next((served.spans for served in schedule.served_by_timing if served.timing == timing), ())
    for at in times_not_run(timing, tuple(sorted(schedule.served + own)), start, end):
        if not is_served(schedule, at):
            yield at
        elif (compared := compared + 1) > COMPARED_MAX:
            rule = (
                f"over {COMPARED_MAX} of the times ran before the schedule changed; backfill a shorter span"
            )
            raise errors.InvalidInput(field="end", rule=rule, rule_is="problem")


def _times_of(schedule: Schedule) -> ScheduleTiming:
    """Return the schedule's timing without the options that do not affect its times."""
    timing = schedule.timing
    return ScheduleTiming(cron=timing.cron, tz=timing.tz, every_ms=timing.every_ms)


def _includes(timing: ScheduleTiming, at: int) -> bool:
    return time_after(timing, at - 1) == at
