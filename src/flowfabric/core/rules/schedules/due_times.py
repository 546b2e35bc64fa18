"""The decision about a schedule's due times: ``catch_up`` for missed times, and ``overlap`` for the others.

A time is missed if no worker could take it within ``LATE_MS``. If no process was running, the tick is that
late itself. If only the workers are away, the time is queued as *unattended* and decided after ``LATE_MS``.
Its run is submitted meanwhile, because a waiting run may be the signal that starts a worker.

If the workers return within ``LATE_MS``, no time is missed, and ``skip`` and ``cancel`` keep only the newest
of the queued times, unless ``catch_up`` is ``all``. With ``all`` and ``cancel``, a regular time queues behind
the missed times, and replaces any regular time that waits there.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import islice
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.schedules import CatchUp, Overlap
from flowfabric.core.records import Execution, Schedule
from flowfabric.core.records.schedules import UnattendedTime
from flowfabric.core.rules.declarations import declarations_in_force
from flowfabric.core.rules.executions.cancel import cancel
from flowfabric.core.rules.schedules.attendance import are_workers_away, waits_for_worker
from flowfabric.core.rules.schedules.jitter import count_due, with_jitter
from flowfabric.core.rules.schedules.omissions import MISSED, SKIPPED, omit
from flowfabric.core.rules.schedules.served import is_served, unmark_served
from flowfabric.core.rules.schedules.templates import template_of
from flowfabric.core.rules.shared.scheduled_runs import still_running
from flowfabric.core.state import is_terminal
lazy from flowfabric.core.cron import scheduled_time, time_after, times_between
lazy from flowfabric.core.work import Work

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

NO_PROCESS_RUNNING: Final = "no worker or server was running"
NO_WORKER: Final = "no worker took the run before"


def queue_due_times(work: Work, schedule: Schedule, *, ignore_jitter: bool = False) -> None:
    """Queue the runs that are due, as ``catch_up`` and ``overlap`` allow, and advance the schedule."""
    late, punctual = _advance(work, schedule, ignore_jitter=ignore_jitter)
    if not (late or punctual or schedule.unattended):
        return
    if (late or punctual) and not declarations_in_force(work, schedule.namespace, schedule.execution_kind):
        schedule.undeclared_up_to = max(late + punctual)
    is_away = are_workers_away(work, schedule, _open_runs(work, schedule))
    if schedule.timing.catch_up is CatchUp.ALL:
        regular = _catch_up_all(work, schedule, late, punctual, is_away=is_away)
    else:
        regular = _catch_up_latest(work, schedule, late, punctual, is_away=is_away)
    if not regular:
        return
    if schedule.timing.overlap is Overlap.SKIP and (
        schedule.queue.times or still_running(work, schedule.queue)
    ):
        omit(work, schedule, SKIPPED, regular, "the run before had not ended")
        return
    if schedule.timing.overlap is Overlap.CANCEL:
        _cancel_previous(work, schedule)
    _enqueue(work, schedule, regular)


def queue_all_due_times(work: Work, schedule: Schedule) -> None:
    """Queue or omit every run that is already due. Call this before changing the schedule's timing."""
    for _ in range(PAGES_PER_CHANGE):
        if schedule.next_at is None or schedule.next_at > work.now:
            return
        queue_due_times(work, schedule, ignore_jitter=True)


def next_decision_at(schedule: Schedule) -> int | None:
    """Return the instant at which the next time is due, or an unattended time becomes a missed one."""
    instants = [missed_at(schedule, one) for one in schedule.unattended if not one.is_missed]
    if schedule.next_at is not None:
        instants.append(with_jitter(schedule, schedule.next_at))
    return min(instants, default=None)


def missed_at(schedule: Schedule, time: UnattendedTime) -> int:
    """Return the first instant at which a worker comes too late for a time."""
    return with_jitter(schedule, time.at) + time.delay_ms + LATE_MS + 1


def is_overdue(work: Work, schedule: Schedule, time: UnattendedTime, *, has_outage: bool) -> bool:
    """Return whether an unattended time has become a missed one.

    ``has_outage`` says that the workers are known to be away, or that a later time is late as well.
    """
    limit = missed_at(schedule, time)
    if work.now < limit:
        return False
    # A decision that is late itself shows that no process was running, whatever the registry says.
    if has_outage or limit <= work.now - LATE_MS:
        return True
    return schedule.timing.catch_up is CatchUp.NONE and are_workers_away(
        work, schedule, _open_runs(work, schedule), before=limit
    )


def drop(work: Work, schedule: Schedule, times: Sequence[UnattendedTime]) -> None:
    """Withdraw the times that ``catch_up`` does not keep, and record them as missed."""
    reason = (
        f"schedule {schedule.name!r} had no worker at this time, and has catch_up={schedule.timing.catch_up}"
    )
    omit(work, schedule, MISSED, withdraw(work, schedule, times, reason), NO_WORKER)


def withdraw(work: Work, schedule: Schedule, times: Sequence[UnattendedTime], reason: str) -> list[int]:
    """Take unattended times out of the queue, or cancel their runs. Return the times that will not run."""
    schedule.unattended = tuple(one for one in schedule.unattended if one not in times)
    withdrawn = _dequeue(schedule, [one.at for one in times])
    for one, run in _submitted(work, times).items():
        # If the handler has an overlap policy, other submissions may have been skipped in favour of this run.
        declarations = declarations_in_force(work, run.namespace, run.execution_kind)
        if not _is_unstarted(run) or any(declaration.overlap for declaration in declarations):
            continue
        execution, policy = work.edit(run), run.policy
        # A missed time is not a failure, so it starts no failure hook. A replay has the hook again.
        execution.policy = policy and replace(policy, on_failure=None)
        cancel(work, execution, reason, "schedule")
        execution.policy = policy
        unmark_served(schedule, one.at)
        schedule.runs = tuple(other for other in schedule.runs if other.execution_id != one.execution_id)
        withdrawn.append(one.at)
    return sorted(withdrawn)


def _advance(work: Work, schedule: Schedule, *, ignore_jitter: bool) -> tuple[list[int], list[int]]:
    """Move past the due times. Return the late ones that ``catch_up`` keeps, and the punctual ones."""
    timing = schedule.timing
    if schedule.next_at is None or schedule.next_at > work.now:
        return [], []
    times = times_between(timing, schedule.next_at, work.now, TIMES_PER_TICK)
    late = count_due(schedule, times, work.now - LATE_MS - 1)
    due = len(times) if ignore_jitter else count_due(schedule, times, work.now)
    # A time that ran before the clock was set back is not missed, so it does not count against the limit.
    unserved = (i for i in range(late)[::-1][:TIMES_PER_TICK] if not is_served(schedule, times[i]))
    lost = min(islice(unserved, CAUGHT_UP[timing.catch_up]), default=late)
    dropped = times[:lost] if lost > TIMES_PER_TICK else _unserved(schedule, times[:lost])
    omit(work, schedule, MISSED, dropped, NO_PROCESS_RUNNING)
    # The batch is full, so later runs may be due too. Only the most recent missed runs are made up for, so
    # leave the rest of the batch to the next tick.
    if lost and len(times) == TIMES_PER_TICK:
        late = due = lost
    schedule.next_at = time_after(timing, times[due - 1] if due else schedule.next_at - 1)
    return _unserved(schedule, times[lost:late]), _unserved(schedule, times[late:due])


def _unserved(schedule: Schedule, times: Sequence[int]) -> list[int]:
    return [at for at in times if not is_served(schedule, at)]


def _catch_up_all(
    work: Work, schedule: Schedule, late: list[int], punctual: list[int], *, is_away: bool
) -> list[int]:
    """Queue the times of an outage, and return the times that are left to ``overlap``.

    No time is listed as unattended, because it runs whether or not a worker returns within ``LATE_MS``.
    """
    schedule.unattended, overlap = (), schedule.timing.overlap
    missed = late + punctual if is_away else late
    if missed and overlap is Overlap.CANCEL:
        for run in _open_runs(work, schedule):
            if not _is_unstarted(run) and not _is_caught_up(schedule, run):
                _cancel_run(work, schedule, run)
    if not missed and _lacks_free_worker(work, schedule, 0):
        missed = punctual
    if not missed:
        return punctual
    schedule.caught_up_to = missed[-1]
    _enqueue(work, schedule, late + punctual)
    if not late and overlap in (Overlap.SKIP, Overlap.CANCEL):
        oldest = _dequeue(schedule, schedule.queue.times[: -CAUGHT_UP[CatchUp.ALL]])
        omit(work, schedule, MISSED, oldest, NO_WORKER)
    return []


def _catch_up_latest(
    work: Work, schedule: Schedule, late: list[int], punctual: list[int], *, is_away: bool
) -> list[int]:
    """Keep the latest missed time, or none, and return the times that are left to ``overlap``."""
    timing, kept = schedule.timing, CAUGHT_UP[schedule.timing.catch_up]
    runs = _submitted(work, schedule.unattended)
    pending = [one for one in schedule.unattended if one in runs or one.at in schedule.queue.times]
    # The times of one outage run one after another, and do not count as overlapping each other.
    is_catching_up = bool(late) or _has_missed(schedule)
    pending = [one for one in pending if one not in runs or _is_unstarted(runs[one])]

    overdue = [
        one
        for one in pending
        if not one.is_missed and is_overdue(work, schedule, one, has_outage=is_away or bool(late))
    ]
    undecided = [one for one in pending if not one.is_missed and one not in overdue]
    missed = [replace(one, is_missed=True) for one in pending if one not in undecided]
    has_outage = bool(late or overdue)
    if punctual and kept and timing.overlap is Overlap.SKIP and not (is_away or has_outage):
        # Skipping these times would leave an older one as the last to run.
        queued = [one for one in missed if not one.execution_id]
        if queued or _lacks_free_worker(work, schedule, LATE_MS):
            missed, late, punctual = queued, punctual, []
    missed += [UnattendedTime(at, is_missed=True) for at in late]
    _enqueue(work, schedule, late)

    schedule.unattended = (*missed, *undecided)
    drop(work, schedule, missed[: len(missed) - kept])
    if has_outage and kept and timing.overlap is Overlap.CANCEL:
        _cancel_previous(work, schedule, schedule.unattended)
    if is_away:
        _queue_unattended(work, schedule, punctual)
        return []
    # Once a regular time queues behind a missed one, that outage is over, and a later one drops neither.
    is_over = punctual and not has_outage and timing.overlap in (Overlap.QUEUE, Overlap.ALLOW)
    schedule.unattended = tuple(one for one in schedule.unattended if one.is_missed and not is_over)
    if has_outage and kept:
        _enqueue(work, schedule, punctual)
        return []
    if is_catching_up or overdue:
        return punctual
    # The workers are back in time, so `overlap` decides after all.
    in_time = _dequeue(schedule, [one.at for one in undecided])
    if timing.overlap in (Overlap.SKIP, Overlap.CANCEL):
        omit(work, schedule, SKIPPED, in_time[:-1], "a later time took its place")
        in_time = in_time[-1:]
    return in_time + punctual


def _has_missed(schedule: Schedule) -> bool:
    """Return whether the unattended times include a missed one, or directly follow one that was dropped."""
    return any(one.is_missed for one in schedule.unattended) or any(
        dropped.what == MISSED and time_after(schedule.timing, dropped.last_at) == first.at
        for dropped, first in zip(schedule.omissions[:1], schedule.unattended, strict=False)
    )


def _queue_unattended(work: Work, schedule: Schedule, times: list[int]) -> None:
    """Queue the times that come due while the workers are away."""
    if times and schedule.timing.overlap is Overlap.CANCEL and schedule.timing.catch_up is CatchUp.LATEST:
        _cancel_previous(work, schedule, schedule.unattended)  # whether or not a worker returns in time
    delay_ms = template_of(work, schedule).delay_ms
    schedule.unattended += tuple(UnattendedTime(at, delay_ms=delay_ms) for at in times)
    _enqueue(work, schedule, times)


def _cancel_previous(work: Work, schedule: Schedule, kept: Sequence[UnattendedTime] = ()) -> None:
    """Cancel the open runs and skip the queued times, except ``kept`` and those of ``catch_up="all"``.

    A run that catches up may have begun just now, so it is spared once and gets a full period.
    """
    running = still_running(work, schedule.queue)
    for run in _open_runs(work, schedule):
        if _is_caught_up(schedule, run) and schedule.spared_id not in running:
            schedule.spared_id = run.execution_id
        elif all(one.execution_id != run.execution_id for one in kept):
            _cancel_run(work, schedule, run)
    waiting = schedule.queue.times
    if schedule.timing.catch_up is CatchUp.ALL and schedule.caught_up_to is not None:
        waiting = waiting[bisect_right(waiting, schedule.caught_up_to) :]
    replaced = _dequeue(schedule, [at for at in waiting if all(one.at != at for one in kept)])
    omit(work, schedule, SKIPPED, replaced, "a later time took its place")


def _cancel_run(work: Work, schedule: Schedule, run: Execution) -> None:
    cancel(work, work.edit(run), f"schedule {schedule.name!r} has begun its next run", "schedule")


def _is_caught_up(schedule: Schedule, run: Execution) -> bool:
    if schedule.timing.catch_up is not CatchUp.ALL or schedule.caught_up_to is None:
        return False
    moment = scheduled_time(run.tags)
    if moment is None or (at := round(moment.timestamp() * 1_000)) > schedule.caught_up_to:
        return False
    return run.started_at is None or run.started_at > with_jitter(schedule, at) + LATE_MS


def _lacks_free_worker(work: Work, schedule: Schedule, at_least_ms: int) -> bool:
    """Return whether the previous run waits for a worker, which may be busy, hung or not in the registry."""
    return any(waits_for_worker(work, run, at_least_ms) for run in _open_runs(work, schedule))


def _enqueue(work: Work, schedule: Schedule, times: Sequence[int]) -> None:
    waiting = (*schedule.queue.times, *times)
    omit(work, schedule, SKIPPED, waiting[QUEUE_MAX:], f"{QUEUE_MAX} times were queued already")
    schedule.queue = replace(schedule.queue, times=waiting[:QUEUE_MAX])


def _dequeue(schedule: Schedule, times: Sequence[int]) -> list[int]:
    """Remove times from the queue, and return those that were in it."""
    found = set(times).intersection(schedule.queue.times)
    schedule.queue = replace(
        schedule.queue, times=tuple(at for at in schedule.queue.times if at not in found)
    )
    return sorted(found)


def _open_runs(work: Work, schedule: Schedule) -> list[Execution]:
    runs = work.read_all(Execution, schedule.queue.running)
    return [run for run in runs if run is not None and not is_terminal(run)]


def _submitted(work: Work, times: Sequence[UnattendedTime]) -> dict[UnattendedTime, Execution]:
    """Return the open run of each unattended time that has one."""
    times = [one for one in times if one.execution_id]
    runs = work.read_all(Execution, [one.execution_id for one in times])
    return {
        one: run for one, run in zip(times, runs, strict=True) if run is not None and not is_terminal(run)
    }


def _is_unstarted(run: Execution) -> bool:
    return run.started_at is None and not run.replay_count
