"""Which of a schedule's runs count as running, for its ``overlap``.

A run that is cancelled or times out ends before its handler does. It counts as running until the worker
reports the handler's stop, or has been silent for a lease's duration; see ``leases.stopped``.
"""

from flowfabric.core.records import Execution, RunQueue, Schedule
from flowfabric.core.records.locks import StoppingHandler
from flowfabric.core.state import is_terminal
lazy from flowfabric.core.work import Work


def is_running(work: Work, run: Execution) -> bool:
    """Return whether a scheduled run is open, or has a handler that has not stopped yet."""
    return not is_terminal(run) or any(handler.until > work.now for handler in run.stopping)


def running_runs(work: Work, schedule: Schedule) -> list[Execution]:
    """Return the regular and backfilled runs that are running."""
    runs = work.read_all(Execution, schedule.queue.running + schedule.backfill.running)
    return [run for run in runs if run is not None and is_running(work, run)]


def still_running(work: Work, queue: RunQueue) -> tuple[str, ...]:
    """Return the ids of the queue's submitted executions that are open, or whose handler is stopping."""
    executions = work.read_all(Execution, queue.running)
    return tuple(
        execution.execution_id
        for execution in executions
        if execution is not None and is_running(work, execution)
    )


def set_stopping(work: Work, run: Execution, handler: StoppingHandler) -> None:
    """Store the time until which a handler counts as running. ``run`` must be an editable copy."""
    others = (other for other in run.stopping if other.lease_id != handler.lease_id)
    run.stopping = tuple(one for one in (*others, handler) if one.until > work.now)


def tick_now(work: Work, schedule: Schedule) -> None:
    """Make the next tick due immediately. ``schedule`` must be an editable copy."""
    schedule.due_at, schedule.clock_mark = work.now, max(schedule.clock_mark, work.now)


def tick_when_stopped(work: Work, schedule: Schedule) -> None:
    """Bring the next tick forward if anything waits for a handler's stop, which a dead worker never reports.

    ``schedule`` must be an editable copy.
    """
    if schedule.queue.times or schedule.backfill.times or schedule.waiting_replays or schedule.is_deleted:
        for run in filter(is_terminal, running_runs(work, schedule)):
            stopped_at = max(handler.until for handler in run.stopping)
            schedule.due_at = stopped_at if schedule.due_at is None else min(schedule.due_at, stopped_at)


def discard_deleted(work: Work, schedule: Schedule) -> None:
    """Remove a deleted schedule that has no running runs. If it was declared, keep an empty record."""
    if not schedule.was_declared:
        work.remove(schedule)
    elif schedule.queue.running or schedule.backfill.running or schedule.due_at is not None:
        schedule = work.edit(schedule)
        schedule.queue, schedule.backfill = RunQueue(), RunQueue()
        schedule.waiting_replays, schedule.due_at = (), None
