"""Waiting for several things at once, as the branches of a handler do."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.conditions import ResumeCondition, check_matchers, validate_composite
from flowfabric.contracts.ids import (
    Amount,
    AttemptIndex,
    BudgetId,
    ExecutionId,
    LeaseFence,
    Name,
    SuspensionId,
    TimestampMs,
    WaitpointId,
)
from flowfabric.contracts.journal import JournalEntry, Ordinal
from flowfabric.contracts.limits import (
    AWAITED_EXECUTIONS_MAX,
    BRANCH_WAITS_MAX,
    CHILDREN_MAX,
    SIGNALS_PER_EXECUTION_MAX,
    WAITPOINTS_PER_SUSPENSION_MAX,
)
from flowfabric.contracts.suspensions import SuspensionReasonCode, UnreadableSignal, WaitpointBinding
from flowfabric.errors import InvalidInput


class BranchWait(Value):
    """What one branch waits for, and its place in the journal. It goes on where an earlier run left it."""

    name: Name
    ordinal: Ordinal
    waitpoints: Annotated[
        tuple[WaitpointBinding, ...], Meta(min_length=1, max_length=WAITPOINTS_PER_SUSPENSION_MAX)
    ]
    resume_condition: ResumeCondition
    timeout_at: TimestampMs | None = None
    instead_of: UnreadableSignal | None = None
    """Put this signal aside, which has ended the wait before, and go on waiting for another one."""
    groups: Annotated[tuple[Name, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    """The groups of branches that it waits in. Its new waitpoints are closed when one of them ends."""
    reopens: bool = False
    """Open a published waitpoint again whose earlier outcome the handler did not use."""


class QueuedWait(Value):
    """A wait for a signal beyond those that one command opens. It wakes the handler all the same."""

    waitpoint_id: WaitpointId
    signal_name: Name
    timeout_at: TimestampMs | None = None


class HeadroomWait(Value):
    """An amount that a budget has refused to reserve, and that is waited for."""

    budget_id: BudgetId
    dimension: Name
    amount: Amount
    until_open: bool = False
    """Wait until the budget is no longer closed instead; dimension and amount are ignored."""


class BranchesAnswered(Outcome, tag="Answered"):
    """These waits are over and on record, and the lease still holds."""

    entries: tuple[JournalEntry, ...] = ()
    child_groups: tuple[Ordinal, ...] = ()
    """Those that are decided."""
    headroom: tuple[HeadroomWait, ...] = ()
    """The amounts that fit by now."""
    due: tuple[WaitpointId, ...] = ()
    """The queued waits whose signal or time has come. They end when they are asked for."""
    executions: tuple[ExecutionId, ...] = ()
    """The awaited executions that have ended, or that do not exist in the waiter's namespace."""


class BranchesSuspended(Outcome, tag="Suspended"):
    """The execution waits for all of them at once, and its lease is released."""


SuspendBranchesResult: TypeAlias = BranchesAnswered | BranchesSuspended


class SuspendBranchesArgs(Command[SuspendBranchesResult]):
    """Release the lease until any of several waits is over, unless one is already."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    suspension_id: SuspensionId
    waits: Annotated[tuple[BranchWait, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    queued: Annotated[tuple[QueuedWait, ...], Meta(max_length=SIGNALS_PER_EXECUTION_MAX)] = ()
    child_groups: Annotated[tuple[Ordinal, ...], Meta(max_length=CHILDREN_MAX)] = ()
    """The groups of children that are waited for."""
    headroom: Annotated[tuple[HeadroomWait, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    executions: Annotated[tuple[ExecutionId, ...], Meta(max_length=AWAITED_EXECUTIONS_MAX)] = ()
    """Other executions whose end is waited for. Retention keeps them until this execution ends, or is
    suspended by this command again."""
    wake_at: TimestampMs | None = None
    """When the handler wants to go on at the latest, whatever comes."""
    reason_code: SuspensionReasonCode = SuspensionReasonCode.WAITING_FOR_SIGNAL
    given_up: Annotated[tuple[WaitpointId, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    """Waitpoints of waits that the handler has cancelled."""
    keep_lease: bool = False
    """Open the waitpoints and say what has come, but go on: another branch is at work."""

    @property
    def is_single_wait(self) -> bool:
        """Whether the lease is to be released for one wait for signals, and nothing else."""
        others = self.queued or self.child_groups or self.headroom or self.executions
        return len(self.waits) == 1 and not (others or self.keep_lease) and self.wake_at is None

    def validate(self) -> None:
        """Check the conditions, which need no clock."""
        if not (self.waits or self.child_groups or self.headroom or self.executions):
            raise InvalidInput(field="waits", value="()", rule="something to wait for")
        if self.execution_id in self.executions:
            rule = "other executions: one that waits for its own end would wait for ever"
            raise InvalidInput(field="executions", value=self.execution_id, rule=rule)
        for wait in self.waits:
            check_matchers(wait.resume_condition)
            validate_composite(wait.resume_condition)
