"""Suspending an execution on several concurrent waits, one for each branch of its handler."""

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
    """One branch's wait and its journal key. A wait opened by an earlier run of the handler continues."""

    name: Name
    ordinal: Ordinal
    waitpoints: Annotated[
        tuple[WaitpointBinding, ...], Meta(min_length=1, max_length=WAITPOINTS_PER_SUSPENSION_MAX)
    ]
    resume_condition: ResumeCondition
    timeout_at: TimestampMs | None = None
    instead_of: UnreadableSignal | None = None
    """An unreadable signal that ended this wait earlier. It is set aside and the wait continues."""
    groups: Annotated[tuple[Name, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    """The branch groups that contain this wait. Its new waitpoints close when any of the groups ends."""
    reopens: bool = False
    """Whether to reopen a published waitpoint whose earlier outcome the handler did not use."""


class QueuedWait(Value):
    """A signal wait beyond the limit that one command can open. Its signal still wakes the handler."""

    waitpoint_id: WaitpointId
    signal_name: Name
    timeout_at: TimestampMs | None = None


class HeadroomWait(Value):
    """A wait for a budget to have headroom for a reservation that it rejected."""

    budget_id: BudgetId
    dimension: Name
    amount: Amount
    until_open: bool = False
    """If true, wait until the budget reopens, and ignore ``dimension`` and ``amount``."""


class BranchesAnswered(Outcome, tag="Answered"):
    """The waits that have finished and are stored. The worker still holds the lease."""

    entries: tuple[JournalEntry, ...] = ()
    child_groups: tuple[Ordinal, ...] = ()
    """The awaited child groups whose outcome is decided."""
    headroom: tuple[HeadroomWait, ...] = ()
    """The awaited reservations that now fit within their budgets."""
    due: tuple[WaitpointId, ...] = ()
    """Queued waits whose signal or timeout has arrived. Each finishes when the worker opens it."""
    executions: tuple[ExecutionId, ...] = ()
    """The awaited executions that have ended, or that do not exist in the waiter's namespace."""


class BranchesSuspended(Outcome, tag="Suspended"):
    """The execution is suspended on all of its waits, and its lease is released."""


SuspendBranchesResult: TypeAlias = BranchesAnswered | BranchesSuspended


class SuspendBranchesArgs(Command[SuspendBranchesResult]):
    """Suspend an execution until any of several waits finishes, unless one has already finished."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    suspension_id: SuspensionId
    waits: Annotated[tuple[BranchWait, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    queued: Annotated[tuple[QueuedWait, ...], Meta(max_length=SIGNALS_PER_EXECUTION_MAX)] = ()
    child_groups: Annotated[tuple[Ordinal, ...], Meta(max_length=CHILDREN_MAX)] = ()
    """The child groups to wait for, each identified by the number of its first child."""
    headroom: Annotated[tuple[HeadroomWait, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    executions: Annotated[tuple[ExecutionId, ...], Meta(max_length=AWAITED_EXECUTIONS_MAX)] = ()
    """Other executions to wait for.

    Retention keeps them until this execution ends or is suspended by this command again.
    """
    wake_at: TimestampMs | None = None
    """The latest time to resume the handler, even if no wait has finished."""
    reason_code: SuspensionReasonCode = SuspensionReasonCode.WAITING_FOR_SIGNAL
    given_up: Annotated[tuple[WaitpointId, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    """The waitpoints to close because the handler has cancelled their waits."""
    keep_lease: bool = False
    """If true, open the waitpoints and report finished waits, but keep the lease for running branches."""

    @property
    def is_single_wait(self) -> bool:
        """Whether the command releases the lease for exactly one signal wait and nothing else."""
        others = self.queued or self.child_groups or self.headroom or self.executions
        return len(self.waits) == 1 and not (others or self.keep_lease) and self.wake_at is None

    def validate(self) -> None:
        """Validate the waits and their resume conditions. Deadlines are not checked here."""
        if not (self.waits or self.child_groups or self.headroom or self.executions):
            raise InvalidInput(field="waits", value="()", rule="something to wait for")
        if self.execution_id in self.executions:
            rule = "other executions: one that waits for its own end would wait for ever"
            raise InvalidInput(field="executions", value=self.execution_id, rule=rule)
        for wait in self.waits:
            check_matchers(wait.resume_condition)
            validate_composite(wait.resume_condition)
