"""The warning for the due times that a schedule's ``catch_up`` drops. The committing process logs it."""

import logging

from flowfabric.core.instants import moment_of
from flowfabric.util.user_warnings import WarningLog, warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.core.rules.schedules.due_times import NO_PROCESS_RUNNING, NO_WORKER
lazy from flowfabric.stores.base import Commit

log = logging.getLogger("flowfabric.scanners")


def warn_of_dropped_times(warnings: WarningLog, commit: Commit) -> None:
    """Log the times that a commit records as missed, unless an operator's action has dropped them."""
    for event in commit.events:
        if event.name != "schedule_missed" or event.data["reason"] not in (NO_PROCESS_RUNNING, NO_WORKER):
            continue
        first, last = (
            moment_of(int(event.data[name] or 0) // 1_000).isoformat() for name in ("first_at", "last_at")
        )
        times = (
            f"the time {first}" if first == last else f"{event.data['count']} times from {first} to {last}"
        )
        with warnings.applied():
            warn(
                log,
                Code.SCHEDULE_TIME_DROPPED,
                f"the schedule {event.data['schedule']!r} had no worker, and catch_up has dropped {times}",
                'If every time must run, backfill the schedule, and set catch_up="all"',
                place=f"{event.namespace} {event.data['schedule']} {times}",
            )
