"""Rewinding a schedule after the store's clock was set back. ``served`` keeps any time from running twice.

Each schedule's latest reading of the clock is indexed, so even a process that never saw the jump finds the
schedules that are ahead.
"""

from msgspec.structs import replace

from flowfabric.core.records import Schedule
from flowfabric.core.rules.schedules.due_times import LATE_MS, withdraw
lazy from flowfabric.core.cron import time_after
lazy from flowfabric.core.work import Work


def latest_plausible(now: int) -> int:
    """Return the latest ``clock_mark`` that shows no correction. Shards' clocks differ slightly."""
    return now + LATE_MS


def is_ahead(work: Work, schedule: Schedule) -> bool:
    """Return whether the clock has been set back since the schedule last read it."""
    return schedule.clock_mark > latest_plausible(work.now)


def follow_clock(work: Work, schedule: Schedule) -> None:
    """Store the clock's reading. If it was set back, let the times that are now in the future come due again.

    ``schedule`` must be an editable copy.
    """
    if is_ahead(work, schedule):
        early = [one for one in schedule.unattended if one.at > work.now]
        withdraw(work, schedule, early, "the clock was set back before the run started")
        schedule.queue, schedule.backfill = (
            replace(queue, times=tuple(at for at in queue.times if at <= work.now))
            for queue in (schedule.queue, schedule.backfill)
        )
        if schedule.caught_up_to is not None:
            schedule.caught_up_to = min(schedule.caught_up_to, work.now)
        if schedule.undeclared_up_to is not None:
            schedule.undeclared_up_to = min(schedule.undeclared_up_to, work.now)
        if schedule.next_at is not None and schedule.next_at > work.now:
            schedule.next_at = time_after(schedule.timing, work.now)
    schedule.clock_mark = work.now
