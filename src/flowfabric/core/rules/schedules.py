"""Schedules: creating, declaring and operating them. What they do by themselves is in ``ticks``."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.schedules import (
    BackfillQueued,
    BackfillScheduleArgs,
    ChangeScheduleArgs,
    CreateScheduleArgs,
    DeclareScheduleArgs,
    DeleteScheduleArgs,
    DescribeScheduleArgs,
    PauseScheduleArgs,
    ResumeScheduleArgs,
    ScheduledRun,
    ScheduleInfo,
    ScheduleTiming,
    ScheduleUpdated,
    TriggerScheduleArgs,
)
from flowfabric.core.payload_marks import without_marks
from flowfabric.core.projection import project
from flowfabric.core.records import (
    Key,
    RunQueue,
    Schedule,
    ScheduleTemplate,
    in_order,
    key_for,
    schedule_identity,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.acting import log_act, not_declared
from flowfabric.core.rules.declarations import with_declaration
from flowfabric.core.rules.headroom import require_known
from flowfabric.core.rules.ticks import (
    HISTORY,
    QUEUE_MAX,
    SKIPPED,
    omit,
    queue_due_times,
    still_running,
    submit_run,
    template_of,
    tick,
)
from flowfabric.core.timetable import time_after, times_after, times_not_run

if TYPE_CHECKING:
    from flowfabric.contracts.executions import CreateExecutionArgs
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


def _subject(args: NamesSchedule) -> Key:
    return key_for(Schedule, schedule_identity(args.namespace, args.name))


@rule(CreateScheduleArgs, subject=_subject, idempotent=False)
def create_schedule(work: Work, args: CreateScheduleArgs) -> ScheduleUpdated:
    """Create a schedule, whose first time is the next one.

    Raises:
        ScheduleConflict: it exists with another definition.
        BudgetNotFound, QuotaPolicyNotFound: the submission names one that is not there.
    """
    existing, template = _find(work, args), _template(args, args.submission, args.delay_ms)
    if existing is not None and not existing.ended:
        if not _is_defined_as(work, existing, args.timing, template):
            raise errors.ScheduleConflict(
                name=args.name, when=str(existing.timing), kind=existing.execution_kind
            )
        return UNCHANGED
    if args.existing_only:
        raise not_declared("schedule", args.name)
    require_known(work, with_declaration(work, template.submission).policy, args.namespace)
    schedule = work.edit(existing or Schedule(namespace=args.namespace, name=args.name, ended=True))
    schedule.version = 0
    _define(work, schedule, args.timing, template)
    _log(work, "schedule_created", args, new=str(args.timing), kind=schedule.execution_kind)
    return CHANGED


@rule(DeclareScheduleArgs, subject=_subject, idempotent=False)
def declare_schedule(work: Work, args: DeclareScheduleArgs) -> ScheduleUpdated:
    """Take over what a starting worker says of a handler's schedule, unless a later version has spoken.

    Raises:
        ScheduleConflict: a schedule that no handler declares has the name.
    """
    existing = _find(work, args)
    if existing is None and args.timing is None and args.version == 1:
        return UNCHANGED  # most handlers: there is no earlier version to overrule
    if existing is not None and not existing.version and args.timing is not None:
        raise errors.ScheduleConflict(name=args.name, when=str(existing.timing), kind=existing.execution_kind)
    if existing is not None and not 0 < existing.version <= args.version:
        return UNCHANGED

    schedule = work.edit(existing or Schedule(namespace=args.namespace, name=args.name, ended=True))
    schedule.version = args.version
    old = "" if schedule.ended else str(schedule.timing)
    if args.timing is not None and args.submission is not None:
        template = _template(args, args.submission)
        if schedule.ended or not _is_defined_as(work, schedule, args.timing, template):
            _define(work, schedule, args.timing, template)
            _log(work, "schedule_declared", args, old=old, new=str(args.timing), version=args.version)
            return CHANGED
    elif not schedule.ended:
        _stop(work, schedule, "the handler no longer had a schedule")
        schedule.ended = True
        work.remove(template_of(work, schedule))
        _log(work, "schedule_ended", args, old=old, version=args.version)
    if schedule == existing:
        work.discard()
    return ScheduleUpdated(changed=work.changed)


@rule(ChangeScheduleArgs, subject=_subject, idempotent=False)
def change_schedule(work: Work, args: ChangeScheduleArgs) -> ScheduleUpdated:
    """Give a schedule another timing."""
    schedule = _the_schedule(work, args)
    if schedule.version:
        advice = "this schedule is declared in code; change schedule= at its handler"
        raise errors.InvalidInput(field="name", value=repr(args.name), rule=advice)
    if schedule.timing == args.timing:
        return UNCHANGED
    _log(work, "schedule_changed", args, old=str(schedule.timing), new=str(args.timing), reason=args.reason)
    _define(work, work.edit(schedule), args.timing, template_of(work, schedule))
    return CHANGED


@rule(PauseScheduleArgs, subject=_subject, idempotent=False)
def pause_schedule(work: Work, args: PauseScheduleArgs) -> ScheduleUpdated:
    """Stop a schedule and its backfill."""
    schedule = _the_schedule(work, args)
    if schedule.pause_reason == args.reason and not schedule.backfill.times:
        return UNCHANGED
    schedule = work.edit(schedule)
    schedule.pause_reason = args.reason
    _stop(work, schedule, "the schedule was paused")
    _log(work, "schedule_paused", args, reason=args.reason)
    return CHANGED


@rule(ResumeScheduleArgs, subject=_subject, idempotent=False)
def resume_schedule(work: Work, args: ResumeScheduleArgs) -> ScheduleUpdated:
    """End a pause."""
    schedule = _the_schedule(work, args)
    if schedule.pause_reason is None:
        return UNCHANGED
    schedule = work.edit(schedule)
    schedule.pause_reason = None
    schedule.next_at = time_after(schedule.timing, work.now)
    tick(work, schedule)
    _log(work, "schedule_resumed", args, reason=args.reason)
    return CHANGED


@rule(TriggerScheduleArgs, subject=_subject, idempotent=False)
def trigger_schedule(work: Work, args: TriggerScheduleArgs) -> ScheduledRun:
    """Submit one run now. For the next time it counts as a run before.

    Raises:
        ScheduleNotFound: there is none.
        LaneClosed, BudgetNotFound, QuotaPolicyNotFound: the submission was refused.
    """
    schedule = work.edit(_the_schedule(work, args))
    run = submit_run(work, schedule, work.now, salt=work.envelope.request_id)
    running = (*still_running(work, schedule.queue)[: HISTORY - 1], run.execution_id)
    schedule.queue = RunQueue(schedule.queue.times, running)
    _log(work, "schedule_triggered", args, run=run.execution_id, reason=args.reason)
    return run


@rule(BackfillScheduleArgs, subject=_subject, idempotent=False)
def backfill_schedule(work: Work, args: BackfillScheduleArgs) -> BackfillQueued:
    """Queue past times that have not run, apart from the schedule's own runs, which they never delay.

    Raises:
        ScheduleNotFound: there is none.
        InvalidInput: there are too many.
    """
    schedule = _the_schedule(work, args)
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
        _log(
            work,
            "schedule_backfilled",
            args,
            start=args.start,
            end=args.end,
            count=len(new),
            reason=args.reason,
        )
    return BackfillQueued(count=len(new))


@rule(DeleteScheduleArgs, subject=_subject)
def delete_schedule(work: Work, args: DeleteScheduleArgs) -> ScheduleUpdated:
    """Forget a schedule, also one that a deployment has ended. Deleting it again changes nothing."""
    schedule = _find(work, args)
    if schedule is None:
        return UNCHANGED
    work.remove(schedule)
    if (template := work.read(ScheduleTemplate, schedule.identity)) is not None:
        work.remove(template)
    _log(work, "schedule_deleted", args, reason=args.reason)
    return CHANGED


@rule(DescribeScheduleArgs, subject=_subject, query=True)
def describe_schedule(work: Work, args: DescribeScheduleArgs) -> ScheduleInfo:
    """Read one schedule."""
    return schedule_info(_the_schedule(work, args))


def schedule_info(schedule: Schedule) -> ScheduleInfo:
    """What readers are told of a schedule."""
    upcoming = () if schedule.next_at is None else times_after(schedule.timing, schedule.next_at - 1)
    return project(
        ScheduleInfo,
        schedule,
        declared=bool(schedule.version),
        paused=schedule.pause_reason is not None,
        pause_reason=schedule.pause_reason or "",
        upcoming=tuple(islice(upcoming, UPCOMING)),
        queued=len(schedule.queue.times) + len(schedule.backfill.times),
    )


def _find(work: Work, args: NamesSchedule) -> Schedule | None:
    work.require_namespace(args.namespace)
    return work.read(Schedule, schedule_identity(args.namespace, args.name))


def _the_schedule(work: Work, args: NamesSchedule) -> Schedule:
    schedule = _find(work, args)
    if schedule is None or schedule.ended:
        raise errors.ScheduleNotFound(name=args.name)
    return schedule


def _template(args: NamesSchedule, submission: CreateExecutionArgs, delay_ms: int = 0) -> ScheduleTemplate:
    """The template, without what differs between two requests for the same schedule."""
    # The signals that a handler declares change with its code; each run gets those of its time.
    policy = replace(submission.policy or ExecutionPolicy(), signal_schemas=None)
    submission = replace(
        submission,
        policy=None if policy == ExecutionPolicy() else policy,
        execution_id=schedule_identity(args.namespace, args.name),
        namespace=args.namespace,
        creator_identity=submission.creator_identity or "schedule",
        tags=in_order(submission.tags),
        partition_id=None,
        now=None,
    )
    return ScheduleTemplate(
        namespace=args.namespace, name=args.name, submission=submission, delay_ms=delay_ms
    )


def _is_defined_as(
    work: Work, schedule: Schedule, timing: ScheduleTiming, template: ScheduleTemplate
) -> bool:
    # As an earlier release would have stored it, too: without marks, and with other declared parts.
    asked = replace(template.submission, declared_parts=template_of(work, schedule).submission.declared_parts)
    unmarked = replace(asked, input_payload=without_marks(asked.input_payload, asked.payload_encoding))
    templates = (replace(template, submission=asked), replace(template, submission=unmarked))
    return schedule.timing == timing and template_of(work, schedule) in templates


def _define(work: Work, schedule: Schedule, timing: ScheduleTiming, template: ScheduleTemplate) -> None:
    """Set what runs when. Times that have come already are dealt with by the old timing."""
    queue_due_times(work, schedule)
    if work.read(ScheduleTemplate, schedule.identity) != template:
        work.add(template)
    old = schedule.timing
    same_times = (old.cron, old.tz, old.every_ms) == (timing.cron, timing.tz, timing.every_ms)
    if schedule.pause_reason is None and (schedule.ended or not same_times):
        schedule.next_at = time_after(timing, work.now)
    schedule.timing, schedule.ended = timing, False
    schedule.execution_kind = template.submission.execution_kind
    schedule.lane_id = template.submission.lane_id
    tick(work, schedule)


def _stop(work: Work, schedule: Schedule, reason: str) -> None:
    """Submit nothing more. A later backfill finds the times that were queued."""
    omit(work, schedule, SKIPPED, sorted(schedule.queue.times + schedule.backfill.times), reason)
    schedule.queue = replace(schedule.queue, times=())
    schedule.backfill = replace(schedule.backfill, times=())
    schedule.next_at = schedule.due_at = None


def _log(work: Work, act: str, args: NamesSchedule, **details: Any) -> None:
    log_act(work, act, namespace=args.namespace, schedule=args.name, **details)
