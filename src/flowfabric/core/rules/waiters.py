"""Waiters: executions that wait for the end of another execution, which may be in another partition.

A waiter lists the awaited executions in its own record, which adds it to the ``waiters`` index. An awaited
execution has only a flag, so it is written once regardless of the number of waiters, and ending an unflagged
execution costs nothing extra. No wake-up is lost, because three commits happen in this order:

1. The awaited execution is flagged. From then on, its end creates an outbox entry, and retention reads the
   index before it deletes the execution.
2. The waiter is suspended, and an outbox message is queued in the same commit.
3. That message checks the awaited execution again. This covers an end whose outbox entry was dispatched
   before the waiter was in the index.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.core.commands import FlagAwaitedArgs, Settled, SettleWaitersArgs, WakeWaiterArgs
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.branches import EXECUTIONS, ended_executions, wake
from flowfabric.core.rules.executions.read import find_execution

if TYPE_CHECKING:
    from flowfabric.core.records import Execution
    from flowfabric.core.work import Work


@rule(FlagAwaitedArgs, subject=no_subject, reads=lambda args: (execution_subject(args),))
def flag_awaited(work: Work, args: FlagAwaitedArgs) -> Settled:
    """Flag an execution as awaited. The flag is permanent, and survives replays."""
    execution = find_execution(work, args)
    if execution is None:
        return Settled(action="gone")
    if not execution.is_awaited:
        work.edit(execution).is_awaited = True
    return Settled(action="flagged")


@rule(WakeWaiterArgs, subject=no_subject, reads=lambda args: (execution_subject(args),))
def wake_waiter(work: Work, args: WakeWaiterArgs) -> Settled:
    """Wake an execution if it is still waiting for the finished execution ``ended_id``."""
    waiter = find_execution(work, args)
    if waiter is None or args.ended_id not in waiter.awaited_executions:
        return Settled(action="gone")
    wake(work, work.edit(waiter), EXECUTIONS)
    return Settled(action="woken")


def wake_if_any_ended(work: Work, waiter: Execution) -> None:
    """Wake a waiter if any execution that it waits for has ended or has been deleted."""
    if ended_executions(work, waiter, waiter.awaited_executions):
        wake(work, work.edit(waiter), EXECUTIONS)


@rule(SettleWaitersArgs, subject=no_subject, reads=lambda args: (execution_subject(args),))
def settle_waiters(work: Work, args: SettleWaitersArgs) -> Settled:
    """Record that all executions waiting for a finished execution have been woken.

    Do nothing if the finished execution has been replayed since its waiters were read.
    """
    execution = find_execution(work, args)
    if execution is None or execution.waiters_due_at is None:
        return Settled(action="gone")
    if execution.replay_count != args.generation:
        return Settled(action="busy")
    work.edit(execution).waiters_due_at = None
    return Settled(action="done")
