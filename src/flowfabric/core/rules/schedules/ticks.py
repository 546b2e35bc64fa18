"""The tick of a schedule: times that have come are queued or left out, and queued ones are submitted.

A schedule and its executions share a partition. One commit submits a run and moves the schedule past its
time, so each time gets one execution, however many processes tick and wherever one of them dies.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.ids import hyphenate, partition_of
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX, SAFE_INTEGER_MAX
from flowfabric.contracts.schedules import (
    SCHEDULE_TAG,
    SCHEDULED_AT_TAG,
    CatchUp,
    Overlap,
    ScheduledRun,
    ScheduleOmission,
    ScheduleUpdated,
)
from flowfabric.core.commands import TickScheduleArgs
from flowfabric.core.cron import has_run, local_time, time_after, times_between, with_run
from flowfabric.core.events import Event, Family
from flowfabric.core.records import Execution, RunQueue, Schedule, ScheduleTemplate, key_for
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.admission import require_known
from flowfabric.core.rules.declarations import as_scheduled, with_declaration
from flowfabric.core.rules.executions.cancel import cancel
from flowfabric.core.rules.submissions import create_execution
from flowfabric.core.state import is_eligible, is_terminal
from flowfabric.core.vocabulary import BlockerKind, LeaseState

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.core.work import Work

LATE_MS: Final = 60_000
"""A time that is later than this has been missed."""
CAUGHT_UP: Final = {CatchUp.NONE: 0, CatchUp.LATEST: 1, CatchUp.ALL: 1_000}
"""How many of the missed times run, the latest ones."""
QUEUE_MAX: Final = 10_000
TIMES_PER_TICK: Final = 5_000
"""How many cron times one tick computes. After a longer outage the next tick follows at once."""
PAGES_PER_CHANGE: Final = 100
"""How many such pages a change or a pause counts: about a year in which no process ticked each minute."""
RUNS_PER_TICK: Final = 100
HISTORY: Final = 10
"""How many runs and omissions a schedule remembers."""

MISSED, SKIPPED = "missed", "skipped"
NOBODY_THERE: Final = "no worker or server was running"
NO_WORKER: Final = "no worker took the run before"


@rule(
    TickScheduleArgs,
    subject=no_subject,
    reads=lambda args: tuple(key_for(kind, args.schedule_identity) for kind in (Schedule, ScheduleTemplate)),
)
def tick_schedule(work: Work, args: TickScheduleArgs) -> ScheduleUpdated:
    """Tick, unless another process was faster."""
    schedule = work.read(Schedule, args.schedule_identity)
    if schedule is None or schedule.due_at is None or schedule.due_at > work.now:
        return ScheduleUpdated(changed=False)
    tick(work, work.edit(schedule))
    return ScheduleUpdated(changed=True)


def tick(work: Work, schedule: Schedule) -> None:
    """Do what is due, and note when there is more to do. ``schedule`` is a copy."""
    queue_due_times(work, schedule)
    overlaps = schedule.timing.overlap is Overlap.ALLOW
    schedule.queue, ready = _submit_queued(work, schedule, schedule.queue, overlaps=overlaps)
    schedule.backfill, also_ready = _submit_queued(work, schedule, schedule.backfill, overlaps=False)
    if ready or also_ready:
        # At once, and in another row of the index than before: a new row is what wakes the duty.
        schedule.due_at = work.now - ready - also_ready
    else:
        schedule.due_at = None if schedule.next_at is None else _with_jitter(schedule, schedule.next_at)


def queue_due_times(work: Work, schedule: Schedule, *, ignore_jitter: bool = False) -> None:
    """Move the schedule past the times that have come. ``catch_up`` and ``overlap`` say which are queued."""
    timing = schedule.timing
    if schedule.next_at is None or schedule.next_at > work.now:
        return
    times = times_between(timing, schedule.next_at, work.now, TIMES_PER_TICK)
    late = _count_due(schedule, times, work.now - LATE_MS - 1)
    due = len(times) if ignore_jitter else _count_due(schedule, times, work.now)
    lost = max(0, late - CAUGHT_UP[timing.catch_up])
    omit(work, schedule, MISSED, times[:lost], NOBODY_THERE)
    if lost and len(times) == TIMES_PER_TICK:  # more may follow, so these need not be the latest
        due = lost
    schedule.next_at = time_after(timing, times[due - 1] if due else schedule.next_at - 1)
    new = tuple(at for at in times[lost:due] if not has_run(schedule.served, at))
    if not new:
        return

    waiting, running = schedule.queue.times, still_running(work, schedule.queue)
    catches_up_all = timing.catch_up is CatchUp.ALL
    # Another process may tick while the handler's workers are away. That is an outage, not an overlap.
    lacks_worker = catches_up_all and any(_waits_for_worker(work.execution(one)) for one in running)
    if lacks_worker and timing.overlap in (Overlap.SKIP, Overlap.CANCEL):
        waiting, kept = waiting + new, CAUGHT_UP[CatchUp.ALL]
        omit(work, schedule, MISSED, waiting[:-kept], NO_WORKER)
        schedule.queue = RunQueue(waiting[-kept:], running)
        return
    if timing.overlap is Overlap.SKIP and (running or waiting) and not (late and catches_up_all):
        omit(work, schedule, SKIPPED, new, "the run before had not ended")
        return
    if timing.overlap is Overlap.CANCEL:
        for execution_id in running:
            reason = f"schedule {schedule.name!r} has begun its next run"
            cancel(work, work.edit(work.execution(execution_id)), reason, "schedule")
        omit(work, schedule, SKIPPED, waiting, "a later time took its place")
        waiting = ()
    waiting += new
    omit(work, schedule, SKIPPED, waiting[QUEUE_MAX:], f"{QUEUE_MAX} times were queued already")
    schedule.queue = RunQueue(waiting[:QUEUE_MAX], running)


def queue_all_due_times(work: Work, schedule: Schedule) -> None:
    """Leave no time that has come unaccounted for, before the schedule gets other times."""
    for _ in range(PAGES_PER_CHANGE):
        if schedule.next_at is None or schedule.next_at > work.now:
            return
        queue_due_times(work, schedule, ignore_jitter=True)


def stop(work: Work, schedule: Schedule, reason: str) -> None:
    """Submit nothing more, and count the times that have come. A later backfill finds them."""
    omit(work, schedule, SKIPPED, sorted(schedule.queue.times + schedule.backfill.times), reason)
    if schedule.next_at is not None:
        due = times_between(schedule.timing, schedule.next_at, work.now, PAGES_PER_CHANGE * TIMES_PER_TICK)
        omit(work, schedule, MISSED, due, f"{reason} before the time was submitted")
    schedule.queue = replace(schedule.queue, times=())
    schedule.backfill = replace(schedule.backfill, times=())
    schedule.next_at = schedule.due_at = None


def _waits_for_worker(execution: Execution) -> bool:
    """Whether only a worker is lacking: it can be claimed, has lost its worker, or none can run it."""
    if execution.lease is not None:
        return execution.lease.state is not LeaseState.HELD
    return is_eligible(execution) or {one.kind for one in execution.blockers} == {BlockerKind.ROUTE}


def _submit_queued(
    work: Work, schedule: Schedule, queue: RunQueue, *, overlaps: bool
) -> tuple[RunQueue, int]:
    """Submit what may begin. Returns the rest of the queue, and how many of its times wait for no run."""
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
        times = times[1:]
        if has_run(schedule.served, at):  # queued twice, because the clock was set back
            continue
        try:
            run = submit_run(work, schedule, at)
        except (errors.LaneClosed, errors.NotFound, errors.InvalidInput, errors.Contention) as refusal:
            omit(work, schedule, SKIPPED, (at,), str(refusal))
            continue
        schedule.served = with_run(schedule.timing, schedule.served, at)
        if not is_terminal(work.execution(run.execution_id)):  # a deleted namesake may have run it
            running = (*running, run.execution_id)[-HISTORY:]
    return RunQueue(times, running), len(times) if overlaps or not running else 0


def triggered_id(work: Work, schedule: Schedule) -> str:
    """The id of the run that this request triggers. It has no time, so a repetition finds it."""
    return _execution_id(schedule, 0, work.envelope.request_id)


def submit_run(work: Work, schedule: Schedule, at: int, execution_id: str = "") -> ScheduledRun:
    """Submit the execution of one time. Unless it is given, the id follows from that time.

    Raises:
        LaneClosed, BudgetNotFound, QuotaPolicyNotFound: see ``create_execution``.
    """
    template = template_of(work, schedule)
    run = ScheduledRun(execution_id=execution_id or _execution_id(schedule, at), scheduled_at=at)
    tags = {SCHEDULE_TAG: schedule.name, SCHEDULED_AT_TAG: local_time(schedule.timing, at).isoformat()}
    existing = work.read_new(Execution, run.execution_id)
    if existing is not None and existing.namespace != schedule.namespace:  # anybody can compute the id
        return submit_run(
            work, schedule, at, _execution_id(schedule, 0, f"{run.execution_id}/{work.envelope.random}")
        )
    submission = replace(
        template.submission,
        execution_id=run.execution_id,
        tags=template.submission.tags | tags,
        delay_until=min(work.now + template.delay_ms, SAFE_INTEGER_MAX),
    )
    submission = with_declaration(work, as_scheduled(submission))
    # A tick is unrestricted, but whoever declared the schedule may not reach outside its namespace.
    require_known(work, submission.policy, schedule.namespace)
    create_execution(work, submission)
    schedule.runs = (run, *schedule.runs)[:HISTORY]
    return run


def omit(work: Work, schedule: Schedule, what: str, times: Sequence[int], reason: str) -> None:
    """Count times as missed or skipped, remember why, and name them in an event."""
    if not times:
        return
    count, first_at, last_at = len(times), times[0], times[-1]
    if what == MISSED:
        schedule.missed += count
    else:
        schedule.skipped += count
    work.publish(
        Event(
            family=Family.EXECUTION,
            name=f"schedule_{what}",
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
    omission = ScheduleOmission(what=what, count=count, first_at=first_at, last_at=last_at, reason=reason)
    schedule.omissions = (omission, *earlier)[:HISTORY]


def still_running(work: Work, queue: RunQueue) -> tuple[str, ...]:
    """The executions of a queue that have not ended."""
    found = work.read_all(Execution, queue.running)
    return tuple(one.execution_id for one in found if one is not None and not is_terminal(one))


def template_of(work: Work, schedule: Schedule) -> ScheduleTemplate:
    """What a schedule submits."""
    template = work.read(ScheduleTemplate, schedule.identity)
    if template is None:
        raise errors.StoreCorrupt(record=key_for(ScheduleTemplate, schedule.identity))
    return template


def _count_due(schedule: Schedule, times: Sequence[int], instant: int) -> int:
    """How many of the times, from the first on, were to begin by an instant."""
    count = bisect_right(times, instant - schedule.timing.jitter_ms)
    while count < len(times) and _with_jitter(schedule, times[count]) <= instant:
        count += 1
    return count


def _with_jitter(schedule: Schedule, at: int) -> int:
    return at + int(_digest(schedule, at), 16) % (schedule.timing.jitter_ms + 1)


def _execution_id(schedule: Schedule, at: int, salt: str = "") -> str:
    """A uuid of version 8 that begins with the time, so that stores keep it beside other new ids."""
    digest = _digest(schedule, at, salt)
    digits = f"{at:012x}8{digest[:3]}8{digest[3:18]}"
    return f"{{fp:{partition_of(schedule.identity)}}}:{hyphenate(digits)}"


def _digest(schedule: Schedule, at: int, salt: str = "") -> str:
    return hashlib.sha256(f"{schedule.identity}/{at}/{salt}".encode()).hexdigest()
