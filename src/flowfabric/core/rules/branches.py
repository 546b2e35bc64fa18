"""The waits of a handler: signals, children, budget headroom and other executions, any number at once.

The rules this module keeps:

- A wait is identified by its place in the journal and by its waitpoints, however many waits are beside it.
- With several waits, the suspension only says what wakes the handler: any signal at any of the waitpoints, or
  an instant. The wait's own condition is evaluated when the handler comes back to it. Until then the
  waitpoints stay open with their signals.
- With a single wait, the suspension has that wait's condition, so the signal's commit also writes the journal
  entry. This saves the resumed handler a commit.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.branches import (
    BranchesAnswered,
    BranchesSuspended,
    BranchWait,
    HeadroomWait,
    QueuedWait,
    SuspendBranchesArgs,
    SuspendBranchesResult,
)
from flowfabric.contracts.budgets import OnHardLimit
from flowfabric.contracts.conditions import Composite, Count, CountKind
from flowfabric.contracts.journal import JournalKind
from flowfabric.contracts.limits import BRANCH_WAITS_MAX
from flowfabric.contracts.policy import TimeoutBehavior
from flowfabric.contracts.states import BlockingReason, LifecyclePhase, WaitpointState
from flowfabric.contracts.suspensions import (
    FreshWaitpoint,
    ResumePolicy,
    SuspensionRequester,
    UnreadableSignal,
    UsePendingWaitpoint,
    WaitpointBinding,
)
from flowfabric.core.conditions import required_signal_names
from flowfabric.core.events import Family
from flowfabric.core.journal_pointer import journal_pointer
from flowfabric.core.questions import is_approval
from flowfabric.core.records import (
    KEYRING_ID,
    Blocker,
    Budget,
    BudgetUsage,
    ChildGroup,
    Execution,
    JournalRecord,
    Key,
    Keyring,
    Message,
    Suspension,
    Waitpoint,
    budget_identity,
    journal_identity,
    key_for,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.budgets.manage import counts_for, fits, fits_once_settled
from flowfabric.core.rules.executions.delay import WAITING_CHILDREN, give_lease_up
from flowfabric.core.rules.journal import GIVEN_UP, journal_entry, journal_wait
from flowfabric.core.rules.shared.fencing import fenced
from flowfabric.core.rules.shared.mailbox import find_mailbox
from flowfabric.core.rules.shared.transitions import (
    close_waitpoints,
    forget_awaited,
    forget_losses,
    mark_transition,
    publish,
    remove_blocker,
    suspend_attempt,
)
from flowfabric.core.rules.suspensions.payloads import put_aside
from flowfabric.core.rules.suspensions.resume import RESUMED, TIMED_OUT, resume
from flowfabric.core.rules.suspensions.suspend import (
    BLOCKING_REASON_OF,
    apply_early_signals,
    open_fresh,
    require_fitting_keys,
    suspension_deadline,
    unreadable_signal,
    use_pending,
)
from flowfabric.core.rules.suspensions.waitpoints import ask_at, find_waitpoint, open_again, open_waitpoints
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import BlockerKind

if TYPE_CHECKING:
    from flowfabric.core.work import Work

HEADROOM: Final = "headroom"
EXECUTIONS: Final = "executions"

KEEP_SIGNALS: Final = ResumePolicy(
    consume_matched_signals=False, retain_signal_buffer_until_closed=True, close_waitpoint_on_resume=False
)

_encode = msgspec.msgpack.Encoder().encode


class NotFlagged(Exception):
    """These executions have to be flagged as awaited first. The engine does that, and asks again."""

    def __init__(self, execution_ids: list[str]) -> None:
        super().__init__(*execution_ids)
        self.execution_ids = execution_ids


def _branch_keys(args: SuspendBranchesArgs) -> tuple[Key, ...]:
    """What the rule is sure to read. Nearly always the journal is in its first generation."""
    place, is_single = args.execution_id, args.is_single_wait
    return (
        *([key_for(Keyring, KEYRING_ID)] if args.waits else []),
        *(key_for(ChildGroup, f"{place}/{group}") for group in args.child_groups),
        *(
            key_for(Waitpoint, f"{place}/{one.waitpoint_id}")
            for wait in args.waits
            for one in wait.waitpoints
        ),
        *(key_for(JournalRecord, journal_identity(place, 0, wait.name, wait.ordinal)) for wait in args.waits),
        *([key_for(Suspension, f"{place}/{args.waits[0].waitpoints[0].waitpoint_id}")] if is_single else []),
    )


def _new_keys(args: SuspendBranchesArgs) -> tuple[Key, ...]:
    """The records of a single wait, which are new unless the handler has waited there before."""
    if not args.is_single_wait or not isinstance(args.waits[0].waitpoints[0], FreshWaitpoint):
        return ()
    return _branch_keys(args)[1:]


@rule(SuspendBranchesArgs, reads=_branch_keys, creates=_new_keys)
def suspend_branches(work: Work, args: SuspendBranchesArgs) -> SuspendBranchesResult:
    """Let an execution wait for several things, unless something has come for one of them.

    Asked again for a wait that is over, it gives the entry that is on record.

    Raises:
        AlreadySuspended: the execution waits already.
        ExecutionNotActive, LeaseRevoked, StaleLease: see ``fenced``.
        WaitpointNotFound, WaitpointNotPending, PendingWaitpointExpired, WaitpointNotTokenBound,
        WaitpointAlreadyExists, LimitExceeded, HmacSecretNotInitialized, InvalidSecret: a waitpoint
            cannot be used, or not be opened.
        NotFlagged: see ``core.rules.waiters``.
    """
    execution = work.execution(args.execution_id)
    if execution.phase is LifecyclePhase.SUSPENDED:
        raise errors.AlreadySuspended(execution_id=args.execution_id)
    fenced(work, execution, args.fence, attempt_index=args.attempt_index)
    before = execution.open_waitpoint_ids
    execution = work.edit(execution)
    execution.last_mutation_at = work.now
    close_waitpoints(work, execution, args.given_up, GIVEN_UP)
    over: list[JournalRecord] = []
    waiting: list[Waitpoint] = []
    for wait in args.waits:
        episode = _episode(work, execution, wait)
        entry = _entry(work, execution, wait) or _end_or_wait(work, execution, wait, episode, waiting)
        if entry is not None:
            over.append(entry)
    decided = tuple(group for group in args.child_groups if child_group(work, execution, group).is_decided)
    fitting = tuple(wanted for wanted in args.headroom if has_headroom(work, execution, wanted))
    due = _due(work, execution, args.queued) if args.queued else ()
    ended = ended_executions(work, execution, args.executions)
    if over or due or decided or fitting or ended or args.keep_lease:
        for waitpoint in waiting:
            waitpoint.state = WaitpointState.PENDING
        if not (over or work.events) and execution.open_waitpoint_ids == before:
            work.discard()  # whoever looks again and again need not write each time
        return BranchesAnswered(
            entries=tuple(map(journal_entry, over)),
            child_groups=decided,
            headroom=fitting,
            due=due,
            executions=ended,
        )
    awaited = work.read_all(Execution, args.executions, unchecked=True)
    if unflagged := [one.execution_id for one in awaited if one is not None and not one.is_awaited]:
        raise NotFlagged(unflagged)
    if waiting:
        is_single = args.is_single_wait and not is_approval(waiting[0])
        suspension = _own_suspension(work, execution, episode, waiting) if is_single else None
        _suspend(work, execution, args, waiting, suspension or _wake_on_any(work, execution, args, waiting))
        execution.awaited_signals = tuple(dict.fromkeys(wait.signal_name for wait in args.queued))
    else:
        forget_losses(execution)
        give_lease_up(work, execution, WAITING_CHILDREN, _blocker(work, args))
    execution.awaited_groups, execution.awaited_headroom = args.child_groups, args.headroom
    execution.awaited_executions = execution.retained_executions = args.executions
    # Whoever frees an amount or ends before this commit does not see the wait yet, so a message looks again.
    for about, wanted in ((HEADROOM, args.headroom), (EXECUTIONS, args.executions)):
        if wanted:
            cause = f"{about}/{execution.lease_epoch}"
            work.add(Message(execution_id=execution.execution_id, about=about, cause=cause, due_at=work.now))
    return BranchesSuspended()


def wake(work: Work, execution: Execution, cause: str) -> None:
    """Let a handler go on, because something else than a signal has ended a wait. ``execution`` is a copy."""
    awaited_headroom = execution.awaited_headroom
    forget_awaited(execution)
    if execution.phase is LifecyclePhase.SUSPENDED:
        resume(work, execution, RESUMED, cause=cause)
    elif execution.blockers:
        remove_blocker(execution, BlockerKind.CHILDREN)
        if awaited_headroom:
            remove_blocker(execution, BlockerKind.BUDGET)
        mark_transition(work, execution)


def child_group(work: Work, parent: Execution, first: int) -> ChildGroup:
    """The group of children that begins with this number."""
    group = work.read(ChildGroup, f"{parent.execution_id}/{first}")
    if group is None:
        raise errors.InvalidInput(field="group", value=first, rule="a group of children of this execution")
    return group


def has_headroom(work: Work, execution: Execution, wanted: HeadroomWait) -> bool:
    """Whether it is worth asking the budget again. The commit does not rest on its busy counters."""
    identity = budget_identity(wanted.budget_id)
    work.load(key_for(Budget, identity), key_for(BudgetUsage, identity))
    budget, usage = work.read_unchecked(Budget, identity), work.read_unchecked(BudgetUsage, identity)
    if budget is None or usage is None or not counts_for(budget, execution):
        return True
    if wanted.until_open:
        return budget.closed_at is None
    is_refused = not fits_once_settled(budget, usage, wanted.dimension, wanted.amount)
    if is_refused and budget.on_hard_limit is OnHardLimit.CANCEL:
        return True
    return fits(budget, usage.usage, wanted.dimension, wanted.amount)


def ended_executions(work: Work, waiter: Execution, execution_ids: tuple[str, ...]) -> tuple[str, ...]:
    """Those that have ended or do not exist for the waiter. The commit does not rest on their records."""
    found = work.read_all(Execution, execution_ids, unchecked=True)
    return tuple(
        execution_id
        for execution_id, one in zip(execution_ids, found, strict=True)
        if one is None or one.namespace != waiter.namespace or is_terminal(one)
    )


def _due(work: Work, execution: Execution, queued: tuple[QueuedWait, ...]) -> tuple[str, ...]:
    """The waitpoints of the queued waits that would be over at once."""
    mailbox = find_mailbox(work, execution)
    kept = Counter(
        signal.signal_name for signal in (mailbox.buffered if mailbox else ()) if not signal.only_for
    )
    opened = open_waitpoints(work, execution.execution_id, execution.open_waitpoint_ids)
    received = {(one.waitpoint_id, signal.signal_name) for one in opened for signal in one.buffered}
    due = []
    for wait in queued:
        kept[wait.signal_name] -= 1
        has_signal = kept[wait.signal_name] >= 0 or (wait.waitpoint_id, wait.signal_name) in received
        if has_signal or (wait.timeout_at is not None and wait.timeout_at <= work.now):
            due.append(wait.waitpoint_id)
    return tuple(due[:BRANCH_WAITS_MAX])


def _blocker(work: Work, args: SuspendBranchesArgs) -> Blocker:
    """What holds an execution that waits for no signal."""
    if not (args.child_groups or args.executions):
        wanted = args.headroom[0]
        budget = work.read_unchecked(Budget, budget_identity(wanted.budget_id))
        name = (budget and budget.name) or wanted.budget_id
        lacking = "more work" if wanted.until_open else f"{wanted.amount} more {wanted.dimension}"
        return Blocker(
            kind=BlockerKind.BUDGET,
            reason=BlockingReason.WAITING_FOR_BUDGET,
            detail=f"budget {name} has no room for {lacking}",
            until_ms=args.wake_at,
        )
    return Blocker(
        kind=BlockerKind.CHILDREN,
        reason=BlockingReason.WAITING_FOR_CHILDREN,
        detail=f"waits for the end of {args.executions[0]}" if args.executions else "",
        until_ms=args.wake_at,
    )


def _entry(work: Work, execution: Execution, wait: BranchWait) -> JournalRecord | None:
    generation = execution.journal_generation
    identity = journal_identity(execution.execution_id, generation, wait.name, wait.ordinal)
    return work.read_new(JournalRecord, identity)


def _episode(work: Work, execution: Execution, wait: BranchWait) -> Suspension:
    """An unsaved suspension in which one wait's condition is evaluated."""
    return Suspension(
        execution_id=execution.execution_id,
        suspension_id="",
        namespace=execution.namespace,
        lane_id=execution.lane_id,
        attempt_index=0,
        waitpoint_ids=(),
        waitpoint_keys=(),
        reason_code="",
        requested_by=SuspensionRequester.WORKER,
        condition=_encode(wait.resume_condition),
        policy=_encode(KEEP_SIGNALS),
        created_at=work.now,
        timeout_at=wait.timeout_at,
        timeout_behavior=TimeoutBehavior.AUTO_RESUME_WITH_TIMEOUT_SIGNAL,
        continuation_metadata_pointer=journal_pointer(JournalKind.WAIT, wait.ordinal, wait.name),
    )


def _end_or_wait(
    work: Work, execution: Execution, wait: BranchWait, episode: Suspension, waiting: list[Waitpoint]
) -> JournalRecord | None:
    """Record how a wait has ended, or have its waitpoints wait if neither signals nor time have ended it."""
    if wait.instead_of is not None:
        _put_unreadable_aside(work, execution, wait.instead_of, wait.waitpoints[0], episode)
    waitpoints = []
    for binding in wait.waitpoints:
        waitpoint = _open(work, execution, binding, episode, reopens=wait.reopens)
        waitpoint.state = WaitpointState.ACTIVE
        ask_at(work, waitpoint, binding, episode)
        waitpoint.required_signal_names = required_signal_names(
            wait.resume_condition, waitpoint.waitpoint_key
        )
        if not isinstance(binding, UsePendingWaitpoint):
            waitpoint.groups = wait.groups
        waitpoints.append(waitpoint)
    require_fitting_keys(wait.resume_condition, waitpoints)
    if apply_early_signals(work, execution, episode, waitpoints) is None:
        if episode.timeout_at is None or episode.timeout_at > work.now:
            waiting += waitpoints
            return None
        episode.close_reason = TIMED_OUT
    is_checked = all(waitpoint.payload_schema for waitpoint in waitpoints)
    journal_wait(work, execution, episode, is_checked=is_checked)
    for waitpoint in waitpoints:  # what this wait has not used is kept for another one
        waitpoint.state = WaitpointState.PENDING
        waitpoint.buffered = tuple(
            signal for signal in waitpoint.buffered if signal.sequence not in episode.satisfier_signals
        )
    ids = tuple(waitpoint.waitpoint_id for waitpoint in waitpoints)
    close_waitpoints(work, execution, ids, episode.close_reason or RESUMED)
    execution.published_waitpoint_ids = tuple(
        found for found in execution.published_waitpoint_ids if found not in ids
    )
    return _entry(work, execution, wait)


def _put_unreadable_aside(
    work: Work,
    execution: Execution,
    unreadable: UnreadableSignal,
    binding: WaitpointBinding,
    episode: Suspension,
) -> None:
    """Put the signal aside that has ended the wait before, when its successor begins."""
    signal = unreadable_signal(work, execution, unreadable, episode)
    waitpoint = find_waitpoint(work, execution.execution_id, binding.waitpoint_id)
    if signal is None or (waitpoint is not None and waitpoint.state != WaitpointState.CLOSED):
        return
    put_aside(work, execution, signal, unreadable.reason)
    if waitpoint is not None:
        open_again(work, execution, waitpoint)


def _open(
    work: Work, execution: Execution, binding: WaitpointBinding, episode: Suspension, *, reopens: bool
) -> Waitpoint:
    """A waitpoint as a copy that may be changed. An earlier run of the handler may have opened it."""
    found = find_waitpoint(work, execution.execution_id, binding.waitpoint_id)
    is_published = isinstance(binding, UsePendingWaitpoint)
    if found is not None and found.state == WaitpointState.CLOSED and (reopens or not is_published):
        found = open_again(work, execution, found)
    if isinstance(binding, UsePendingWaitpoint):
        return use_pending(work, execution, binding, episode)[0]
    return open_fresh(work, execution, binding)[0] if found is None else work.edit(found)


def _own_suspension(
    work: Work, execution: Execution, episode: Suspension, waitpoints: list[Waitpoint]
) -> Suspension:
    """The suspension of a single wait. It takes over the signals that have partly met the condition."""
    episode.policy = _encode(ResumePolicy())
    episode.timeout_at, episode.timeout_behavior = suspension_deadline(
        work, execution, episode.timeout_at, TimeoutBehavior.AUTO_RESUME_WITH_TIMEOUT_SIGNAL
    )
    for waitpoint in waitpoints:
        waitpoint.buffered = ()
    return episode


def _wake_on_any(
    work: Work, execution: Execution, args: SuspendBranchesArgs, waitpoints: list[Waitpoint]
) -> Suspension:
    """A suspension that ends with a signal at any of the waitpoints, or at the earliest instant."""
    keys = tuple(dict.fromkeys(waitpoint.waitpoint_key for waitpoint in waitpoints))
    anything = Count(n=1, count_kind=CountKind.DISTINCT_SIGNALS, waitpoints=keys)
    instants = [
        args.wake_at,
        *(wait.timeout_at for wait in args.waits),
        *(wait.timeout_at for wait in args.queued),
    ]
    return replace(
        _episode(work, execution, args.waits[0]),
        condition=_encode(Composite(body=anything)),
        timeout_at=min((instant for instant in instants if instant is not None), default=None),
        continuation_metadata_pointer=None,
    )


def _suspend(
    work: Work,
    execution: Execution,
    args: SuspendBranchesArgs,
    waitpoints: list[Waitpoint],
    suspension: Suspension,
) -> None:
    """Release the lease until the suspension ends."""
    # With the id of its waitpoint, a sender can load both together; see ``first_wait_id``.
    own_id = waitpoints[0].waitpoint_id
    is_free = args.is_single_wait and work.read(Suspension, f"{execution.execution_id}/{own_id}") is None
    suspension_id = suspension.suspension_id = own_id if is_free else args.suspension_id
    suspension.attempt_index, suspension.reason_code = args.attempt_index, args.reason_code
    suspension.waitpoint_ids = tuple(waitpoint.waitpoint_id for waitpoint in waitpoints)
    suspension.waitpoint_keys = tuple(waitpoint.waitpoint_key for waitpoint in waitpoints)
    work.add(suspension)
    for waitpoint in waitpoints:
        waitpoint.suspension_id = suspension_id
        waitpoint.activated_at = work.now
        waitpoint.expires_at = suspension.timeout_at
    reason = BLOCKING_REASON_OF[args.reason_code]
    suspend_attempt(work, execution, suspension_id, own_id, reason)
    publish(work, execution, Family.EXECUTION, "suspended", suspension_id=suspension_id, reason=reason)
