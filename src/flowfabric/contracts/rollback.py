"""Rollback: an execution that cannot be finished runs its compensations before it ends."""

from __future__ import annotations

from typing import TypeAlias

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import Amount, ExecutionId, LeaseFence, TimestampMs
from flowfabric.contracts.states import TerminalOutcome


class RollbackInfo(Value):
    """How far the rollback of an execution has got."""

    outcome: TerminalOutcome
    """How the execution ends once all is undone."""
    requested_at: TimestampMs
    done: Amount
    total: Amount


class RollbackBegun(Outcome, tag="Begun"):
    """The lease is released, and the next claim runs the compensations."""


class RollbackNotPending(Outcome, tag="NotPending"):
    """No rollback waits for this lease, and nothing has changed."""


BeginRollbackResult: TypeAlias = RollbackBegun | RollbackNotPending


class BeginRollbackArgs(Command[BeginRollbackResult]):
    """Say that a handler has stopped, so that its rollback need not wait until the lease runs out."""

    execution_id: ExecutionId
    fence: LeaseFence
