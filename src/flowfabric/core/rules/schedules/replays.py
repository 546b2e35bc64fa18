"""Replays of a schedule's runs. Unless the schedule allows overlap, a replay waits for the open run.

A replay that may start is listed as running in both of the schedule's queues, so it is the previous run for
the next scheduled time and for a backfill. The end of a run starts the next waiting replay; see
``shared.transitions``.

A waiting replay goes before queued times, and its wait does not count towards its deadline.
"""

from typing import Final

from flowfabric import errors
from flowfabric.contracts.ids import partition_of
from flowfabric.contracts.schedules import Overlap
from flowfabric.contracts.states import BlockingReason
from flowfabric.core.records import Blocker, Execution, RunQueue, Schedule, schedule_identity
from flowfabric.core.rules.schedules.due_times import QUEUE_MAX
from flowfabric.core.rules.shared.scheduled_runs import still_running, tick_when_stopped
from flowfabric.core.rules.shared.transitions import add_blocker
from flowfabric.core.vocabulary import BlockerKind
lazy from flowfabric.core.work import Work

WAITING_REPLAYS_MAX: Final = QUEUE_MAX


def queue_in_schedule(work: Work, execution: Execution) -> None:
    """Apply its schedule's overlap to a reopened execution, which must be an editable copy.

    Raises:
        ReplayNotAllowed: ``WAITING_REPLAYS_MAX`` replays are waiting already.
    """
    if execution.schedule is None or execution.parent_id is not None:
        return
    own_id, identity = execution.execution_id, schedule_identity(execution.namespace, execution.schedule)
    # An execution in another partition has only copied the schedule's tag.
    schedule = work.read(Schedule, identity) if partition_of(own_id) == partition_of(identity) else None
    if schedule is None or schedule.ended or schedule.timing.overlap is Overlap.ALLOW:
        return
    regular, backfilled = (
        tuple(one for one in still_running(work, queue) if one != own_id)
        for queue in (schedule.queue, schedule.backfill)
    )
    must_wait = bool(regular or backfilled)
    if must_wait and len(schedule.waiting_replays) >= WAITING_REPLAYS_MAX:
        raise errors.ReplayNotAllowed(
            f"{WAITING_REPLAYS_MAX} replays are waiting for the schedule {schedule.name!r}, whose runs may "
            "not overlap. Replay this run when some of them have ended.",
            execution_id=own_id,
        )
    schedule = work.edit(schedule)
    schedule.queue = RunQueue(schedule.queue.times, regular if must_wait else (own_id,))
    schedule.backfill = RunQueue(schedule.backfill.times, backfilled if must_wait else (own_id,))
    if must_wait:
        schedule.waiting_replays += (own_id,)
        tick_when_stopped(work, schedule)
        reason, detail = BlockingReason.WAITING_FOR_QUOTA, f"schedule {schedule.name}"
        add_blocker(execution, Blocker(kind=BlockerKind.SIBLINGS, reason=reason, detail=detail))
        if execution.rollback is None:
            execution.deadline_at = None  # As for a queued time, the deadline starts with the run's turn.
