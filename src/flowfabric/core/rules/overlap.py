"""Submissions that skip, cancel or join the open executions with their lock and kind.

Invariants:

- The execution is created in its lock's partition, so one commit changes it, its input and the ``NewestRun``
  record. A claim and a change of the input conflict on the execution: the change is either in the claimed
  input or in the next execution.
- A submission that got another id than its own leaves an *alias*, so that it counts once if it is repeated.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs, ExecutionCreated, ExecutionDuplicate
from flowfabric.contracts.ids import partition_of
from flowfabric.contracts.limits import IDEMPOTENCY_WINDOW_MS, PAYLOAD_BYTES_MAX, SAFE_INTEGER_MAX
from flowfabric.contracts.overlap import OverlapAction, OverlapPolicy
from flowfabric.contracts.states import BlockingReason, LifecyclePhase
from flowfabric.core.coded_payloads import Parts, coded_header, parts_of, wrap_parts
from flowfabric.core.commands import Overlapped, SubmitOverlappingArgs
from flowfabric.core.filters import digest
from flowfabric.core.payload_marks import array_length, joined_arrays
from flowfabric.core.policies import idempotency_window_ms
from flowfabric.core.records import (
    Dedup,
    Execution,
    Lock,
    NewestRun,
    OverlapUse,
    Payload,
    key_for,
    lock_identity,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.cancel import OVERLAP, cancel
from flowfabric.core.rules.lanes import find_lane, refuse_submission_in_lane, under_lane
from flowfabric.core.rules.shared.idempotency import recall, remember
from flowfabric.core.rules.shared.locks import close_to_submissions, lock_blocker, release_lock, request_again
from flowfabric.core.rules.shared.transitions import (
    add_blocker,
    mark_due,
    mark_transition,
    remove_blocker,
    time_blocker,
)
from flowfabric.core.rules.submissions import (
    add_execution,
    find_existing,
    request_digest,
    require_reserved,
    start_time,
)
from flowfabric.core.state import is_terminal, public_state
from flowfabric.core.vocabulary import BlockerKind

if TYPE_CHECKING:
    from flowfabric.core.records import Key
    from flowfabric.core.work import Work

ALIASES: Final = "/overlap"
"""The suffix of a lock's scope for aliases."""
CANCELLED_AT_ONCE: Final = 32


def superseded_by(execution_id: str) -> str:
    """Return the reason for a cancellation by a newer submission."""
    return f"superseded by {execution_id}"


def _lock_id(args: CreateExecutionArgs) -> str:
    return lock_identity(args.namespace, args.lock or "")


def _own_id(args: CreateExecutionArgs) -> str:
    """Return the submission's id, moved to the partition of its lock."""
    return f"{_lock_id(args).rpartition(':')[0]}:{args.execution_id.rpartition(':')[2]}"


def _newest_id(args: CreateExecutionArgs) -> str:
    """Return the identity of the ``NewestRun`` record. Only submissions that may be merged share one."""
    parts = [args.execution_kind]
    if args.overlap is not None and args.overlap.action in (OverlapAction.DEBOUNCE, OverlapAction.BATCH):
        parts += [args.overlap.action, repr(_carried(args, args.tags))]
    return f"{_lock_id(args)}/{digest(*parts)}"


def _carried(args: CreateExecutionArgs, tags: dict[str, str]) -> list[tuple[str, str]]:
    return sorted((tag, tags[tag]) for tag in args.carried_tags if tag in tags)


def _alias(args: CreateExecutionArgs) -> tuple[str, str]:
    return _lock_id(args) + ALIASES, digest(args.idempotency_key or args.execution_id)


def _subject(args: SubmitOverlappingArgs) -> Key:
    return key_for(Execution, _own_id(args.submission))


def _reads(args: SubmitOverlappingArgs) -> tuple[Key, ...]:
    submission = args.submission
    alias = key_for(Dedup, "/".join(_alias(submission)))
    return key_for(Lock, _lock_id(submission)), key_for(NewestRun, _newest_id(submission)), alias


@rule(SubmitOverlappingArgs, subject=_subject, reads=_reads, creates=lambda args: (_subject(args),))
def submit_overlapping(work: Work, args: SubmitOverlappingArgs) -> Overlapped:
    """Create an execution, or return the open one that the submission skips or joins.

    Raises:
        IdempotencyConflict: ``skip`` found an execution with other carried values.
        InvalidInput: the input of a batch is not a JSON array.
        Contention, LaneClosed and others: see ``create_execution``.
    """
    submission, policy = args.submission, args.submission.overlap
    work.require_namespace(submission.namespace)
    if policy is None or submission.lock is None:
        raise errors.InvalidInput(field="overlap", rule="given together with a lock")
    if (earlier := _earlier_id(work, submission)) is not None:
        older = _older_than(work, args, earlier) if policy.action is OverlapAction.CANCEL else ()
        return Overlapped(result=ExecutionDuplicate(execution_id=earlier), to_cancel=older)
    lane = find_lane(work, submission.namespace, submission.lane_id)
    refuse_submission_in_lane(lane)
    require_reserved(work, submission)
    items = _count_items(submission) if policy.action is OverlapAction.BATCH else 0
    others = _open_runs(work, args)
    if others and _is_absorbed(work, submission, others[0], items):
        _leave_alias(work, submission, others[0])
        return Overlapped(result=ExecutionDuplicate(execution_id=others[0].execution_id))
    left = _cancel(work, others, _own_id(submission)) if policy.action is OverlapAction.CANCEL else ()
    execution = _create(work, submission, policy, items)
    state = public_state(under_lane(execution, lane))
    created = ExecutionCreated(execution_id=execution.execution_id, public_state=state)
    return Overlapped(result=created, to_cancel=left)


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
        if ended_at is not None and ended_at + idempotency_window_ms(args.policy) <= work.now:
            return None
        recall(work, *_alias(args), request_digest(args))
    return earlier


def _leave_alias(work: Work, args: CreateExecutionArgs, execution: Execution) -> None:
    content = request_digest(args) if args.idempotency_key else b""
    remember(work, *_alias(args), execution.execution_id.encode(), IDEMPOTENCY_WINDOW_MS, digest=content)
    is_local = partition_of(execution.execution_id) == partition_of(_own_id(args))
    if args.idempotency_key and is_local and execution.keyed_until is None:
        work.edit(execution).keyed_until = min(
            work.now + idempotency_window_ms(args.policy), SAFE_INTEGER_MAX
        )


def _open_runs(work: Work, args: SubmitOverlappingArgs) -> list[Execution]:
    """Return the unfinished executions that the submission overlaps, the newest one first.

    An execution that is rolling back does not count, because it will not do its work.
    """
    submission = args.submission
    newest = work.read(NewestRun, _newest_id(submission))
    ids = dict.fromkeys((*(() if newest is None else (newest.run_id,)), *args.open_ids))
    ids.pop(submission.submitted_by or "", None)
    return [
        execution
        for execution in work.read_all(Execution, ids)
        if execution is not None
        and not is_terminal(execution)
        and execution.rollback is None
        and execution.lock is not None
        and (execution.lock_id, execution.execution_kind) == (_lock_id(submission), submission.execution_kind)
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


def _create(work: Work, args: CreateExecutionArgs, policy: OverlapPolicy, items: int) -> Execution:
    use = OverlapUse(newest_id=_newest_id(args), policy=policy, items=items, not_before=start_time(args) or 0)
    is_full = 0 < policy.size <= items
    due_at = max(use.not_before, min(work.now + (0 if is_full else policy.wait_ms), SAFE_INTEGER_MAX))
    execution = add_execution(work, replace(args, execution_id=_own_id(args), delay_until=due_at))
    execution.overlap = use
    if not is_full:
        work.add(NewestRun(namespace=args.namespace, newest_id=use.newest_id, run_id=execution.execution_id))
    if args.idempotency_key and execution.execution_id != args.execution_id:
        _leave_alias(work, args, execution)
    return execution


def _is_absorbed(work: Work, args: CreateExecutionArgs, other: Execution, items: int) -> bool:
    """Skip the submission or merge it into an open execution, and return whether that was possible."""
    assert args.overlap is not None
    action = args.overlap.action
    if action is OverlapAction.SKIP:
        if _carried(args, other.tags) != _carried(args, args.tags):
            raise errors.IdempotencyConflict(
                f"A run of {args.execution_kind!r} with the lock {args.lock!r} is open, but it was submitted "
                f"with other values of {', '.join(args.carried_tags)}. Make them part of the lock's name.",
                lock=args.lock,
            )
        return True
    if other.overlap is None or other.overlap.newest_id != _newest_id(args) or not _is_unbegun(other):
        return False
    if action is OverlapAction.DEBOUNCE:
        # A run that would expire before it is due keeps its input, and the submission opens the next run.
        if other.deadline_at is not None and other.deadline_at <= _debounced_until(
            work, other, other.overlap
        ):
            return False
        _debounce(work, work.edit(other), other.overlap, args)
        return True
    return action is OverlapAction.BATCH and _append(work, work.edit(other), other.overlap, args, items)


def _is_unbegun(execution: Execution) -> bool:
    """Return whether no worker has claimed the execution or is about to, so that its input may change."""
    is_promised = execution.grant is not None or execution.admitted_round is not None
    return execution.phase is LifecyclePhase.RUNNABLE and not execution.lease_epoch and not is_promised


def _debounced_until(work: Work, execution: Execution, use: OverlapUse) -> int:
    at_most_ms = use.policy.at_most_ms
    latest = SAFE_INTEGER_MAX if at_most_ms is None else execution.created_at + at_most_ms
    return min(work.now + use.policy.wait_ms, latest, SAFE_INTEGER_MAX)


def _debounce(work: Work, execution: Execution, use: OverlapUse, args: CreateExecutionArgs) -> None:
    _set_input(work, execution, args.input_payload, args.payload_encoding)
    execution.overlap = replace(use, submissions=use.submissions + 1)
    due_at, delayed_until = _debounced_until(work, execution, use), _due_at(execution)
    if due_at <= max(work.now, delayed_until or 0):
        return
    if delayed_until is None:
        # The execution is in the lock's queue, or holds the lock. It must block no other while it is delayed.
        release_lock(work, execution)
        request_again(work, execution, keep_journal=False)
    for blocker in filter(
        None, (time_blocker(due_at, BlockingReason.WAITING_FOR_DELAY), lock_blocker(execution))
    ):
        add_blocker(execution, blocker)
    mark_transition(work, execution)


def _append(work: Work, execution: Execution, use: OverlapUse, args: CreateExecutionArgs, items: int) -> bool:
    """Append the submission's items if they fit, and make the batch due if it can take no more."""
    stored = work.read(Payload, execution.execution_id)
    assert stored is not None
    lists = (stored.data, execution.payload_encoding), (args.input_payload, args.payload_encoding)
    joined = _joined(*lists) if use.items + items <= use.policy.size else None
    fits = joined is not None and len(joined[0]) <= PAYLOAD_BYTES_MAX
    if joined is not None and fits:
        _set_input(work, execution, *joined)
        execution.overlap = replace(use, submissions=use.submissions + 1, items=use.items + items)
    if not fits or use.items + items == use.policy.size:
        close_to_submissions(work, execution)
        _end_wait(work, execution, use)
    return fits


def _joined(first: tuple[bytes, str | None], second: tuple[bytes, str | None]) -> tuple[bytes, str | None]:
    if not (coded_header(*first) or coded_header(*second)):
        return joined_arrays(first[0], second[0]), first[1] or second[1]
    earlier = parts_of(*first) or Parts(payloads=[first])
    return wrap_parts(Parts(payloads=[*earlier.payloads, second]))


def _end_wait(work: Work, execution: Execution, use: OverlapUse) -> None:
    if _due_at(execution) is None:
        return
    remove_blocker(execution, BlockerKind.TIME)
    mark_due(execution, work.now)
    if use.not_before > work.now:
        add_blocker(execution, time_blocker(use.not_before, BlockingReason.WAITING_FOR_DELAY))
    mark_transition(work, execution)


def _due_at(execution: Execution) -> int | None:
    return next((one.until_ms for one in execution.blockers if one.kind is BlockerKind.TIME), None)


def _set_input(work: Work, execution: Execution, data: bytes, encoding: str | None) -> None:
    work.read(Payload, execution.execution_id)
    work.add(Payload(execution_id=execution.execution_id, data=data))
    execution.payload_encoding, execution.input_sha256 = encoding, hashlib.sha256(data).digest()
    execution.last_mutation_at = work.now
