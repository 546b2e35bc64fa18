"""Generators for compensations and rollbacks."""

from __future__ import annotations

from typing import Any

from flowfabric import errors
from flowfabric.contracts.children import SubmitChildrenArgs
from flowfabric.contracts.executions import (
    CancelExecutionArgs,
    CompleteExecutionArgs,
    FailExecutionArgs,
    ReplayExecutionArgs,
)
from flowfabric.contracts.forks import ForkExecutionArgs
from flowfabric.contracts.journal import CompensationState, RecordStepArgs
from flowfabric.contracts.rollback import BeginRollbackArgs, ClaimCompensationArgs
from flowfabric.core.commands import ClaimCandidateArgs
from flowfabric.core.records import CompensatingChildren
from flowfabric.core.rules.shared.fencing import is_stopping
from flowfabric.core.state import Situation
from flowfabric.testing.harness import TTL_MS
from flowfabric.testing.model.draw import Draw, generator


@generator(RecordStepArgs)
def record_compensation(draw: Draw) -> RecordStepArgs:
    """Registered, or carried out in a rollback."""
    execution = draw.running()
    is_forward = execution.rollback is None or is_stopping(execution)
    state = CompensationState.REGISTERED if is_forward else CompensationState.DONE
    return RecordStepArgs(
        **draw.fenced(execution), name=str(state), ordinal=0, value=draw.payload(), compensation=state
    )


@generator(CancelExecutionArgs)
def cancel_parent_of_compensations(draw: Draw) -> CancelExecutionArgs:
    """It waits for its children."""
    parents = draw.world.all(CompensatingChildren)
    parent = draw.one_of(parents, SubmitChildrenArgs, ClaimCandidateArgs, RecordStepArgs)
    return CancelExecutionArgs(execution_id=parent.execution_id, reason="unwanted")


@generator(CancelExecutionArgs)
def cancel_execution_with_compensations(draw: Draw) -> CancelExecutionArgs:
    """With its rollback, or without."""
    execution = draw.one_of([one for one in draw.executions() if one.compensations], RecordStepArgs)
    return CancelExecutionArgs(
        execution_id=execution.execution_id, reason="unwanted", rollback=draw.chance(0.8)
    )


@generator(ClaimCompensationArgs)
def claim_compensation(draw: Draw) -> Any:
    """In a rollback; or the next command on the way there."""
    for one in draw.executions(Situation.RUNNING):
        if one.rollback is not None and not is_stopping(one):
            return ClaimCompensationArgs(
                **draw.fenced(one), name=str(CompensationState.REGISTERED), ordinal=0
            )
    return _towards_a_rollback(draw)


@generator(ForkExecutionArgs)
def fork_behind_a_compensation(draw: Draw) -> Any:
    """The fork shares it; or the step that the fork begins with."""
    original = draw.one_of([one for one in draw.executions() if one.compensations], RecordStepArgs)
    if draw.chance(0.5) and original in draw.executions(Situation.RUNNING):
        return RecordStepArgs(**draw.fenced(original), name="later", ordinal=0, value=draw.payload())
    return ForkExecutionArgs(execution_id=original.execution_id, step="later")


@generator(BeginRollbackArgs)
def begin_rollback(draw: Draw) -> BeginRollbackArgs:
    """By a holder that a rollback waits for, or by any."""
    stopping = [one for one in draw.executions() if is_stopping(one) and one.lease is not None]
    execution = draw.pick(stopping) if stopping else draw.running()
    return BeginRollbackArgs(execution_id=execution.execution_id, fence=draw.fenced(execution)["fence"])


@generator(ReplayExecutionArgs, provokes=errors.ReplayNotAllowed)
def replay_execution_that_was_rolled_back(draw: Draw) -> Any:
    """With its journal; or the next command on the way there, which is too long to be left to chance."""
    for one in draw.executions():
        if one.rollback is not None and one.rollback.is_finished:
            return ReplayExecutionArgs(execution_id=one.execution_id, keep_journal=True)
    return _towards_a_rollback(draw)


def _towards_a_rollback(draw: Draw) -> Any:
    """The next command on the way from a compensation to the end of its rollback."""
    for one in draw.executions(Situation.RUNNING):
        if is_stopping(one):
            return begin_rollback(draw)
        if one.rollback is not None:
            return CompleteExecutionArgs(**draw.fenced(one))
        if one.compensations:
            return FailExecutionArgs(**draw.fenced(one), failure_reason="sold out", failure_category="fatal")
    for one in draw.executions(Situation.ELIGIBLE):
        if one.rollback is not None:
            return ClaimCandidateArgs(
                execution_id=one.execution_id,
                lane_id=one.lane_id,
                worker_capabilities=frozenset(one.capabilities),
                lease_ttl_ms=TTL_MS,
                **draw.worker(),
                **draw.minted(),
            )
    return record_compensation(draw)
