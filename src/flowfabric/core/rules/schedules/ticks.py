"""Schedule ticks. A tick queues or omits the runs that are due, and submits the queued runs.

A schedule and its executions share a partition. A single commit submits a run and advances the schedule past
the run's time, so each scheduled time gets one execution, even if several processes tick concurrently or
crash.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs, DeclaredPart
from flowfabric.contracts.ids import hyphenate, partition_of
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX, SAFE_INTEGER_MAX, TAGS_MAX
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.schedules import (
    SCHEDULE_TAG,
    SCHEDULED_AT_TAG,
    SCHEDULED_ZONE_TAG,
    CatchUp,
    Overlap,
    ScheduledRun,
    ScheduleOmission,
    ScheduleUpdated,
)
from flowfabric.core.commands import TickScheduleArgs
from flowfabric.core.cron import local_time, scheduled_time, time_after, times_between
from flowfabric.core.events import Event, Family
from flowfabric.core.origins import scheduled_origin
from flowfabric.core.policies import SUBMISSION_TIME_FIELDS
from flowfabric.core.records import (
    KEYRING_ID,
    Execution,
    Keyring,
    RunQueue,
    Schedule,
    ScheduleTemplate,
    key_for,
)
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.admission import require_budgets_and_quota
from flowfabric.core.rules.declarations import (
    as_scheduled,
    declarations_in_force,
    with_binding,
    with_declaration,
)
from flowfabric.core.rules.executions.cancel import cancel
from flowfabric.core.rules.schedules.served import is_served, mark_served
from flowfabric.core.rules.shared.scheduled_runs import (
    discard_deleted,
    is_running,
    running_runs,
    tick_when_stopped,
)
from flowfabric.core.rules.shared.transitions import start_next_replay, unblock_replay
from flowfabric.core.rules.submissions import create_execution
from flowfabric.core.state import is_eligible, is_terminal
from flowfabric.core.vocabulary import BlockerKind, LeaseState
from flowfabric.util.constants import DEFAULT_LANE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.core.work import Work

LATE_MS: Final = 60_000
"""How overdue a scheduled time must be to count as missed."""
CAUGHT_UP: Final = {CatchUp.NONE: 0, CatchUp.LATEST: 1, CatchUp.ALL: 1_000}
"""The maximum number of missed runs that each catch-up policy makes up for. The most recent are chosen."""
QUEUE_MAX: Final = 10_000
TIMES_PER_TICK: Final = 5_000
"""The maximum number of scheduled times that one tick handles.

If more are due, another tick follows immediately.
"""
PAGES_PER_CHANGE: Final = 100
"""The maximum number of batches of overdue runs that are processed when a schedule is changed or paused.

Each batch covers ``TIMES_PER_TICK`` scheduled times. For a schedule that runs every minute, the limit amounts
to a backlog of about a year.
"""
RUNS_PER_TICK: Final = 100
HISTORY: Final = 10
"""The number of recent runs and omissions stored on a schedule."""

MISSED, SKIPPED = "missed", "skipped"
NO_PROCESS_RUNNING: Final = "no worker or server was running"
NO_WORKER: Final = "no worker took the run before"


@rule(
    TickScheduleArgs,
    subject=no_subject,
    reads=lambda args: tuple(key_for(kind, args.schedule_identity) for kind in (Schedule, ScheduleTemplate)),
)
def tick_schedule(work: Work, args: TickScheduleArgs) -> ScheduleUpdated:
    """Process a schedule's due runs, unless another process has already done so."""
    schedule = work.read(Schedule, args.schedule_identity)
    if schedule is None or schedule.due_at is None or schedule.due_at > work.now:
        return ScheduleUpdated(changed=False)
    schedule = work.edit(schedule)
    tick(work, schedule)
    if schedule.is_deleted and not running_runs(work, schedule):
        discard_deleted(work, schedule)
    return ScheduleUpdated(changed=True)


def tick(work: Work, schedule: Schedule) -> None:
    """Queue and submit the due runs, and set the next tick's time. ``schedule`` must be an editable copy."""
    overlaps = schedule.timing.overlap is Overlap.ALLOW
    if schedule.waiting_replays and not overlaps:
        start_next_replay(work, schedule)
    queue_due_times(work, schedule)
    schedule.queue, ready = _submit_queued(work, schedule, schedule.queue, overlaps=overlaps, is_regular=True)
    if overlaps and schedule.waiting_replays:
        for replay in work.read_all(Execution, schedule.waiting_replays[:RUNS_PER_TICK]):
            if replay is not None and not is_terminal(replay):
                unblock_replay(work, replay)
        schedule.waiting_replays = schedule.waiting_replays[RUNS_PER_TICK:]
        ready += len(schedule.waiting_replays)
    also_ready = 0
    if not schedule.waiting_replays:
        schedule.backfill, also_ready = _submit_queued(work, schedule, schedule.backfill, overlaps=False)
    if ready or also_ready:
        # More runs are ready, so the next tick is due immediately. Use a different ``due_at`` than before,
        # because only a new index row wakes the background duty.
        schedule.due_at = work.now - ready - also_ready
    else:
        schedule.due_at = None if schedule.next_at is None else _with_jitter(schedule, schedule.next_at)
        tick_when_stopped(work, schedule)


def queue_due_times(work: Work, schedule: Schedule, *, ignore_jitter: bool = False) -> None:
    """Queue the runs that are due, as ``catch_up`` and ``overlap`` allow, and advance the schedule."""
    timing = schedule.timing
    if schedule.next_at is None or schedule.next_at > work.now:
        return
    times = times_between(timing, schedule.next_at, work.now, TIMES_PER_TICK)
    late = _count_due(schedule, times, work.now - LATE_MS - 1)
    due = len(times) if ignore_jitter else _count_due(schedule, times, work.now)
    lost = max(0, late - CAUGHT_UP[timing.catch_up])
    omit(work, schedule, MISSED, times[:lost], NO_PROCESS_RUNNING)
    # The batch is full, so later runs may be due too. Only the most recent missed runs are made up for, so
    # leave the rest of the batch to the next tick.
    if lost and len(times) == TIMES_PER_TICK:
        due = lost
    schedule.next_at = time_after(timing, times[due - 1] if due else schedule.next_at - 1)
    new = tuple(at for at in times[lost:due] if not is_served(schedule, at))
    if not new:
        return

    waiting, running = schedule.queue.times, still_running(work, schedule.queue)
    catches_up_all = timing.catch_up is CatchUp.ALL
    # Another process may tick the schedule while the handler's workers are down. A previous run that is only
    # waiting for a worker then indicates an outage, and does not count as an overlapping run.
    lacks_worker = catches_up_all and any(map(_waits_for_worker, _open_runs(work, running)))
    if lacks_worker and timing.overlap in (Overlap.SKIP, Overlap.CANCEL):
        waiting, kept = waiting + new, CAUGHT_UP[CatchUp.ALL]
        omit(work, schedule, MISSED, waiting[:-kept], NO_WORKER)
        schedule.queue, schedule.caught_up_to = RunQueue(waiting[-kept:], running), new[-1]
        return
    if timing.overlap is Overlap.SKIP and (running or waiting) and not (late and catches_up_all):
        omit(work, schedule, SKIPPED, new, "the run before had not ended")
        return
    if timing.overlap is Overlap.CANCEL:
        waiting = _cancel_previous(work, schedule, running)
        running = still_running(work, schedule.queue)  # The cancellation may have started a waiting replay.
    if catches_up_all and late:
        schedule.caught_up_to = times[late - 1]
    waiting += new
    omit(work, schedule, SKIPPED, waiting[QUEUE_MAX:], f"{QUEUE_MAX} times were queued already")
    schedule.queue = RunQueue(waiting[:QUEUE_MAX], running)


def _open_runs(work: Work, running: Sequence[str]) -> list[Execution]:
    return [run for run in work.read_all(Execution, running) if run is not None and not is_terminal(run)]


def _cancel_previous(work: Work, schedule: Schedule, running: Sequence[str]) -> tuple[int, ...]:
    """Cancel the open runs and skip the queued times. Return the missed times, which stay queued.

    A run for a missed time may have begun just now, so it is spared once and gets a full period.
    """
    last_missed = schedule.caught_up_to if schedule.timing.catch_up is CatchUp.ALL else None
    for execution in _open_runs(work, running):
        is_missed = False
        if last_missed is not None and (moment := scheduled_time(execution.tags)) is not None:
            is_missed = round(moment.timestamp() * 1_000) <= last_missed
        if is_missed and schedule.spared_id not in running:
            schedule.spared_id = execution.execution_id
            continue
        reason = f"schedule {schedule.name!r} has begun its next run"
        cancel(work, work.edit(execution), reason, "schedule")
    waiting = schedule.queue.times
    missed = 0 if last_missed is None else bisect_right(waiting, last_missed)
    omit(work, schedule, SKIPPED, waiting[missed:], "a later time took its place")
    return waiting[:missed]


def queue_all_due_times(work: Work, schedule: Schedule) -> None:
    """Queue or omit every run that is already due. Call this before changing the schedule's timing."""
    for _ in range(PAGES_PER_CHANGE):
        if schedule.next_at is None or schedule.next_at > work.now:
            return
        queue_due_times(work, schedule, ignore_jitter=True)


def stop(work: Work, schedule: Schedule, reason: str) -> None:
    """Stop the schedule, and record its queued and due runs as omitted. They can be backfilled later."""
    omit(work, schedule, SKIPPED, sorted(schedule.queue.times + schedule.backfill.times), reason)
    if schedule.next_at is not None:
        due = times_between(schedule.timing, schedule.next_at, work.now, PAGES_PER_CHANGE * TIMES_PER_TICK)
        omit(work, schedule, MISSED, due, f"{reason} before the time was submitted")
    schedule.queue = replace(schedule.queue, times=())
    schedule.backfill = replace(schedule.backfill, times=())
    schedule.next_at = schedule.due_at = None
    tick_when_stopped(work, schedule)


def _waits_for_worker(execution: Execution) -> bool:
    """Return whether the execution is only waiting for a worker.

    This is the case if it is claimable, has lost its lease, or is blocked only because no worker can run it.
    """
    if execution.lease is not None:
        return execution.lease.state is not LeaseState.HELD
    return is_eligible(execution) or {blocker.kind for blocker in execution.blockers} == {BlockerKind.ROUTE}


def _submit_queued(
    work: Work, schedule: Schedule, queue: RunQueue, *, overlaps: bool, is_regular: bool = False
) -> tuple[RunQueue, int]:
    """Submit the queued runs that are allowed to start.

    Return the remaining queue, and the number of runs that are ready but have not been submitted yet.
    """
    if not queue.times:
        return queue, 0
    times, running = queue.times, still_running(work, queue)
    fitting = PAYLOAD_BYTES_MAX // max(1, len(template_of(work, schedule).submission.input_payload))
    page = times[: min(RUNS_PER_TICK, fitting)]
    if overlaps:
        work.load(*(key_for(Execution, _execution_id(schedule, at)) for at in page))
    for at in page:
        if running and not overlaps:
            break
        # The same scheduled time can be queued twice if the clock was set back.
        if is_served(schedule, at):
            times = times[1:]
            continue
        # A deleted schedule of the same name may still have an open run for this time.
        earlier = None if overlaps else work.read_new(Execution, _execution_id(schedule, at))
        if earlier is not None and _is_running_for(work, schedule, earlier):
            running = (earlier.execution_id,)
            break
        times = times[1:]
        try:
            run = submit_run(work, schedule, at, is_regular=is_regular)
        except (errors.LaneClosed, errors.NotFound, errors.InvalidInput, errors.Contention) as refusal:
            omit(work, schedule, SKIPPED, (at,), str(refusal))
            continue
        mark_served(schedule, at)
        running = (*running, run.execution_id)[-HISTORY:]
    return RunQueue(times, running), len(times) if overlaps or not running else 0


def _is_running_for(work: Work, schedule: Schedule, execution: Execution) -> bool:
    is_own = (execution.namespace, execution.schedule) == (schedule.namespace, schedule.name)
    return is_own and is_running(work, execution)


def triggered_id(work: Work, schedule: Schedule) -> str:
    """Return the execution id for a manually triggered run.

    The id does not depend on the time, so a retried request gets the same id.
    """
    return _execution_id(schedule, 0, work.envelope.request_id)


def submit_run(
    work: Work, schedule: Schedule, at: int, execution_id: str = "", *, is_regular: bool = False
) -> ScheduledRun:
    """Submit the run for a scheduled time. By default, its execution id is derived from that time.

    Only a restore repeats a regular run, so only that has an origin. A backfill may reuse an id for new work.

    Raises:
        LaneClosed, BudgetNotFound, QuotaPolicyNotFound: see ``create_execution``.
    """
    template = template_of(work, schedule)
    run = ScheduledRun(execution_id=execution_id or _execution_id(schedule, at), scheduled_at=at)
    tags = {SCHEDULE_TAG: schedule.name, SCHEDULED_AT_TAG: local_time(schedule.timing, at).isoformat()}
    tags = template.submission.tags | tags
    if schedule.timing.is_wall_clock and schedule.timing.tz != "UTC" and len(tags) < TAGS_MAX:
        tags[SCHEDULED_ZONE_TAG] = schedule.timing.tz
    existing = work.read_new(Execution, run.execution_id)
    # The execution id is predictable, so another namespace or a deleted schedule of the same name may have
    # taken it. Use a random id in that case.
    if existing is not None:
        return submit_run(
            work, schedule, at, _execution_id(schedule, 0, f"{run.execution_id}/{work.envelope.random}")
        )
    if (submission := with_binding(work, template.submission)) != template.submission:
        template = work.edit(template)
        template.submission = submission
    declarations = declarations_in_force(work, schedule.namespace, submission.execution_kind)
    if declarations and template.inherited:
        submission = given_submission(template)
        # A declaration cannot supply what the handler computes from the input. The creator's result is used
        # if there is one; otherwise the worker computes it.
        stored = template.submission
        if template.has_lock_function and declarations[0].computes_lock:
            submission = replace(submission, lock=stored.lock, is_handler_lock=stored.is_handler_lock)
        if declarations[0].computes_quota_key:
            submission = replace(submission, quota_key=stored.quota_key)
    ring = work.read_constant(Keyring, KEYRING_ID) if is_regular else None
    submission = replace(
        submission,
        execution_id=run.execution_id,
        origin="" if ring is None else scheduled_origin(ring.store_id, run.execution_id),
        tags=tags,
        call_digests=(),
        delay_until=min(work.now + template.delay_ms, SAFE_INTEGER_MAX),
    )
    submission = with_declaration(work, as_scheduled(submission))
    # A tick has access to every namespace, but the schedule's creator may not. Allow only budgets and quota
    # policies from the schedule's own namespace.
    require_budgets_and_quota(work, submission.policy, schedule.namespace)
    create_execution(work, submission)
    if "quota_key" in template.inherited and submission.quota_key is None:
        execution = work.edit(work.execution(run.execution_id))
        execution.has_stale_quota_key = execution.quota_id is not None
    schedule.lane_id = submission.lane_id
    schedule.runs = (run, *schedule.runs)[:HISTORY]
    return run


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


def still_running(work: Work, queue: RunQueue) -> tuple[str, ...]:
    """Return the ids of the queue's submitted executions that are open, or whose handler is stopping."""
    executions = work.read_all(Execution, queue.running)
    return tuple(
        execution.execution_id
        for execution in executions
        if execution is not None and is_running(work, execution)
    )


def template_of(work: Work, schedule: Schedule) -> ScheduleTemplate:
    """Return the template from which the schedule's runs are submitted."""
    template = work.read(ScheduleTemplate, schedule.identity)
    if template is None:
        raise errors.StoreCorrupt(record=key_for(ScheduleTemplate, schedule.identity))
    return template


def given_submission(template: ScheduleTemplate) -> CreateExecutionArgs:
    """Return the submission without its inherited parts, which are left to the handler's declaration."""
    submission, parts = template.submission, set(template.submission.declared_parts)
    if "lane_id" in template.inherited:
        submission, parts = replace(submission, lane_id=DEFAULT_LANE), parts | {DeclaredPart.LANE}
    if "priority" in template.inherited:
        submission, parts = replace(submission, priority=0), parts | {DeclaredPart.PRIORITY}
    if "quota_key" in template.inherited:
        submission = replace(submission, quota_key=None)
    if submission.is_handler_lock:
        submission = replace(submission, lock=None, is_handler_lock=False)
    unset = {name: None for name in SUBMISSION_TIME_FIELDS if name in template.inherited}
    policy = replace(submission.policy or ExecutionPolicy(), **unset)
    return replace(
        submission,
        policy=None if policy == ExecutionPolicy() else policy,
        declared_parts=tuple(sorted(parts)),
    )


def _count_due(schedule: Schedule, times: Sequence[int], instant: int) -> int:
    """Return how many of the sorted ``times`` are due by ``instant``, once jitter is added to each.

    Counting stops at the first time that is not due.
    """
    count = bisect_right(times, instant - schedule.timing.jitter_ms)
    while count < len(times) and _with_jitter(schedule, times[count]) <= instant:
        count += 1
    return count


def _with_jitter(schedule: Schedule, at: int) -> int:
    return at + int(_digest(schedule, at), 16) % (schedule.timing.jitter_ms + 1)


def _execution_id(schedule: Schedule, at: int, salt: str = "") -> str:
    """Return an execution id with a time-prefixed version 8 UUID, so that stores keep new ids together."""
    digest = _digest(schedule, at, salt)
    digits = f"{at:012x}8{digest[:3]}8{digest[3:18]}"
    return f"{{fp:{partition_of(schedule.identity)}}}:{hyphenate(digits)}"


def _digest(schedule: Schedule, at: int, salt: str = "") -> str:
    return hashlib.sha256(f"{schedule.identity}/{at}/{salt}".encode()).hexdigest()
