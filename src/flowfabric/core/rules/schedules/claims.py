"""The first claim of a scheduled run, which drops a missed time of ``catch_up="none"`` as a tick would.

A returning worker may claim the run seconds before any process ticks its schedule.
"""

from flowfabric import errors
from flowfabric.contracts.schedules import CatchUp
from flowfabric.core.records import Execution, Schedule, schedule_identity
from flowfabric.core.records.schedules import UnattendedTime
from flowfabric.core.rules.schedules.attendance import first_worker_at
from flowfabric.core.rules.schedules.due_times import LATE_MS, drop, is_overdue, missed_at
from flowfabric.core.rules.schedules.templates import template_of
from flowfabric.core.rules.schedules.ticks import is_regular_run
from flowfabric.core.state import is_eligible, is_terminal
lazy from flowfabric.core.cron import scheduled_time, time_after
lazy from flowfabric.core.work import Work


def drop_if_missed(work: Work, run: Execution) -> bool:
    """Cancel a run whose time is dropped, and return whether it was. ``run`` must be an editable copy."""
    if run.schedule is None or run.started_at is not None or run.replay_count or not is_eligible(run):
        return False
    try:
        moment = scheduled_time(run.tags)
        if moment is None or work.now <= (at := round(moment.timestamp() * 1_000)) + LATE_MS:
            return False
        schedule = work.read(Schedule, schedule_identity(run.namespace, run.schedule))
        if schedule is None or schedule.next_at is None or schedule.timing.catch_up is not CatchUp.NONE:
            return False
        time_after(schedule.timing, at)  # needs the zone, as dropping does
    except errors.InvalidInput, ValueError:
        return False  # A machine that lacks the time zone cannot tick either, but must go on claiming.

    if time := next((one for one in schedule.unattended if one.execution_id == run.execution_id), None):
        is_tick_late = missed_at(schedule, UnattendedTime(schedule.next_at)) <= work.now
        is_missed = time.is_missed or is_overdue(work, schedule, time, has_outage=is_tick_late)
    elif is_regular_run(schedule, run, at) and (arrived_at := first_worker_at(work, schedule, at)):
        # Before a handler is declared, a tick cannot tell that it has no worker.
        time = UnattendedTime(at, run.execution_id, delay_ms=template_of(work, schedule).delay_ms)
        is_missed = missed_at(schedule, time) <= arrived_at
    else:
        return False
    if is_missed:
        drop(work, work.edit(schedule), [time])
    return is_terminal(run)
