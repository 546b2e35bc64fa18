"""Generators for executions that wait for the end of others."""

from __future__ import annotations

from flowfabric.contracts.branches import SuspendBranchesArgs
from flowfabric.core.commands import FlagAwaitedArgs, SettleWaitersArgs, WakeWaiterArgs, WakeWaitersArgs
from flowfabric.testing.model.draw import Draw, generator


@generator(SuspendBranchesArgs)
def wait_for_executions(draw: Draw) -> SuspendBranchesArgs:
    """Open ones, ended ones, or one that does not exist."""
    waiter = draw.running()
    others = [one.execution_id for one in draw.executions() if one.execution_id != waiter.execution_id]
    return SuspendBranchesArgs(
        **draw.fenced(waiter),
        suspension_id=draw.new_id(),
        executions=tuple(draw.some(others or [draw.new_execution_id()], 2)),
        wake_at=draw.pick((None, draw.later())),
    )


@generator(FlagAwaitedArgs)
def flag_awaited(draw: Draw) -> FlagAwaitedArgs:
    """As a waiter leaves it whose process ends before it is suspended."""
    return FlagAwaitedArgs(execution_id=draw.execution().execution_id)


@generator(WakeWaitersArgs, unbounded=True)
def wake_waiters(draw: Draw) -> WakeWaitersArgs:
    """Mostly they were woken already."""
    return WakeWaitersArgs(ended_id=draw.terminal().execution_id, first_page_only=draw.chance(0.5))


@generator(WakeWaiterArgs)
def wake_waiter(draw: Draw) -> WakeWaiterArgs:
    """One that waits, or any."""
    waiter = draw.pick([one for one in draw.executions() if one.awaited_executions] or [draw.execution()])
    ended_id = draw.pick(waiter.awaited_executions or (waiter.execution_id,))
    return WakeWaiterArgs(execution_id=waiter.execution_id, ended_id=ended_id)


@generator(SettleWaitersArgs)
def settle_waiters(draw: Draw) -> SettleWaitersArgs:
    """Of the current generation, or of another."""
    return SettleWaitersArgs(execution_id=draw.terminal().execution_id, generation=draw.pick((0, 1)))
