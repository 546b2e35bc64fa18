"""Waiters: executions that wait for the end of another execution, which may be in another partition.

A waiter lists the awaited executions in its own record, which adds it to the ``waiters`` index. An awaited
execution has only a flag, so it is written once regardless of the number of waiters, and ending an unflagged
execution costs nothing extra. No wake-up is lost, because three commits happen in this order:

1. The awaited execution is flagged. From then on, its end creates an outbox entry, and retention reads the
   index before it deletes the execution.
2. The waiter is suspended, and an outbox message is queued in the same commit.
3. That message checks the awaited execution again. This covers an end whose outbox entry was dispatched
   before the waiter was in the index.

A waiter for a reply or a note is also listed under that value, whose record has an outbox entry of its own.

A handler that waits for a flow watches its last open member. If members end in reverse order, each wakes the
handler; an earlier member would be cheaper to watch, but ``cancel_pending`` may spare it.
"""

from flowfabric.core.commands import FlagAwaitedArgs, Settled, SettleWaitersArgs, WakeWaiterArgs
from flowfabric.core.records import Execution, Notes, Reply
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.branches import EXECUTIONS, ended_executions, wake
from flowfabric.core.rules.executions.read import find_execution
from flowfabric.core.rules.shared.replies import decided_values
from flowfabric.core.topics import NOTES
lazy from flowfabric.core.work import Work


@rule(FlagAwaitedArgs, subject=no_subject, reads=lambda args: (execution_subject(args),))
def flag_awaited(work: Work, args: FlagAwaitedArgs) -> Settled:
    """Flag an execution as awaited. The flag is permanent, and survives replays."""
    execution = find_execution(work, args)
    if execution is None:
        return Settled(action="gone")
    if not execution.is_awaited:
        work.edit(execution).is_awaited = True
    if args.for_value and not execution.has_value_waiters:
        work.edit(execution).has_value_waiters = True
    return Settled(action="flagged")


@rule(WakeWaiterArgs, subject=no_subject, reads=lambda args: (execution_subject(args),))
def wake_waiter(work: Work, args: WakeWaiterArgs) -> Settled:
    """Wake an execution if it is still waiting for the end, or for a given value, of ``ended_id``."""
    waiter = find_execution(work, args)
    if waiter is None or args.ended_id not in waiter.awaited_executions:
        return Settled(action="gone")
    if args.value:
        named = [one for one in waiter.awaited_values if (one.signal_id or NOTES) == args.value]
        if not decided_values(work, waiter, [one for one in named if one.execution_id == args.ended_id]):
            return Settled(action="gone")
    wake(work, work.edit(waiter), EXECUTIONS)
    return Settled(action="woken")


def wake_if_any_ended(work: Work, waiter: Execution) -> None:
    """Wake a waiter if any execution that it waits for has ended, is deleted or has given the value."""
    ended = ended_executions(work, waiter, waiter.awaited_executions)
    if ended or decided_values(work, waiter, waiter.awaited_values):
        wake(work, work.edit(waiter), EXECUTIONS)


@rule(SettleWaitersArgs, subject=no_subject, reads=lambda args: (execution_subject(args),))
def settle_waiters(work: Work, args: SettleWaitersArgs) -> Settled:
    """Record that all executions waiting for a finished execution have been woken.

    Do nothing if the finished execution has been replayed since its waiters were read.
    """
    execution = find_execution(work, args)
    if execution is not None and args.value:
        return _settle_value(work, execution, args)
    if execution is None or execution.waiters_due_at is None:
        return Settled(action="gone")
    if execution.replay_count != args.generation:
        return Settled(action="busy")
    work.edit(execution).waiters_due_at = None
    return Settled(action="done")


def _settle_value(work: Work, execution: Execution, args: SettleWaitersArgs) -> Settled:
    owner = execution.execution_id
    record = work.read(Notes, owner) if args.value == NOTES else work.read(Reply, f"{owner}/{args.value}")
    if record is None or record.waiters_due_at is None:
        return Settled(action="gone")
    if args.value == NOTES and execution.notes_version != args.generation:
        return Settled(action="busy")
    work.edit(record).waiters_due_at = None
    return Settled(action="done")
