"""A handler's concurrent waits for signals, children, budget headroom and other executions.

Invariants:

- A wait is identified by its journal key and its waitpoints, regardless of any concurrent waits.
- With several waits, the suspension only wakes the handler, on any signal at any waitpoint or at a deadline.
  Each wait's own condition is evaluated when the handler reaches the wait again. Until then its waitpoints
  stay open and keep their signals.
- With a single wait, the suspension uses that wait's condition, so the signal's commit also writes the
  journal entry. This saves the resumed handler a commit.
"""

from typing import Final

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
from flowfabric.core.commands import RoomWanted
from flowfabric.core.conditions import required_signal_names
from flowfabric.core.events import Family
from flowfabric.core.journal.journal_pointer import journal_pointer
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
    WaitUse,
    budget_identity,
    journal_identity,
    key_for,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.budgets.manage import applies_to, denies, fits, fits_once_settled
from flowfabric.core.rules.budgets.promises import lacking_dimensions, unknown_amounts
from flowfabric.core.rules.executions.delay import WAITING_CHILDREN, yield_lease
from flowfabric.core.rules.journal import GIVEN_UP, has_entries, journal_entry, journal_wait
from flowfabric.core.rules.shared.failing import note_progress, note_wait
from flowfabric.core.rules.shared.fencing import fenced
from flowfabric.core.rules.shared.mailbox import find_mailbox
from flowfabric.core.rules.shared.mailbox_pages import count_by_name
from flowfabric.core.rules.shared.replies import decided_values
from flowfabric.core.rules.shared.transitions import (
    clear_wake_conditions,
    close_waitpoints,
    mark_transition,
    publish,
    remove_blocker,
    reset_lost_leases,
    suspend_attempt,
)
from flowfabric.core.rules.suspensions.payloads import put_aside
from flowfabric.core.rules.suspensions.resume import RESUMED, TIMED_OUT, resume
from flowfabric.core.rules.suspensions.suspend import (
    BLOCKING_REASON_OF,
    apply_early_signals,
    open_fresh,
    require_matching_keys,
    suspension_deadline,
    unreadable_signal,
    use_pending,
)
from flowfabric.core.rules.suspensions.waitpoints import (
    current_lifetime,
    find_waitpoint,
    open_waitpoints,
    reopen_waitpoint,
    store_wait_request,
)
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import BlockerKind
lazy from flowfabric.core.work import Work

HEADROOM: Final = "headroom"
EXECUTIONS: Final = "executions"

KEEP_SIGNALS: Final = ResumePolicy(
    consume_matched_signals=False, retain_signal_buffer_until_closed=True, close_waitpoint_on_resume=False
)

_encode = msgspec.msgpack.Encoder().encode


class NotFlagged(Exception):
    """Raised when a handler waits for other executions whose ``is_awaited`` flag is not set yet.

    The engine sets the flag on those executions and retries the command.
    """

    def __init__(self, execution_ids: list[str]) -> None:
        super().__init__(*execution_ids)
        self.execution_ids = execution_ids


def _branch_keys(args: SuspendBranchesArgs) -> tuple[Key, ...]:
    """Return the record keys to prefetch for ``suspend_branches``.

    The keys of journal entries assume that the execution is still in its first journal generation, as most
    executions are.
    """
    execution_id, is_single = args.execution_id, args.is_single_wait
    return (
        *([key_for(Keyring, KEYRING_ID)] if args.waits else []),
        *(key_for(ChildGroup, f"{execution_id}/{group}") for group in args.child_groups),
        *(
            key_for(Waitpoint, f"{execution_id}/{binding.waitpoint_id}")
            for wait in args.waits
            for binding in wait.waitpoints
        ),
        *(
            key_for(JournalRecord, journal_identity(execution_id, 0, wait.name, wait.ordinal))
            for wait in args.waits
        ),
        *(
            [key_for(Suspension, f"{execution_id}/{args.waits[0].waitpoints[0].waitpoint_id}")]
            if is_single
            else []
        ),
    )


def _new_keys(args: SuspendBranchesArgs) -> tuple[Key, ...]:
    """Return the keys of the records that the command will probably create, if it has a single wait.

    These records already exist only if an earlier run of the handler reached the same wait.
    """
    if not args.is_single_wait or not isinstance(args.waits[0].waitpoints[0], FreshWaitpoint):
        return ()
    return _branch_keys(args)[1:]


@rule(SuspendBranchesArgs, reads=_branch_keys, creates=_new_keys)
def suspend_branches(work: Work, args: SuspendBranchesArgs) -> SuspendBranchesResult:
    """Suspend an execution on several waits at once, unless one of them is already satisfied.

    For a wait that has already ended, the result contains the stored journal entry.

    Raises:
        AlreadySuspended: the execution is already suspended.
        ExecutionNotActive, LeaseRevoked, StaleLease: see ``fenced``.
        WaitpointNotFound, WaitpointNotPending, PendingWaitpointExpired, WaitpointNotTokenBound,
        WaitpointAlreadyExists, LimitExceeded, HmacSecretNotInitialized, InvalidSecret: a waitpoint cannot be
            used or opened.
        NotFlagged: see ``core.rules.waiters``.
    """
    execution = work.execution(args.execution_id)
    if execution.phase is LifecyclePhase.SUSPENDED:
        raise errors.AlreadySuspended(execution_id=args.execution_id)
    lease, _ = fenced(work, execution, args.fence, attempt_index=args.attempt_index)
    before = execution.open_waitpoint_ids
    execution = work.edit(execution)
    execution.last_mutation_at = work.now
    close_waitpoints(work, execution, args.given_up, GIVEN_UP)
    finished: list[JournalRecord] = []
    waiting: list[Waitpoint] = []
    for wait in args.waits:
        draft = _draft_suspension(work, execution, wait)
        entry = _entry(work, execution, wait) or _end_or_wait(work, execution, wait, draft, waiting)
        if entry is not None:
            finished.append(entry)
    decided = tuple(group for group in args.child_groups if child_group(work, execution, group).is_decided)
    fitting = tuple(wanted for wanted in args.headroom if has_headroom(work, execution, wanted))
    due = _ready_waits(work, execution, args.queued) if args.queued else ()
    ended = ended_executions(work, execution, args.executions)
    values = decided_values(work, execution, args.values) if args.values else ()
    if finished or due or decided or fitting or ended or values or args.keep_lease:
        for waitpoint in waiting:
            waitpoint.state = WaitpointState.PENDING
        if is_news := args.expects_cleanup and not execution.expects_cleanup:
            execution.expect_cleanup(is_expected=True)
        if not (finished or work.events or is_news) and execution.open_waitpoint_ids == before:
            # Nothing has changed, so discard the edit. Otherwise every poll would write the execution.
            work.discard()
        return BranchesAnswered(
            entries=tuple(map(journal_entry, finished)),
            child_groups=decided,
            headroom=fitting,
            due=due,
            executions=ended,
            values=values,
        )
    _require_flags(work, args)
    note_wait(work, execution, args.retried_tries)
    if waiting:
        is_single = args.is_single_wait and not is_approval(waiting[0])
        suspension = _single_wait_suspension(work, execution, draft, waiting) if is_single else None
        _suspend(work, execution, args, waiting, suspension or _wake_on_any(work, execution, args, waiting))
        execution.awaited_signals = tuple(dict.fromkeys(wait.signal_name for wait in args.queued))
    else:
        reset_lost_leases(execution)
        note_progress(work, execution)
        yield_lease(work, execution, WAITING_CHILDREN, _blocker(work, args))
    execution.expect_cleanup(is_expected=args.expects_cleanup, is_seen=args.has_seen_cleanup)
    execution.waiting_calls = execution.waiting_calls if execution.rollback else args.waiting_calls
    if args.is_cached and has_entries(work, execution, args.cached_entries):
        execution.cached_by = lease.worker_instance_id
    execution.awaited_groups = args.child_groups
    _await_headroom(work, execution, args.headroom)
    execution.awaited_executions = execution.retained_executions = args.executions
    execution.awaited_values = args.values
    execution.needs_format_5 |= bool(args.values)
    # A concurrent commit that frees headroom or ends an awaited execution cannot see this wait yet, so queue
    # a message that checks the condition again.
    for about, wanted in ((HEADROOM, args.headroom), (EXECUTIONS, args.executions)):
        if wanted:
            cause = f"{about}/{execution.lease_epoch}"
            work.add(Message(execution_id=execution.execution_id, about=about, cause=cause, due_at=work.now))
    return BranchesSuspended()


def _await_headroom(work: Work, execution: Execution, headroom: tuple[HeadroomWait, ...]) -> None:
    execution.awaited_headroom = headroom
    for wait in headroom:
        execution.note_budget_wait(wait.budget_id, work.now)


def _require_flags(work: Work, args: SuspendBranchesArgs) -> None:
    asked = {value.execution_id for value in args.values}
    if unflagged := [
        other.execution_id
        for other in work.read_all(Execution, args.executions, unchecked=True)
        if other is not None
        and not (other.has_value_waiters if other.execution_id in asked else other.is_awaited)
    ]:
        raise NotFlagged(unflagged)


def wake(work: Work, execution: Execution, cause: str) -> None:
    """Wake a waiting handler for a cause other than a signal. ``execution`` must be an editable copy."""
    awaited_headroom = execution.awaited_headroom
    clear_wake_conditions(execution)
    if execution.phase is LifecyclePhase.SUSPENDED:
        resume(work, execution, RESUMED, cause=cause)
    elif execution.blockers:
        remove_blocker(execution, BlockerKind.CHILDREN)
        if awaited_headroom:
            remove_blocker(execution, BlockerKind.BUDGET)
        mark_transition(work, execution)


def child_group(work: Work, parent: Execution, first: int) -> ChildGroup:
    """Return the parent's child group whose first child has the number ``first``."""
    group = work.read(ChildGroup, f"{parent.execution_id}/{first}")
    if group is None:
        raise errors.InvalidInput(field="group", value=first, rule="a group of children of this execution")
    return group


def has_headroom(work: Work, execution: Execution, wanted: HeadroomWait) -> bool:
    """Return whether an execution that is waiting for budget headroom should try again.

    The commit does not check the versions of the budget's records, because they change frequently.
    """
    identity = budget_identity(wanted.budget_id)
    work.load(key_for(Budget, identity), key_for(BudgetUsage, identity))
    budget, usage = work.read_unchecked(Budget, identity), work.read_unchecked(BudgetUsage, identity)
    if budget is None or usage is None or not applies_to(budget, execution):
        return True
    if budget.per_ms and usage.sharing is not None:
        return budget.hold_end(work.now) is None
    if budget.per_ms and not denies(budget, execution, wanted.dimension, wanted.amount):
        amounts = wanted.amounts or unknown_amounts(budget)
        request = RoomWanted(
            execution_id=execution.execution_id,
            amounts=amounts,
            is_nested=wanted.is_nested,
            is_returning=execution.has_waited_for_other_budget(budget.budget_id),
        )
        return not lacking_dimensions(budget, usage, request, work.now)
    if wanted.until_open:
        return budget.closed_at is None
    # A budget is split only while every amount that it has made an execution wait for fits.
    if usage.sharing is not None or denies(budget, execution, wanted.dimension, wanted.amount):
        return True
    is_refused = not fits_once_settled(budget, usage, wanted.dimension, wanted.amount + wanted.held)
    if is_refused and budget.on_hard_limit is OnHardLimit.CANCEL:
        return True
    return fits(budget, usage.usage, wanted.dimension, wanted.amount)


def ended_executions(work: Work, waiter: Execution, execution_ids: tuple[str, ...]) -> tuple[str, ...]:
    """Return the ids of the executions that have ended or are not visible to the waiter.

    The commit does not check the versions of these executions.
    """
    executions = work.read_all(Execution, execution_ids, unchecked=True)
    return tuple(
        execution_id
        for execution_id, execution in zip(execution_ids, executions, strict=True)
        if execution is None or execution.namespace != waiter.namespace or is_terminal(execution)
    )


def _ready_waits(work: Work, execution: Execution, queued: tuple[QueuedWait, ...]) -> tuple[str, ...]:
    """Return the waitpoint ids of the queued waits that already have a signal or have timed out.

    A wait is queued if the handler has more concurrent waits than one command can open.
    """
    kept = count_by_name(find_mailbox(work, execution), reserved=False)
    opened = open_waitpoints(work, execution.execution_id, execution.open_waitpoint_ids)
    received = {
        (waitpoint.waitpoint_id, signal.signal_name) for waitpoint in opened for signal in waitpoint.buffered
    }
    due = []
    for wait in queued:
        kept[wait.signal_name] -= 1
        has_signal = kept[wait.signal_name] >= 0 or (wait.waitpoint_id, wait.signal_name) in received
        if has_signal or (wait.timeout_at is not None and wait.timeout_at <= work.now):
            due.append(wait.waitpoint_id)
    return tuple(due[:BRANCH_WAITS_MAX])


def _blocker(work: Work, args: SuspendBranchesArgs) -> Blocker:
    """Return the blocker for an execution that waits only for children, executions or budget headroom."""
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
    awaited = "a reply or a note" if args.values else "the end"
    return Blocker(
        kind=BlockerKind.CHILDREN,
        reason=BlockingReason.WAITING_FOR_CHILDREN,
        detail=f"waits for {awaited} of {args.executions[0]}" if args.executions else "",
        until_ms=args.wake_at,
    )


def _entry(work: Work, execution: Execution, wait: BranchWait) -> JournalRecord | None:
    generation = execution.journal_generation
    identity = journal_identity(execution.execution_id, generation, wait.name, wait.ordinal)
    return work.read_new(JournalRecord, identity)


def _draft_suspension(work: Work, execution: Execution, wait: BranchWait) -> Suspension:
    """Build a temporary, unsaved suspension record, used to evaluate one wait's resume condition."""
    return Suspension(
        execution_id=execution.execution_id,
        suspension_id="",
        last_round=execution.restart_count,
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
    work: Work, execution: Execution, wait: BranchWait, draft: Suspension, waiting: list[Waitpoint]
) -> JournalRecord | None:
    """If a wait has ended, write its outcome to the journal and return the journal entry.

    Otherwise add the wait's waitpoints to ``waiting``, and return None.
    """
    if wait.instead_of is not None:
        _put_unreadable_aside(work, execution, wait.instead_of, wait.waitpoints[0], draft)
    waitpoints = []
    for binding in wait.waitpoints:
        waitpoint = _open_waitpoint(work, execution, binding, draft, reopens=wait.reopens)
        waitpoint.state = WaitpointState.ACTIVE
        waitpoints.append(waitpoint)
        if wait.expires_with and waitpoint.lifetime is None:
            replaced = find_waitpoint(work, execution.execution_id, wait.expires_with)
            if replaced is not None and (lifetime := current_lifetime(work, execution, replaced)):
                waitpoint.lifetime = work.edit(replaced).lifetime = lifetime
    deadline = _earliest(draft.timeout_at, _end_of_lifetimes(waitpoints))
    for binding, waitpoint in zip(wait.waitpoints, waitpoints, strict=True):
        store_wait_request(work, waitpoint, binding, replace(draft, timeout_at=deadline))
        known = waitpoint.wait
        is_continued = known is not None and (known.name, known.ordinal) == (wait.name, wait.ordinal)
        since = known.since if known is not None and is_continued else work.now
        waitpoint.wait = WaitUse(wait.name, wait.ordinal, since, deadline)
        waitpoint.required_signal_names = required_signal_names(
            wait.resume_condition, waitpoint.waitpoint_key
        )
        if not isinstance(binding, UsePendingWaitpoint):
            waitpoint.groups = wait.groups
    require_matching_keys(wait.resume_condition, waitpoints)
    # A signal from before the wait began always counts, even with a timeout of zero.
    until = None if deadline is None else max(deadline, since)
    if apply_early_signals(work, execution, draft, waitpoints, until) is None:
        if deadline is None or deadline > work.now:
            waiting += waitpoints
            return None
        draft.close_reason = TIMED_OUT
    is_checked = all(waitpoint.payload_schema for waitpoint in waitpoints)
    journal_wait(work, execution, draft, waitpoints, is_checked=is_checked)
    # Keep the signals that this wait did not use, so that later waits can receive them.
    for waitpoint in waitpoints:
        waitpoint.state = WaitpointState.PENDING
        waitpoint.buffered = tuple(
            signal for signal in waitpoint.buffered if signal.sequence not in draft.satisfier_signals
        )
    ids = tuple(waitpoint.waitpoint_id for waitpoint in waitpoints)
    close_waitpoints(work, execution, ids, draft.close_reason or RESUMED)
    execution.published_waitpoint_ids = tuple(
        published_id for published_id in execution.published_waitpoint_ids if published_id not in ids
    )
    return _entry(work, execution, wait)


def _end_of_lifetimes(waitpoints: list[Waitpoint]) -> int | None:
    """Return the time from which none of a wait's waitpoints accepts an answer, if there is one."""
    ends = [waitpoint.lifetime.ends_at for waitpoint in waitpoints if waitpoint.lifetime is not None]
    return max(ends) if len(ends) == len(waitpoints) else None


def _earliest(*instants: int | None) -> int | None:
    return min((instant for instant in instants if instant is not None), default=None)


def _put_unreadable_aside(
    work: Work,
    execution: Execution,
    unreadable: UnreadableSignal,
    binding: WaitpointBinding,
    draft: Suspension,
) -> None:
    """Set aside a signal that the handler could not decode, so that it can wait for another signal."""
    signal = unreadable_signal(work, execution, unreadable, draft)
    waitpoint = find_waitpoint(work, execution.execution_id, binding.waitpoint_id)
    if signal is None or (waitpoint is not None and waitpoint.state != WaitpointState.CLOSED):
        return
    put_aside(work, execution, signal, unreadable.reason)
    if waitpoint is not None:
        reopen_waitpoint(work, execution, waitpoint)


def _open_waitpoint(
    work: Work, execution: Execution, binding: WaitpointBinding, draft: Suspension, *, reopens: bool
) -> Waitpoint:
    """Return an editable copy of a wait's waitpoint, creating the waitpoint if it does not exist yet."""
    existing = find_waitpoint(work, execution.execution_id, binding.waitpoint_id)
    is_published = isinstance(binding, UsePendingWaitpoint)
    is_closed = existing is not None and existing.state == WaitpointState.CLOSED
    if (
        existing is not None
        and is_closed
        and (reopens or not is_published or existing.close_reason == TIMED_OUT)
    ):
        existing = reopen_waitpoint(work, execution, existing)
    if isinstance(binding, UsePendingWaitpoint):
        return use_pending(work, execution, binding, draft)[0]
    return open_fresh(work, execution, binding)[0] if existing is None else work.edit(existing)


def _single_wait_suspension(
    work: Work, execution: Execution, draft: Suspension, waitpoints: list[Waitpoint]
) -> Suspension:
    """Turn a draft suspension into the real suspension of an execution that has only one wait.

    Signals that have already met part of the resume condition still count towards it.
    """
    draft.policy = _encode(ResumePolicy())
    draft.timeout_at, draft.timeout_behavior = suspension_deadline(
        work, execution, draft.timeout_at, TimeoutBehavior.AUTO_RESUME_WITH_TIMEOUT_SIGNAL
    )
    if (deadline := _earliest(draft.timeout_at, _end_of_lifetimes(waitpoints))) != draft.timeout_at:
        draft.timeout_at, draft.timeout_behavior = deadline, TimeoutBehavior.AUTO_RESUME_WITH_TIMEOUT_SIGNAL
    for waitpoint in waitpoints:
        waitpoint.buffered = ()
    return draft


def _wake_on_any(
    work: Work, execution: Execution, args: SuspendBranchesArgs, waitpoints: list[Waitpoint]
) -> Suspension:
    """Build a suspension that ends on a signal at any of the waitpoints, or at the earliest deadline."""
    keys = tuple(dict.fromkeys(waitpoint.waitpoint_key for waitpoint in waitpoints))
    any_signal = Count(n=1, count_kind=CountKind.DISTINCT_SIGNALS, waitpoints=keys)
    instants = [
        args.wake_at,
        *(waitpoint.wait.timeout_at for waitpoint in waitpoints if waitpoint.wait is not None),
        *(wait.timeout_at for wait in args.queued),
    ]
    return replace(
        _draft_suspension(work, execution, args.waits[0]),
        condition=_encode(Composite(body=any_signal)),
        timeout_at=_earliest(*instants),
        continuation_metadata_pointer=None,
    )


def _suspend(
    work: Work,
    execution: Execution,
    args: SuspendBranchesArgs,
    waitpoints: list[Waitpoint],
    suspension: Suspension,
) -> None:
    """Store the suspension, link its waitpoints, and release the lease."""
    # For a single wait, the suspension gets the id of its waitpoint, so that the rule that delivers a signal
    # can load both records together. See ``first_wait_id``.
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
