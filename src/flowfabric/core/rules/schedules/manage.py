"""Schedules: operating and reading them. What they do by themselves is in ``ticks``."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Protocol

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
from flowfabric.core.cron import time_after, times_after, times_not_run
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
from flowfabric.core.rules.schedules.ticks import (
    HISTORY,
    QUEUE_MAX,
    still_running,
    stop,
    submit_run,
    tick,
    triggered_id,
)
from flowfabric.core.rules.shared.operator_log import log_act

if TYPE_CHECKING:
    from flowfabric.core.work import Work

UPCOMING: Final = 5
CHANGED: Final = ScheduleUpdated(changed=True)
UNCHANGED: Final = ScheduleUpdated(changed=False)


class NamesSchedule(Protocol):
    """A command about one schedule."""

    @property
    def namespace(self) -> str:
        """Whose schedule."""

    @property
    def name(self) -> str:
        """Which one."""


def schedule_subject(args: NamesSchedule) -> Key:
    """The subject of commands about one schedule."""
    return key_for(Schedule, schedule_identity(args.namespace, args.name))


@rule(PauseScheduleArgs, subject=schedule_subject, idempotent=False)
def pause_schedule(work: Work, args: PauseScheduleArgs) -> ScheduleUpdated:
    """Stop a schedule and its backfill."""
    schedule = the_schedule(work, args)
    if schedule.pause_reason == args.reason and not schedule.backfill.times:
        return UNCHANGED
    schedule = work.edit(schedule)
    schedule.pause_reason = args.reason
    stop(work, schedule, "the schedule was paused")
    log_schedule_act(work, "schedule_paused", args, reason=args.reason)
    return CHANGED


@rule(ResumeScheduleArgs, subject=schedule_subject, idempotent=False)
def resume_schedule(work: Work, args: ResumeScheduleArgs) -> ScheduleUpdated:
    """End a pause."""
    schedule = the_schedule(work, args)
    if schedule.pause_reason is None:
        return UNCHANGED
    schedule = work.edit(schedule)
    schedule.pause_reason = None
    schedule.next_at = time_after(schedule.timing, work.now)
    tick(work, schedule)
    log_schedule_act(work, "schedule_resumed", args, reason=args.reason)
    return CHANGED


@rule(TriggerScheduleArgs, subject=schedule_subject, idempotent=False)
def trigger_schedule(work: Work, args: TriggerScheduleArgs) -> ScheduledRun:
    """Submit one run now. For the next time it counts as a run before.

    Raises:
        ScheduleNotFound: there is none.
        LaneClosed, BudgetNotFound, QuotaPolicyNotFound: the submission was refused.
    """
    schedule = the_schedule(work, args)
    execution_id = triggered_id(work, schedule)
    earlier = work.read_new(Execution, execution_id)
    if earlier is not None and earlier.namespace == schedule.namespace:
        return ScheduledRun(execution_id=execution_id, scheduled_at=earlier.created_at)
    schedule = work.edit(schedule)
    run = submit_run(work, schedule, work.now, execution_id)
    running = (*still_running(work, schedule.queue)[: HISTORY - 1], run.execution_id)
    schedule.queue = RunQueue(schedule.queue.times, running)
    log_schedule_act(work, "schedule_triggered", args, run=run.execution_id, reason=args.reason)
    return run


@rule(BackfillScheduleArgs, subject=schedule_subject, idempotent=False)
def backfill_schedule(work: Work, args: BackfillScheduleArgs) -> BackfillQueued:
    """Queue past times that have not run, apart from the schedule's own runs, which they never delay.

    Raises:
        ScheduleNotFound: there is none.
        InvalidInput: there are too many.
    """
    schedule = the_schedule(work, args)
    end = min(args.end, work.now + 1, schedule.next_at or args.end)
    queued = {*schedule.queue.times, *schedule.backfill.times}
    room = QUEUE_MAX - len(schedule.backfill.times)
    candidates = times_not_run(schedule.timing, schedule.served, args.start, end)
    new = tuple(islice((at for at in candidates if at not in queued), room + 1))
    if len(new) > room:
        raise errors.InvalidInput(
            field="end", rule=f"at most {QUEUE_MAX} times may wait; backfill a shorter span"
        )
    if new:
        schedule = work.edit(schedule)
        schedule.backfill = RunQueue(tuple(sorted(schedule.backfill.times + new)), schedule.backfill.running)
        tick(work, schedule)
        log_schedule_act(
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
    """Forget a schedule, also one that a deployment has ended. Deleting it again changes nothing."""
    schedule = find_schedule(work, args)
    if schedule is None:
        return UNCHANGED
    work.remove(schedule)
    if (template := work.read(ScheduleTemplate, schedule.identity)) is not None:
        work.remove(template)
    log_schedule_act(work, "schedule_deleted", args, reason=args.reason)
    return CHANGED


@rule(DescribeScheduleArgs, subject=schedule_subject, query=True)
def describe_schedule(work: Work, args: DescribeScheduleArgs) -> ScheduleInfo:
    """Read one schedule."""
    return schedule_info(the_schedule(work, args))


def schedule_info(schedule: Schedule) -> ScheduleInfo:
    """What readers are told of a schedule."""
    upcoming = () if schedule.next_at is None else times_after(schedule.timing, schedule.next_at - 1)
    return project(
        ScheduleInfo,
        schedule,
        declared=bool(schedule.version),
        paused=schedule.pause_reason is not None,
        warning=schedule.timing.warning,
        pause_reason=schedule.pause_reason or "",
        upcoming=tuple(islice(upcoming, UPCOMING)),
        queued=len(schedule.queue.times) + len(schedule.backfill.times),
    )


def find_schedule(work: Work, args: NamesSchedule) -> Schedule | None:
    """The schedule, also one that has ended; None if there is none."""
    work.require_namespace(args.namespace)
    return work.read(Schedule, schedule_identity(args.namespace, args.name))


def the_schedule(work: Work, args: NamesSchedule) -> Schedule:
    """The schedule, or ``ScheduleNotFound``."""
    schedule = find_schedule(work, args)
    if schedule is None or schedule.ended:
        raise errors.ScheduleNotFound(name=args.name)
    return schedule


def log_schedule_act(work: Work, act: str, args: NamesSchedule, **details: Any) -> None:
    """Write an act on a schedule to the operators' log."""
    log_act(work, act, namespace=args.namespace, schedule=args.name, **details)
