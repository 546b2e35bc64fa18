"""Schedule ticks. A tick queues or omits the runs that are due, and submits the queued runs.

A schedule and its executions share a partition. A single commit submits a run and advances the schedule past
the run's time, so each scheduled time gets one execution, even if several processes tick concurrently or
crash.

A run's time zone is stored in a tag, so a run that already has 64 tags gets a fixed offset instead. A process
that does not know a schedule's zone leaves that schedule to the other processes.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.ids import hyphenate, partition_of
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX, SAFE_INTEGER_MAX, TAGS_MAX
from flowfabric.contracts.schedules import (
    SCHEDULE_TAG,
    SCHEDULED_AT_TAG,
    SCHEDULED_ZONE_TAG,
    Overlap,
    ScheduledRun,
    ScheduleUpdated,
)
from flowfabric.contracts.tenants import count_tags
from flowfabric.core.commands import TickScheduleArgs
from flowfabric.core.origins import scheduled_origin
from flowfabric.core.payloads.coded_payloads import coded_header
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
from flowfabric.core.rules.schedules.clock import follow_clock, is_ahead
from flowfabric.core.rules.schedules.due_times import (
    PAGES_PER_CHANGE,
    TIMES_PER_TICK,
    next_decision_at,
    queue_due_times,
)
from flowfabric.core.rules.schedules.jitter import time_digest
from flowfabric.core.rules.schedules.omissions import HISTORY, MISSED, SKIPPED, omit
from flowfabric.core.rules.schedules.served import is_served, mark_served
from flowfabric.core.rules.schedules.templates import given_submission, template_of
from flowfabric.core.rules.shared.scheduled_runs import (
    discard_deleted,
    is_running,
    running_runs,
    still_running,
    tick_when_stopped,
)
from flowfabric.core.rules.shared.transitions import start_next_replay, unblock_replay
from flowfabric.core.rules.submissions import create_execution
from flowfabric.core.state import is_terminal
lazy from flowfabric.core.cron import local_time, times_between
lazy from flowfabric.core.work import Work

RUNS_PER_TICK: Final = 100


@rule(
    TickScheduleArgs,
    subject=no_subject,
    reads=lambda args: tuple(key_for(kind, args.schedule_identity) for kind in (Schedule, ScheduleTemplate)),
)
def tick_schedule(work: Work, args: TickScheduleArgs) -> ScheduleUpdated:
    """Process a schedule's due runs, unless another process has already done so."""
    schedule = work.read(Schedule, args.schedule_identity)
    if (
        schedule is None
        or schedule.due_at is None
        or (schedule.due_at > work.now and not is_ahead(work, schedule))
    ):
        return ScheduleUpdated(changed=False)
    schedule = work.edit(schedule)
    tick(work, schedule)
    if schedule.is_deleted and not running_runs(work, schedule):
        discard_deleted(work, schedule)
    return ScheduleUpdated(changed=True)


def tick(work: Work, schedule: Schedule) -> None:
    """Queue and submit the due runs, and set the next tick's time. ``schedule`` must be an editable copy."""
    follow_clock(work, schedule)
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
        schedule.due_at = next_decision_at(schedule)
        tick_when_stopped(work, schedule)


def stop(work: Work, schedule: Schedule, reason: str) -> None:
    """Stop the schedule, and record its queued and due runs as omitted. They can be backfilled later."""
    omit(work, schedule, SKIPPED, sorted(schedule.queue.times + schedule.backfill.times), reason)
    if schedule.next_at is not None:
        due = times_between(schedule.timing, schedule.next_at, work.now, PAGES_PER_CHANGE * TIMES_PER_TICK)
        omit(work, schedule, MISSED, due, f"{reason} before the time was submitted")
    schedule.queue = replace(schedule.queue, times=())
    schedule.backfill = replace(schedule.backfill, times=())
    schedule.unattended = ()
    schedule.next_at = schedule.due_at = None
    tick_when_stopped(work, schedule)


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
        schedule.unattended = tuple(
            replace(one, execution_id=run.execution_id) if one.at == at and is_regular else one
            for one in schedule.unattended
        )
        running = (*running, run.execution_id)[-HISTORY:]
    return RunQueue(times, running), len(times) if overlaps or not running else 0


def _is_running_for(work: Work, schedule: Schedule, execution: Execution) -> bool:
    is_own = (execution.namespace, execution.schedule) == (schedule.namespace, schedule.name)
    return is_own and is_running(work, execution)


def is_regular_run(schedule: Schedule, run: Execution, at: int) -> bool:
    """Return whether an open run was submitted because ``at`` came due, not by a trigger or a backfill."""
    return (
        run.execution_id == _execution_id(schedule, at) and run.execution_id not in schedule.backfill.running
    )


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
    if schedule.timing.is_wall_clock and schedule.timing.tz != "UTC" and count_tags(tags) < TAGS_MAX:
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
        # A declaration cannot supply the result of a function, or of a template over a coded input. The
        # creator's result is used if there is one; otherwise the worker computes it.
        stored, newest = template.submission, declarations[0]
        is_readable = coded_header(stored.input_payload, stored.payload_encoding) is None
        if template.has_lock_function and newest.computes_lock and not (is_readable and newest.lock_template):
            submission = replace(submission, lock=stored.lock, is_handler_lock=stored.is_handler_lock)
        if newest.computes_quota_key and not (is_readable and newest.quota_key_template):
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


def _execution_id(schedule: Schedule, at: int, salt: str = "") -> str:
    """Return an execution id with a time-prefixed version 8 UUID, so that stores keep new ids together."""
    digest = time_digest(schedule, at, salt)
    digits = f"{at:012x}8{digest[:3]}8{digest[3:18]}"
    return f"{{fp:{partition_of(schedule.identity)}}}:{hyphenate(digits)}"
