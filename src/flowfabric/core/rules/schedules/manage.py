"""Pausing, resuming, triggering, backfilling, deleting and reading schedules. See also ``ticks``.

A backfill also runs during a pause. An unfinished run of a deleted schedule counts as the previous run of a
new schedule with the same name.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Any, Final, Protocol

from flowfabric import errors
from flowfabric.contracts.schedules import (
    BackfillQueued,
    BackfillScheduleArgs,
    DeleteScheduleArgs,
    DescribeScheduleArgs,
    PauseScheduleArgs,
    ResumeScheduleArgs,
    ScheduledRun,
    ScheduleInfo,
    ScheduleUpdated,
    TriggerScheduleArgs,
)
from flowfabric.core.projection import project
from flowfabric.core.records import (
    Execution,
    Key,
    RunQueue,
    Schedule,
    ScheduleTemplate,
    key_for,
    schedule_identity,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.schedules.due_times import QUEUE_MAX
from flowfabric.core.rules.schedules.omissions import HISTORY
from flowfabric.core.rules.schedules.served import unserved_times
from flowfabric.core.rules.schedules.ticks import (
    stop,
    submit_run,
    tick,
    triggered_id,
)
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.scheduled_runs import still_running, tick_when_stopped
lazy from flowfabric.core.cron import time_after, times_after, zone_warning
lazy from flowfabric.core.work import Work

UPCOMING: Final = 5
CHANGED: Final = ScheduleUpdated(changed=True)
UNCHANGED: Final = ScheduleUpdated(changed=False)


class ScheduleCommand(Protocol):
    """A command that identifies a schedule by namespace and name."""

    @property
    def namespace(self) -> str:
        """The schedule's namespace."""

    @property
    def name(self) -> str:
        """The schedule's name."""


def schedule_subject(args: ScheduleCommand) -> Key:
    """Return the record key of the schedule that a command targets."""
    return key_for(Schedule, schedule_identity(args.namespace, args.name))


@rule(PauseScheduleArgs, subject=schedule_subject, idempotent=False)
def pause_schedule(work: Work, args: PauseScheduleArgs) -> ScheduleUpdated:
    """Pause a schedule, and discard the runs that it has queued, including backfill runs."""
    schedule = get_schedule(work, args)
    if schedule.pause_reason == args.reason and not schedule.backfill.times:
        return UNCHANGED
    schedule = work.edit(schedule)
    schedule.pause_reason = args.reason
    stop(work, schedule, "the schedule was paused")
    log_schedule_action(work, "schedule_paused", args, reason=args.reason)
    return CHANGED


@rule(ResumeScheduleArgs, subject=schedule_subject, idempotent=False)
def resume_schedule(work: Work, args: ResumeScheduleArgs) -> ScheduleUpdated:
    """Resume a paused schedule, starting with its next scheduled time."""
    schedule = get_schedule(work, args)
    if schedule.pause_reason is None:
        return UNCHANGED
    schedule = work.edit(schedule)
    schedule.pause_reason = None
    schedule.next_at = time_after(schedule.timing, work.now)
    tick(work, schedule)
    log_schedule_action(work, "schedule_resumed", args, reason=args.reason)
    return CHANGED


@rule(TriggerScheduleArgs, subject=schedule_subject, idempotent=False)
def trigger_schedule(work: Work, args: TriggerScheduleArgs) -> ScheduledRun:
    """Submit one run of a schedule now.

    For the overlap policy of later scheduled runs, the triggered run counts as a previous run.

    Raises:
        ScheduleNotFound: the schedule does not exist.
        LaneClosed, BudgetNotFound, QuotaPolicyNotFound: the submission was refused.
    """
    schedule = get_schedule(work, args)
    execution_id = triggered_id(work, schedule)
    earlier = work.read_new(Execution, execution_id)
    if earlier is not None and earlier.namespace == schedule.namespace:
        return ScheduledRun(execution_id=execution_id, scheduled_at=earlier.created_at)
    schedule = work.edit(schedule)
    run = submit_run(work, schedule, work.now, execution_id)
    running = (*still_running(work, schedule.queue)[: HISTORY - 1], run.execution_id)
    schedule.queue = RunQueue(schedule.queue.times, running)
    log_schedule_action(work, "schedule_triggered", args, run=run.execution_id, reason=args.reason)
    return run


@rule(BackfillScheduleArgs, subject=schedule_subject, idempotent=False)
def backfill_schedule(work: Work, args: BackfillScheduleArgs) -> BackfillQueued:
    """Queue runs for the past scheduled times that have not had a run.

    Backfill runs have their own queue, so they never delay regular runs.

    Raises:
        ScheduleNotFound: the schedule does not exist.
        InvalidInput: the backfill queue would hold more than ``QUEUE_MAX`` runs.
    """
    schedule = get_schedule(work, args)
    end = min(args.end, work.now + 1, schedule.next_at or args.end)
    queued = {*schedule.queue.times, *schedule.backfill.times}
    room = QUEUE_MAX - len(schedule.backfill.times)
    candidates = unserved_times(schedule, args.start, end)
    new = tuple(islice((at for at in candidates if at not in queued), room + 1))
    if len(new) > room:
        raise errors.InvalidInput(
            field="end",
            rule=f"at most {QUEUE_MAX} times may wait; backfill a shorter span",
            rule_is="problem",
        )
    if new:
        schedule = work.edit(schedule)
        schedule.backfill = RunQueue(tuple(sorted(schedule.backfill.times + new)), schedule.backfill.running)
        tick(work, schedule)
        log_schedule_action(
            work,
            "schedule_backfilled",
            args,
            start=args.start,
            end=args.end,
            count=len(new),
            reason=args.reason,
        )
    return BackfillQueued(count=len(new))


@rule(DeleteScheduleArgs, subject=schedule_subject)
def delete_schedule(work: Work, args: DeleteScheduleArgs) -> ScheduleUpdated:
    """Delete a schedule. Do nothing if it does not exist.

    A schedule that has ended, because its handler no longer declares it, can be deleted too.
    """
    schedule = find_schedule(work, args)
    if schedule is None:
        return UNCHANGED
    queue, backfill = (RunQueue((), still_running(work, one)) for one in (schedule.queue, schedule.backfill))
    if queue.running or backfill.running or schedule.was_declared:
        deleted = Schedule(
            namespace=args.namespace, name=args.name, ended=True, queue=queue, backfill=backfill
        )
        deleted.was_declared = schedule.was_declared
        if queue.running or backfill.running:
            deleted.waiting_replays = schedule.waiting_replays
            tick_when_stopped(work, deleted)
        work.add(deleted)
    else:
        work.remove(schedule)
    if (template := work.read(ScheduleTemplate, schedule.identity)) is not None:
        work.remove(template)
    log_schedule_action(work, "schedule_deleted", args, reason=args.reason)
    return CHANGED


@rule(DescribeScheduleArgs, subject=schedule_subject, query=True)
def describe_schedule(work: Work, args: DescribeScheduleArgs) -> ScheduleInfo:
    return schedule_info(get_schedule(work, args))


def schedule_info(schedule: Schedule) -> ScheduleInfo:
    """Build the public view of a schedule, including the times of its upcoming runs."""
    unknown_zone = zone_warning(schedule.timing)
    upcoming: Iterable[int] = ()
    if schedule.next_at is not None:
        upcoming = (schedule.next_at,) if unknown_zone else times_after(schedule.timing, schedule.next_at - 1)
    return project(
        ScheduleInfo,
        schedule,
        declared=bool(schedule.version),
        paused=schedule.pause_reason is not None,
        warning=unknown_zone or schedule.timing.warning,
        pause_reason=schedule.pause_reason or "",
        upcoming=tuple(islice(upcoming, UPCOMING)),
        queued=len(schedule.queue.times) + len(schedule.backfill.times),
    )


def find_schedule(work: Work, args: ScheduleCommand) -> Schedule | None:
    """Return the schedule, even if it has ended, or None if it does not exist."""
    work.require_namespace(args.namespace)
    schedule = work.read(Schedule, schedule_identity(args.namespace, args.name))
    return None if schedule is None or schedule.is_deleted else schedule


def new_schedule(work: Work, args: ScheduleCommand) -> Schedule:
    """Return the record for a schedule that does not exist. It lists a deleted schedule's open runs."""
    deleted = work.read(Schedule, schedule_identity(args.namespace, args.name))
    return deleted or Schedule(namespace=args.namespace, name=args.name, ended=True)


def get_schedule(work: Work, args: ScheduleCommand) -> Schedule:
    """Return the schedule. Raise ``ScheduleNotFound`` if it does not exist or has ended."""
    schedule = find_schedule(work, args)
    if schedule is None or schedule.ended:
        raise errors.ScheduleNotFound(name=args.name)
    return schedule


def log_schedule_action(work: Work, act: str, args: ScheduleCommand, **details: Any) -> None:
    """Write an action on a schedule to the operator log."""
    log_action(work, act, namespace=args.namespace, schedule=args.name, **details)
