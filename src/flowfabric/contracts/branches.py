"""Suspending an execution on several concurrent waits, one for each branch of its handler."""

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
from flowfabric.contracts.journal import CachedEntries, JournalEntry, Ordinal, RetriedTries, WaitingCalls
from flowfabric.contracts.limits import (
    AWAITED_EXECUTIONS_MAX,
    BRANCH_WAITS_MAX,
    CHILDREN_MAX,
    DIMENSIONS_MAX,
    SIGNALS_PER_EXECUTION_MAX,
    WAITPOINTS_PER_SUSPENSION_MAX,
)
from flowfabric.contracts.replies import AwaitedValue
from flowfabric.contracts.spending import WantedAmount
from flowfabric.contracts.suspensions import SuspensionReasonCode, UnreadableSignal, WaitpointBinding
from flowfabric.errors import InvalidInput


class BranchWait(Value):
    """The signal wait of one handler branch, with the journal key under which its outcome is recorded.

    If the handler opened this wait before a re-run, the command continues the existing wait.
    """

    name: Name
    ordinal: Ordinal
    waitpoints: Annotated[
        tuple[WaitpointBinding, ...], Meta(min_length=1, max_length=WAITPOINTS_PER_SUSPENSION_MAX)
    ]
    resume_condition: ResumeCondition
    timeout_at: TimestampMs | None = None
    instead_of: UnreadableSignal | None = None
    """A signal that ended this wait earlier, but whose payload the handler could not decode.

    The engine sets that signal aside, and the wait continues until another signal arrives.
    """
    groups: Annotated[tuple[Name, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    """The groups of concurrent branches, such as races, that this wait belongs to.

    When any of these groups ends, the waitpoints that this wait created are closed.
    """
    reopens: bool = False
    """Whether to reopen the waitpoint if the handler created it in advance and it has since been closed.

    The worker sets this flag if an earlier wait on the same waitpoint ended but the handler did not use that
    wait's outcome.
    """
    expires_with: WaitpointId | None = None
    """A published waitpoint that this wait's own waitpoint replaces, and whose lifetime it takes over."""


class QueuedWait(Value):
    """A signal wait that has not been opened yet, because the handler has too many open waits.

    A signal for a queued wait still wakes the handler.
    """

    waitpoint_id: WaitpointId
    signal_name: Name
    timeout_at: TimestampMs | None = None


class HeadroomWait(Value):
    """A wait that ends when a budget has enough headroom for a reservation that it rejected earlier."""

    budget_id: BudgetId
    dimension: Name
    amount: Amount
    until_open: bool = False
    """Whether to wait until the budget's executions can be claimed again, rather than until ``amount`` fits.

    If true, ``dimension`` and ``amount`` are ignored.
    """
    held: Amount = 0
    """The ``OverLimit.held`` of the rejection."""
    other_amounts: Annotated[tuple[WantedAmount, ...], Meta(max_length=DIMENSIONS_MAX)] = ()
    """The reservation's amounts in other dimensions, if the wait ends only when these fit too."""
    is_nested: bool = False
    """Whether an enclosing ``reserve`` block has a reservation in the budget. The wait then goes first."""
    follows_others: bool = False
    """Only in waits that 0.3.0 has stored, and not read."""
    other_budget_ids: tuple[BudgetId, ...] = ()
    """The other budgets in which the reservation is made."""
    all_amounts: Annotated[tuple[WantedAmount, ...], Meta(max_length=DIMENSIONS_MAX + 1)] = ()
    """The amounts for those budgets, including ``requests`` and dimensions that this one lacks."""
    calls: Amount = 1
    """The number of the handler's reservations that wait for these amounts."""

    @property
    def amounts(self) -> dict[str, int]:
        """All amounts that must fit, by dimension."""
        others = {other.dimension: other.amount for other in self.other_amounts}
        return {} if self.until_open else {self.dimension: self.amount, **others}


class BranchesAnswered(Outcome, tag="Answered"):
    """The run was not suspended, and the worker still holds the lease.

    The fields list the waits that have finished. Their outcomes are stored.
    """

    entries: tuple[JournalEntry, ...] = ()
    child_groups: tuple[Ordinal, ...] = ()
    """The awaited child groups whose outcome is now known."""
    headroom: tuple[HeadroomWait, ...] = ()
    """The awaited reservations that now fit within their budgets."""
    due: tuple[WaitpointId, ...] = ()
    """The waitpoint ids of the queued (not yet opened) waits whose signal or timeout has arrived.

    Each of these waits finishes as soon as the worker opens it.
    """
    executions: tuple[ExecutionId, ...] = ()
    """The awaited executions that have ended, or that do not exist in the waiting execution's namespace."""
    values: tuple[AwaitedValue, ...] = ()
    """The awaited replies and notes that are no longer open."""


class BranchesSuspended(Outcome, tag="Suspended"):
    """The run is suspended on all of its waits, and its lease is released."""


SuspendBranchesResult: TypeAlias = BranchesAnswered | BranchesSuspended


class SuspendBranchesArgs(Command[SuspendBranchesResult]):
    """Suspend a run until any of several waits finishes, unless one has already finished."""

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
    """The ids of other executions to wait for.

    The awaited executions are protected from deletion until the waiting execution either ends or is suspended
    again with this command.
    """
    wake_at: TimestampMs | None = None
    """The time at which to resume the handler if none of the waits has finished by then."""
    reason_code: SuspensionReasonCode = SuspensionReasonCode.WAITING_FOR_SIGNAL
    given_up: Annotated[tuple[WaitpointId, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    """The waitpoints to close because the handler has cancelled their waits."""
    keep_lease: bool = False
    """Whether to keep the lease instead of suspending, because other branches are still running.

    The command still opens the waitpoints and reports the waits that have finished.
    """
    is_cached: bool = False
    """Whether the worker keeps the execution's journal in memory, and so should get its next claim."""
    cached_entries: CachedEntries = ()
    """Entries that the worker keeps. If a failover has lost one of them, ``is_cached`` has no effect."""
    values: Annotated[tuple[AwaitedValue, ...], Meta(max_length=AWAITED_EXECUTIONS_MAX)] = ()
    """The replies and notes of ``executions`` that end the wait too."""
    retried_tries: RetriedTries | None = None
    """The failing calls, which replace those that the run lists. None leaves that list as it is."""
    expects_cleanup: bool = False
    """Whether the handler waits where a cancellation runs steps, as inside ``try`` with ``finally``."""
    has_seen_cleanup: bool = False
    """Whether it has made a call there while it unwound for this wait."""
    waiting_calls: WaitingCalls = ()
    """The digests of the steps that wait in such a place, and of their waits, for a rollback's claim."""

    @property
    def is_single_wait(self) -> bool:
        """Whether the command releases the lease and its only wait is a single signal wait."""
        others = self.queued or self.child_groups or self.headroom or self.executions
        return len(self.waits) == 1 and not (others or self.keep_lease) and self.wake_at is None

    def validate(self) -> None:
        """Validate the waits and their resume conditions. Deadlines are not checked here."""
        if not (self.waits or self.queued or self.child_groups or self.headroom or self.executions):
            raise InvalidInput(field="waits", value="()", rule="something to wait for")
        if self.execution_id in self.executions:
            rule = "other executions: one that waits for its own end would wait for ever"
            raise InvalidInput(field="executions", value=self.execution_id, rule=rule, rule_is="condition")
        for wait in self.waits:
            check_matchers(wait.resume_condition)
            validate_composite(wait.resume_condition)
