"""Rollback: an execution that cannot be finished runs its compensations before it ends."""

from __future__ import annotations

from typing import TypeAlias

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import Amount, AttemptIndex, ExecutionId, LeaseFence, Name, TimestampMs
from flowfabric.contracts.journal import Ordinal
from flowfabric.contracts.states import TerminalOutcome


class RollbackInfo(Value):
    """How far the rollback of an execution has got."""

    outcome: TerminalOutcome
    """How the execution ends once all is undone."""
    requested_at: TimestampMs
    done: Amount
    total: Amount
    left: Amount = 0
    """How many it has left to the forks or the original that share them."""
    is_shared: bool = False
    """Whether it may share compensations, so that each has to be claimed before it runs."""


class RollbackBegun(Outcome, tag="Begun"):
    """The lease is released, and the next claim runs the compensations."""


class RollbackNotPending(Outcome, tag="NotPending"):
    """No rollback waits for this lease, and nothing has changed."""


BeginRollbackResult: TypeAlias = RollbackBegun | RollbackNotPending


class BeginRollbackArgs(Command[BeginRollbackResult]):
    """Say that a handler has stopped, so that its rollback need not wait until the lease runs out."""

    execution_id: ExecutionId
    fence: LeaseFence


class CompensationClaimed(Outcome, tag="Claimed"):
    """This rollback runs the compensation, and no other one does."""


class CompensationLeft(Outcome, tag="Left"):
    """It is skipped: a fork or the original rests on its effect or has undone it, or this is no rollback."""


ClaimCompensationResult: TypeAlias = CompensationClaimed | CompensationLeft


class ClaimCompensationArgs(Command[ClaimCompensationResult]):
    """Ask, right before a compensation would run, whether it is this rollback's to run."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    name: Name
    ordinal: Ordinal
    """With the name, the place of the journal entry that has registered it."""
