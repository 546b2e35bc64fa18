"""Submissions that skip, cancel or join the open executions with their lock and kind.

Invariants:

- The execution is created in its lock's partition, so one commit changes it, its input and the ``NewestRun``
  record. A claim and a change of the input conflict on the execution: the change is either in the claimed
  input or in the next execution.
- No submission skips, cancels or joins an execution of another tenant. It queues behind that one.
- A submission that got another id than its own leaves an *alias*, so that it counts once if it is repeated.
- Merging starts no input before its own start time or after its own deadline, and keeps every submission's
  tags and key window. A submission whose other options differ gets another execution; see ``core.merges``.

Scheduled runs, forks and failure hooks may overtake a debounced execution. If ``skip`` returns a child, a
flow member, a scheduled run or one submitted by name, retention does not keep it for the submitting handler.
For a child or a flow member, the skipped submission's key window counts from that submission.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs, ExecutionCreated, ExecutionDuplicate
from flowfabric.contracts.ids import partition_of
from flowfabric.contracts.limits import IDEMPOTENCY_WINDOW_MS, PAYLOAD_BYTES_MAX, SAFE_INTEGER_MAX
from flowfabric.contracts.overlap import OverlapAction, OverlapPolicy
from flowfabric.contracts.states import BlockingReason, LifecyclePhase
from flowfabric.contracts.tenants import TENANT_TAG, tenant_of
from flowfabric.core.commands import NoteJoinedKeyArgs, Overlapped, SubmitOverlappingArgs
from flowfabric.core.filters import OVERLAP, SUPERSEDED_BY, digest
from flowfabric.core.merges import CLOSED, key_window_ms, options_digest, with_key_window, with_tags
from flowfabric.core.payloads.coded_payloads import Parts, coded_header, parts_of, wrap_parts
from flowfabric.core.payloads.payload_marks import array_length, joined_arrays
from flowfabric.core.policies import idempotency_window_ms
from flowfabric.core.records import (
    Dedup,
    Execution,
    Key,
    Lock,
    NewestRun,
    OverlapUse,
    Payload,
    key_for,
    lock_identity,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.corrections import submission_of
from flowfabric.core.rules.executions.cancel import cancel
from flowfabric.core.rules.joined_keys import note_joined_key
from flowfabric.core.rules.lanes import find_lane, under_lane
from flowfabric.core.rules.shared.debounce import (
    EARLIER_RUNS_MAX,
    carried_values,
    debounced_id_of,
    delayed_until,
    last_in_order,
    submission_order,
)
from flowfabric.core.rules.shared.idempotency import recall, remember
from flowfabric.core.rules.shared.inputs import set_input
from flowfabric.core.rules.shared.locks import (
    close_to_submissions,
    is_waiting,
    lock_blocker,
    release_lock,
    request_again,
    waiting_runs,
)
from flowfabric.core.rules.shared.transitions import (
    add_blocker,
    mark_due,
    mark_transition,
    remove_blocker,
    time_blocker,
)
from flowfabric.core.rules.submissions import (
    add_execution,
    deadline_of,
    find_existing,
    keep_for_submitter,
    request_digest,
    require_open_lane,
    require_reserved,
    require_same_tenant,
    start_time,
)
from flowfabric.core.state import is_terminal, public_state
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.core.work import Work

ALIASES: Final = "/overlap"
"""The suffix of a lock's scope for aliases."""
CANCELLED_AT_ONCE: Final = 32
CLOCK_LAG_MS: Final = 1_000
"""The time allowed between a submitter's reading of the clock and its commit. More only costs another run."""
DEADLINE_SLOTS: Final = 4
"""The number of batches that are open at once and differ only in their deadlines."""


def superseded_by(execution_id: str) -> str:
    """Return the reason for a cancellation by a newer submission."""
    return SUPERSEDED_BY + execution_id


def _lock_id(args: CreateExecutionArgs) -> str:
    return lock_identity(args.namespace, args.lock or "")


def _own_id(args: CreateExecutionArgs) -> str:
    """Return the submission's id, moved to the partition of its lock."""
    return f"{_lock_id(args).rpartition(':')[0]}:{args.execution_id.rpartition(':')[2]}"


def _newest_ids(args: CreateExecutionArgs, now: int) -> list[str]:
    """Return the identities of the ``NewestRun`` records that a submission looks at, its own first.

    Each set of options has its own open batch, and so has each period of start times. Neighbouring periods
    are included, so that their boundaries separate no submissions. Debounced runs share one record whatever
    their options and tenants are, because they must stay in order. For each tenant, ``cancel`` has a record
    for each set of carried values, and ``skip`` one for all; each also looks at the other's.
    """
    policy, kind, carried = args.overlap, args.execution_kind, _carried(args, args.tags)
    if policy is None or policy.action not in (OverlapAction.DEBOUNCE, OverlapAction.BATCH):
        scope = [kind, TENANT_TAG, tenant] if (tenant := tenant_of(args.tags)) else [kind]
        shared = f"{_lock_id(args)}/{digest(*scope)}"
        if policy is None or not carried:
            return [shared]
        apart = f"{_lock_id(args)}/{digest(*scope, OverlapAction.CANCEL, repr(carried))}"
        return [apart, shared] if policy.action is OverlapAction.CANCEL else [shared, apart]
    if policy.action is OverlapAction.DEBOUNCE:
        return [debounced_id_of(args)]
    parts = [kind, policy.action, repr(carried)]
    of_format_3 = f"{_lock_id(args)}/{digest(*parts)}"
    parts.append(options_digest(args))
    periods = []
    if (start := start_time(args)) is not None:
        periods = [str(start // (policy.wait_ms + CLOCK_LAG_MS) + offset) for offset in (0, 1, -1)]
    # The clock decides only the order, so every load of the rule asks for the same records.
    periods.insert(len(periods) if (start or 0) > now + policy.wait_ms else 0, "")
    slots = range(1 if args.execution_deadline_at is None else DEADLINE_SLOTS)
    own = [f"{_lock_id(args)}/{digest(*parts, period, str(slot))}" for period in periods for slot in slots]
    return [*own, of_format_3]


def _own_newest_id(work: Work, args: CreateExecutionArgs) -> str:
    """Return the ``NewestRun`` record for a new execution: a free one, or that of the oldest execution."""
    is_batch = args.overlap is not None and args.overlap.action is OverlapAction.BATCH
    slots = DEADLINE_SLOTS if is_batch and args.execution_deadline_at is not None else 1
    identities = _newest_ids(args, work.now)[:slots]

    def opened_at(identity: str) -> int:
        newest = work.read(NewestRun, identity)
        execution = None if newest is None else work.read(Execution, newest.run_id)
        return execution.created_at if execution is not None and _is_unbegun(execution) else 0

    return min(identities, key=opened_at)


def _carried(args: CreateExecutionArgs, tags: dict[str, str]) -> list[tuple[str, str]]:
    return carried_values(args.carried_tags, tags)


def _alias(args: CreateExecutionArgs) -> tuple[str, str]:
    return _lock_id(args) + ALIASES, digest(args.idempotency_key or args.execution_id)


def _subject(args: SubmitOverlappingArgs) -> Key:
    return key_for(Execution, _own_id(args.submission))


def _reads(args: SubmitOverlappingArgs) -> tuple[Key, ...]:
    submission = args.submission
    alias = key_for(Dedup, "/".join(_alias(submission)))
    newest = (key_for(NewestRun, identity) for identity in _newest_ids(submission, now=0))
    return key_for(Lock, _lock_id(submission)), *newest, alias


@rule(SubmitOverlappingArgs, subject=_subject, reads=_reads, creates=lambda args: (_subject(args),))
def submit_overlapping(work: Work, args: SubmitOverlappingArgs) -> Overlapped:
    """Create an execution, or return the open one that the submission skips or joins.

    Raises:
        IdempotencyConflict: ``skip`` found an execution with other carried values, or the id or the key
            belongs to an execution of another tenant.
        InvalidInput: the input of a batch is not a JSON array.
        Contention, LaneClosed and others: see ``create_execution``.
    """
    submission, policy = args.submission, args.submission.overlap
    work.require_namespace(submission.namespace)
    if policy is None or submission.lock is None:
        raise errors.InvalidInput(field="overlap", rule="given together with a lock", rule_is="condition")
    if (earlier := _earlier_id(work, submission)) is not None:
        older = _older_than(work, args, earlier) if policy.action is OverlapAction.CANCEL else ()
        if (execution := work.read(Execution, earlier)) is not None:
            require_same_tenant(submission, tenant_of(execution.tags))
            _note_submitter(work, submission, execution)
        _note_key(work, submission, earlier)
        return Overlapped(result=ExecutionDuplicate(execution_id=earlier), to_cancel=older)
    lane = find_lane(work, submission.namespace, submission.lane_id)
    require_open_lane(lane, submission)
    require_reserved(work, submission)
    items = _count_items(submission) if policy.action is OverlapAction.BATCH else 0
    others = _open_runs(work, args)
    for other in others:
        if _is_absorbed(work, submission, other, items):
            _leave_alias(work, submission, other)
            _note_key(work, submission, other.execution_id)
            _note_submitter(work, submission, other)
            return Overlapped(result=ExecutionDuplicate(execution_id=other.execution_id))
    left = _cancel(work, others, _own_id(submission)) if policy.action is OverlapAction.CANCEL else ()
    is_next = policy.action is OverlapAction.DEBOUNCE and others and is_waiting(others[0])
    execution = _create(work, submission, policy, items, previous=others[0] if is_next else None)
    _note_submitter(work, submission, execution)
    state = public_state(under_lane(execution, lane))
    created = ExecutionCreated(execution_id=execution.execution_id, public_state=state)
    return Overlapped(result=created, to_cancel=left)


def is_in_lock_partition(args: CreateExecutionArgs, execution_id: str) -> bool:
    """Return whether an execution is in the partition of a submission's lock, where the rule can write."""
    return args.lock is not None and partition_of(execution_id) == partition_of(_own_id(args))


def _earlier_id(work: Work, args: CreateExecutionArgs) -> str | None:
    """Return the id that the submission got when it was made before, or None if it is new."""
    for execution_id in dict.fromkeys((_own_id(args), args.execution_id)):
        if find_existing(work, args.namespace, execution_id) is not None:
            return execution_id
    if (alias := recall(work, *_alias(args))) is None:
        return None
    earlier = alias.decode()
    if args.idempotency_key:
        execution = work.read(Execution, earlier)
        if execution is None or execution.removing_since is not None:
            return None
        ended_at = execution.completed_at
        if ended_at is not None and ended_at + key_window_ms(execution, args.idempotency_key) <= work.now:
            return None
        recall(work, *_alias(args), request_digest(args))
    return earlier


def _leave_alias(work: Work, args: CreateExecutionArgs, execution: Execution) -> None:
    content = request_digest(args) if args.idempotency_key else b""
    remember(work, *_alias(args), execution.execution_id.encode(), IDEMPOTENCY_WINDOW_MS, digest=content)
    is_local = is_in_lock_partition(args, execution.execution_id)
    if args.idempotency_key and is_local and execution.keyed_until is None:
        work.edit(execution).keyed_until = min(
            work.now + idempotency_window_ms(args.policy), SAFE_INTEGER_MAX
        )


def _note_key(work: Work, args: CreateExecutionArgs, execution_id: str) -> None:
    """List the submission's key in this commit if possible, which saves ``create_once`` a command."""
    if (key := args.idempotency_key) and is_in_lock_partition(args, execution_id):
        note_joined_key(
            work, NoteJoinedKeyArgs(namespace=args.namespace, idempotency_key=key, execution_id=execution_id)
        )


def _note_submitter(work: Work, args: CreateExecutionArgs, execution: Execution) -> None:
    if is_in_lock_partition(args, execution.execution_id):
        keep_for_submitter(work, args, execution.execution_id)


def _open_runs(work: Work, args: SubmitOverlappingArgs) -> list[Execution]:
    """Return the unfinished executions that the submission overlaps, the newest one first.

    An execution that is rolling back does not count, because it will not do its work. For ``cancel``,
    neither does one with other carried values or another tenant.
    """
    submission = args.submission
    cancels = submission.overlap is not None and submission.overlap.action is OverlapAction.CANCEL
    carried = _carried(submission, submission.tags)
    newest_ids = _newest_ids(submission, work.now)
    if submission.overlap is not None and submission.overlap.action is OverlapAction.DEBOUNCE:
        ids = dict.fromkeys(filter(None, [last_in_order(work, newest_ids[0], args.open_ids)]))
    else:
        records = work.read_all(NewestRun, newest_ids)
        ids = dict.fromkeys((*(newest.run_id for newest in records if newest is not None), *args.open_ids))
    ids.pop(submission.submitted_by or "", None)
    return [
        execution
        for execution in work.read_all(Execution, ids)
        if execution is not None
        and not is_terminal(execution)
        and not execution.is_ending
        and execution.lock is not None
        and (execution.lock_id, execution.execution_kind) == (_lock_id(submission), submission.execution_kind)
        and not (cancels and _carried(submission, execution.tags) != carried)
        and not (cancels and tenant_of(execution.tags) != tenant_of(submission.tags))
    ]


def _older_than(work: Work, args: SubmitOverlappingArgs, execution_id: str) -> tuple[str, ...]:
    own = work.read(Execution, execution_id)
    others = () if own is None or is_terminal(own) else _open_runs(work, args)
    return tuple(other.execution_id for other in others if own and other.created_at < own.created_at)


def _cancel(work: Work, others: list[Execution], own_id: str) -> tuple[str, ...]:
    """Cancel the executions that this commit can write, and return the ids of the rest."""
    local = [other for other in others if partition_of(other.execution_id) == partition_of(own_id)]
    cancelled = {other.execution_id: other for other in local[:CANCELLED_AT_ONCE]}
    for other in cancelled.values():
        cancel(work, work.edit(other), superseded_by(own_id), OVERLAP)
    return tuple(other.execution_id for other in others if other.execution_id not in cancelled)


def _count_items(args: CreateExecutionArgs) -> int:
    if (header := coded_header(args.input_payload, args.payload_encoding)) and header.items is not None:
        return header.items
    if args.payload_encoding in (None, "json") and (length := array_length(args.input_payload)) is not None:
        return length
    raise errors.InvalidInput(field="input", rule="one list of items, because the overlap policy is a batch")


def _create(
    work: Work, args: CreateExecutionArgs, policy: OverlapPolicy, items: int, *, previous: Execution | None
) -> Execution:
    """Add the submission's own execution. ``previous`` is a debounced run that must begin before it."""
    start, behind, earlier_ids = start_time(args) or 0, 0, tuple[str, ...]()
    if previous is not None and previous.overlap is not None:
        behind = delayed_until(previous) or 0
        earlier_ids = (previous.execution_id, *waiting_runs(work, previous.overlap.earlier_ids))
    use = OverlapUse(
        newest_id=_own_newest_id(work, args),
        policy=policy,
        items=items,
        not_before=start,
        options=options_digest(args),
        due_by=_due_by(policy, max(start, work.now)),
        behind=behind,
        earlier_ids=earlier_ids[:EARLIER_RUNS_MAX],
        input_order=submission_order(work.now, args.execution_id),
    )
    is_full = 0 < policy.size <= items
    due_at = min(max(start, behind + 1, work.now + (0 if is_full else policy.wait_ms)), SAFE_INTEGER_MAX)
    # Step keys that derive from the first input must not stand for the inputs that are merged in later.
    origin = "" if policy.action in (OverlapAction.DEBOUNCE, OverlapAction.BATCH) else args.origin
    execution = add_execution(
        work, replace(args, execution_id=_own_id(args), delay_until=due_at, origin=origin)
    )
    execution.overlap = use
    if not is_full:
        work.add(NewestRun(namespace=args.namespace, newest_id=use.newest_id, run_id=execution.execution_id))
    if args.idempotency_key and execution.execution_id != args.execution_id:
        _leave_alias(work, args, execution)
    return execution


def _due_by(policy: OverlapPolicy, opened_at: int) -> int | None:
    slack_ms = policy.wait_ms if policy.action is OverlapAction.BATCH else policy.at_most_ms
    return None if slack_ms is None else min(opened_at + slack_ms, SAFE_INTEGER_MAX)


def _use_of(execution: Execution) -> OverlapUse | None:
    """Return an execution's ``OverlapUse``, with the fields that format 3 lacks taken from its record."""
    use = execution.overlap
    if use is None or use.options or not use.newest_id:
        return use
    submission = replace(
        submission_of(execution, b""),
        overlap=use.policy,
        execution_deadline_at=execution.submitted_deadline_at,
    )
    due_by = _due_by(use.policy, max(use.not_before, execution.created_at))
    return replace(use, options=options_digest(submission), due_by=due_by)


def _is_absorbed(work: Work, args: CreateExecutionArgs, other: Execution, items: int) -> bool:
    """Skip the submission or merge it into an open execution, and return whether that was possible."""
    assert args.overlap is not None
    action = args.overlap.action
    if tenant_of(args.tags) != tenant_of(other.tags):
        return False
    if action is OverlapAction.SKIP:
        if _carried(args, other.tags) != _carried(args, args.tags):
            raise errors.IdempotencyConflict(
                f"A run of {args.execution_kind!r} with the lock {args.lock!r} is open, but it was submitted "
                f"with other values of {', '.join(args.carried_tags)}. Make them part of the lock's name.",
                lock=args.lock,
            )
        is_local = is_in_lock_partition(args, other.execution_id)
        keyed = with_key_window(other.overlap or CLOSED, args) if args.idempotency_key and is_local else None
        if keyed not in (None, other.overlap):
            work.edit(other).overlap = keyed
        return True
    use = _use_of(other)
    if action is OverlapAction.CANCEL or use is None or use.options != options_digest(args):
        return False
    if not _is_unbegun(other):
        return False
    if action is OverlapAction.DEBOUNCE:
        return _debounce(work, other, use, args)
    return _append(work, other, use, args, items)


def _merged(args: CreateExecutionArgs, execution: Execution, use: OverlapUse) -> OverlapUse | None:
    """Add a submission with its tags and its key's window, or return None if there is no room for them."""
    tagged = with_tags(replace(use, submissions=use.submissions + 1), execution, args.tags)
    return with_key_window(tagged, args) if tagged and args.idempotency_key else tagged


def _is_unbegun(execution: Execution) -> bool:
    """Return whether no worker has claimed the execution or is about to, so that its input may change."""
    is_promised = execution.grant is not None or execution.admitted_round is not None
    return execution.phase is LifecyclePhase.RUNNABLE and not execution.lease_epoch and not is_promised


def _debounce(work: Work, execution: Execution, use: OverlapUse, args: CreateExecutionArgs) -> bool:
    """Replace the input and its start time, and restart the wait. Return False if that is not possible."""
    policy, start = use.policy, start_time(args) or 0
    # A start time may postpone the run only as far as any other submission could.
    latest_start = min(max(use.not_before, work.now) + policy.wait_ms, use.due_by or SAFE_INTEGER_MAX)
    if start > max(work.now, latest_start):
        return False
    latest = SAFE_INTEGER_MAX if policy.at_most_ms is None else execution.created_at + policy.at_most_ms
    due_at = min(max(start, use.behind + 1, min(work.now + policy.wait_ms, latest)), SAFE_INTEGER_MAX)
    deadlines = _deadlines(work, execution, args)
    if deadlines and (deadlines[0] <= due_at or not _are_close(work, execution, deadlines)):
        return False
    if (merged := _merged(args, execution, use)) is None:
        return False
    execution = work.edit(execution)
    set_input(work, execution, args.input_payload, args.payload_encoding, args.input_name)
    execution.input_binding = args.input_binding
    _keep_limits(execution, args)
    execution.overlap = replace(
        merged, not_before=start, input_order=submission_order(work.now, args.execution_id)
    )
    _set_due(work, execution, due_at)
    return True


def _append(work: Work, execution: Execution, use: OverlapUse, args: CreateExecutionArgs, items: int) -> bool:
    """Append the submission's items if they fit, and make the batch due if it can take no more."""
    assert use.due_by is not None
    start, was_due_at = start_time(args) or 0, delayed_until(execution) or work.now
    due_at, due_by = max(was_due_at, start), min(use.due_by, max(start, work.now) + use.policy.wait_ms)
    # A batch that is due already, and waits for its lock or a worker, is not postponed again.
    if due_at > work.now and (due_at > due_by or was_due_at <= work.now):
        return False
    if deadlines := _deadlines(work, execution, args):
        # The batch gets the earliest deadline, which must not expire items that would have started in time.
        is_harmful = deadlines[0] <= due_at and (due_at < deadlines[-1] or due_at > was_due_at)
        if is_harmful or not _are_close(work, execution, deadlines):
            return False
    stored = work.read(Payload, execution.execution_id)
    assert stored is not None
    lists = (stored.data, execution.payload_encoding), (args.input_payload, args.payload_encoding)
    merged = _merged(args, execution, use) if use.items + items <= use.policy.size else None
    joined = None if merged is None else _joined(*lists)
    fits = joined is not None and len(joined[0]) <= PAYLOAD_BYTES_MAX
    execution = work.edit(execution)
    if merged is not None and joined is not None and fits:
        set_input(work, execution, *joined, execution.input_name)
        _keep_limits(execution, args)
        use = replace(merged, items=use.items + items, not_before=max(use.not_before, start), due_by=due_by)
        execution.overlap = use
    if not fits or use.items == use.policy.size:
        close_to_submissions(work, execution)
        due_at = use.not_before
    _set_due(work, execution, due_at)
    return fits


def _deadlines(work: Work, execution: Execution, args: CreateExecutionArgs) -> list[int]:
    """Return the deadlines of an execution and of a submission, the earlier one first."""
    return sorted(at for at in (execution.deadline_at, deadline_of(work.now, args)) if at is not None)


def _are_close(work: Work, execution: Execution, deadlines: list[int]) -> bool:
    """Return whether the earlier deadline may stand for the later one.

    Equal relative deadlines differ by the execution's age. The later one keeps at least half of its time.
    """
    slack_ms = min(work.now - execution.created_at, (deadlines[-1] - work.now) // 2)
    # A policy's deadline counts from the commit, so no submitter has read the clock for it.
    lag_ms = 0 if execution.submitted_deadline_at is None else CLOCK_LAG_MS
    return deadlines[-1] - deadlines[0] <= slack_ms + lag_ms


def _keep_limits(execution: Execution, args: CreateExecutionArgs) -> None:
    """Keep the earlier deadline, and the fact that a correction needs a new lock."""
    execution.has_computed_lock |= args.has_computed_lock
    if args.execution_deadline_at is not None:
        earlier = min(execution.deadline_at or SAFE_INTEGER_MAX, args.execution_deadline_at)
        execution.deadline_at = execution.submitted_deadline_at = earlier


def _joined(first: tuple[bytes, str | None], second: tuple[bytes, str | None]) -> tuple[bytes, str | None]:
    if not (coded_header(*first) or coded_header(*second)):
        return joined_arrays(first[0], second[0]), first[1] or second[1]
    earlier = parts_of(*first) or Parts(payloads=[first])
    return wrap_parts(Parts(payloads=[*earlier.payloads, second]))


def _set_due(work: Work, execution: Execution, due_at: int) -> None:
    """Move the time at which an unbegun execution is due. ``execution`` must be an editable copy."""
    was_due_at = delayed_until(execution)
    if due_at == was_due_at or (was_due_at is None and due_at <= work.now):
        return
    if was_due_at is None:
        # The execution is in the lock's queue, or holds the lock. It must block no other while it is delayed.
        release_lock(work, execution)
        request_again(work, execution, keep_journal=False)
    if due_at <= work.now:
        remove_blocker(execution, BlockerKind.TIME)
        mark_due(execution, work.now)
    else:
        for blocker in (time_blocker(due_at, BlockingReason.WAITING_FOR_DELAY), lock_blocker(execution)):
            if blocker is not None:
                add_blocker(execution, blocker)
    mark_transition(work, execution)
