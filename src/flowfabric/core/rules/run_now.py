"""Ending the delay before an execution's start or its next try.

The delay of a step or a sleep is in its journal entry, which is rewritten so that a re-run does not wait
again. The execution is then woken as its timer would wake it, so whatever else blocks it stays in force.
"""

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.failing import RunNowResult
from flowfabric.contracts.states import BlockingReason, LifecyclePhase
from flowfabric.core.commands import EndDelaysArgs
from flowfabric.core.records import Blocker, Execution, JournalRecord, Key, key_for
from flowfabric.core.registry import rule
from flowfabric.core.rules.branches import wake
from flowfabric.core.rules.shared.debounce import delayed_until
from flowfabric.core.rules.shared.locks import is_waiting
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.transitions import (
    add_blocker,
    mark_due,
    mark_transition,
    remove_blocker,
    time_blocker,
)
from flowfabric.core.rules.suspensions.resume import current_suspension
from flowfabric.core.state import is_paused, public_state
from flowfabric.core.vocabulary import BlockerKind, Continuation
lazy from flowfabric.core.work import Work


def _reads(args: EndDelaysArgs) -> tuple[Key, ...]:
    return tuple(key_for(JournalRecord, identity) for identity in (*args.entries, *args.cancelled_entries))


@rule(EndDelaysArgs, reads=_reads, trusted=True, idempotent=False)
def end_delays(work: Work, args: EndDelaysArgs) -> RunNowResult:
    """End the delay before an execution's start or its next attempt, and those of the given entries.

    Raises:
        ExecutionNotFound: the execution does not exist.
        Contention: a handler has run since the entries were listed.
    """
    execution = work.execution(args.execution_id)
    before, is_changed = public_state(execution), False
    if execution.phase in (LifecyclePhase.RUNNABLE, LifecyclePhase.SUSPENDED):
        if (execution.lease_epoch, execution.journal_generation) != args.listed_at:
            raise errors.Contention(
                "The run has been claimed again and again, so its delays could not be read. Try again.",
                execution_id=args.execution_id,
            )
        is_changed = _end_entries(work, execution, args)
        if execution.continuation is not Continuation.RESUME:
            is_changed |= _end_start_delay(work, execution)
    if is_changed:
        execution = work.edit(execution)
        execution.last_mutation_at = work.now
        execution.failing = tuple(
            replace(one, next_try_at=min(one.next_try_at, work.now)) for one in execution.failing
        )
        log_action(
            work,
            "ran_now",
            execution=execution,
            old=before,
            new=public_state(execution),
            skip_sleep="yes" if args.skip_sleep else None,
            reason=args.reason,
        )
    return RunNowResult(
        execution_id=args.execution_id,
        changed=is_changed,
        public_state=public_state(execution),
        paused=is_paused(execution),
    )


def _end_entries(work: Work, execution: Execution, args: EndDelaysArgs) -> bool:
    """Make the entries due for which the handler waits, wake it, and return whether there were any."""
    is_resuming = execution.continuation is Continuation.RESUME
    timers = [one for one in execution.blockers if _is_handlers_timer(one)] if is_resuming else []
    wakes_at = min((one.until_ms or 0 for one in timers), default=0)
    if (suspension := current_suspension(work, execution)) is not None:
        # Only the suspension of several waits, which is no wait of its own, can include a delay.
        if suspension.continuation_metadata_pointer is not None or suspension.timeout_at is None:
            return False
        wakes_at = suspension.timeout_at
    # The handler wakes for the first of its delays, so it waits for none that ends earlier. It may be back at
    # a call that an earlier attempt has cancelled.
    entries = [
        entry
        for entry in work.read_all(JournalRecord, args.entries)
        if entry is not None and (entry.wake_at or 0) >= max(wakes_at, work.now + 1)
    ] + [
        entry
        for entry in work.read_all(JournalRecord, args.cancelled_entries)
        if entry is not None and entry.wake_at == wakes_at > work.now
    ]
    if not entries:
        return False
    # A handler sees its sleeps end in the order of their times, so they keep that order.
    later_first = sorted({entry.wake_at or 0 for entry in entries if not entry.failed_try}, reverse=True)
    leads_ms: dict[int | None, int] = {wake_at: rank for rank, wake_at in enumerate(later_first)}
    for entry in map(work.edit, entries):
        entry.wake_at = work.now - (0 if entry.failed_try else leads_ms[entry.wake_at])
        # Copies of the journal notice a change by its time; see ``worker.runs.journals``.
        entry.ended_at, entry.recorded_at = entry.recorded_at, work.now
    execution = work.edit(execution)
    execution.cached_by = ""
    if suspension is not None:
        wake(work, execution, "run_now")
    elif timers:
        execution.blockers = tuple(one for one in execution.blockers if one not in timers)
        mark_transition(work, execution)
    return True


def _is_handlers_timer(blocker: Blocker) -> bool:
    """Return whether a blocker ends at a time that the handler has asked for when it began to wait."""
    return (
        blocker.until_ms is not None
        and blocker.kind is not BlockerKind.ROUTE
        and blocker.reason is not BlockingReason.WAITING_FOR_RESUME_DELAY
    )


def _end_start_delay(work: Work, execution: Execution) -> bool:
    """End the delay before the next attempt, and return whether that has changed anything.

    A run that queues behind a debounced run of its lock stays behind it.
    """
    due_at, use = delayed_until(execution), execution.overlap
    if due_at is None or due_at <= work.now:
        return False
    earlier = work.read_all(Execution, use.earlier_ids) if use and is_waiting(execution) else ()
    behind = max((delayed_until(one) or 0 for one in earlier if one and is_waiting(one)), default=0)
    if behind + 1 >= due_at:
        return False
    execution = work.edit(execution)
    if behind:
        add_blocker(execution, time_blocker(behind + 1, BlockingReason.WAITING_FOR_DELAY))
    else:
        remove_blocker(execution, BlockerKind.TIME)
        mark_due(execution, work.now)
    if use is not None:
        execution.overlap = replace(use, not_before=min(use.not_before, work.now))
    mark_transition(work, execution)
    return True
