"""Rollback: an execution that cannot complete runs its compensations before it ends."""

from typing import TypeAlias

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.executions import ResultPayload
from flowfabric.contracts.ids import (
    Amount,
    AttemptIndex,
    ExecutionId,
    LeaseFence,
    Name,
    OptionalName,
    TimestampMs,
)
from flowfabric.contracts.journal import Ordinal
from flowfabric.contracts.rounds import NextRound
from flowfabric.contracts.states import TerminalOutcome


class RollbackInfo(Value):
    """The progress of a run's rollback."""

    outcome: TerminalOutcome
    """The outcome that the execution will have once all its compensations have run.

    If it is a success, only the compensations from ``on_end`` run, and ``total`` counts those.
    """
    requested_at: TimestampMs
    done: Amount
    total: Amount
    left: Amount = 0
    """The number of compensations that this rollback skipped because they are shared with another execution.

    A fork shares the compensations of its copied steps with the execution that it was forked from.
    """
    is_shared: bool = False
    """Whether some compensations may be shared between an execution and its forks.

    If so, the worker must claim each compensation with ``ClaimCompensationArgs`` before running it.
    """
    is_trusted: bool = False
    """Whether a replay with ``trust_journal`` has allowed the doubtful compensations to run."""
    restarts: bool = False
    """Whether the success is that of a round, and another round follows."""
    earlier_ends: Amount = 0
    """How often the journal was replayed after its ``on_end`` functions. It is their entries' ordinal."""
    shielded_steps: tuple[str, ...] = ()
    """The journal names of the shielded steps that were running, and whose end no worker has reported."""
    lease_epoch: Amount = 0
    """The epoch of the last lease before the rollback, or 0 if that is unknown."""


class RollbackCause(Value):
    """The reason, category and failed step of a rollback's pending outcome."""

    reason: str = ""
    category: str = ""
    step: str = ""


class FixResultArgs(Command[RollbackInfo]):
    """Store a handler's result before its ``on_end`` functions run. The caller keeps the lease.

    The fields are those of ``CompleteExecutionArgs``, which later ends the run with these values.
    """

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    result_payload: ResultPayload | None = None
    result_encoding: OptionalName | None = None
    writes_state: bool = False
    state_payload: ResultPayload | None = None
    state_encoding: OptionalName | None = None
    state_set_after: Amount = 0
    next_round: NextRound | None = None


class RollbackBegun(Outcome, tag="Begun"):
    """The lease is released, and the next claim runs the compensations."""


class RollbackNotPending(Outcome, tag="NotPending"):
    """Nothing was changed, because no rollback is waiting for the run's handler to stop."""


BeginRollbackResult: TypeAlias = RollbackBegun | RollbackNotPending


class BeginRollbackArgs(Command[BeginRollbackResult]):
    """Report that a handler has stopped, so that its rollback can start before the lease expires."""

    execution_id: ExecutionId
    fence: LeaseFence
    has_seen_cleanup: bool = False
    """Whether the handler has left a clean-up step to the rollback."""
    has_run_blocks: bool = False
    """Whether it has run its clean-up blocks to their ends instead."""
    needs_rerun: bool | None = None
    """Whether it has left calls to a re-run, or None if the worker cannot tell.

    If it has not, and nothing is to be undone, the run ends with this report.
    """
    is_outlived: bool = False
    """Whether a thread of the handler is still running, and so keeps the lock and the quota slot."""


class CompensationClaimed(Outcome, tag="Claimed"):
    """This rollback has the exclusive right to run the compensation."""


class CompensationLeft(Outcome, tag="Left"):
    """The caller must skip the compensation.

    This happens if another run that shares the step (a fork or the original) still depends on the step's
    effect or has already undone it. It also happens if the caller's run is not rolling back.
    """


ClaimCompensationResult: TypeAlias = CompensationClaimed | CompensationLeft


class ClaimCompensationArgs(Command[ClaimCompensationResult]):
    """Claim the exclusive right to call a compensation that a run shares with its forks.

    Send this command immediately before running the compensation.
    """

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    name: Name
    ordinal: Ordinal
    """The number that, together with ``name``, identifies the journal entry of the compensation."""
    is_given_up: bool = False
    """Whether the handler has cancelled the step, so that the first sharer to ask undoes it."""
