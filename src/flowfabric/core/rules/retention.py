"""Retention: deciding when finished executions and flows may be deleted, and deleting them.

Invariants:

- Each examination applies the caller's periods to the current records. A stored hold only schedules the next
  examination, and never permits a deletion.
- An execution or flow is invisible to all callers from the first commit of its deletion. Its records are
  deleted in bounded steps, the main record last, so that leftovers can be found through it after a crash.
- A member is deleted with its flow, because other members may read its result. A flow is deleted once it has
  ended and its own retention has passed. A flow that can be reopened is kept for at least 30 idle days.
- A tree (``engine.operations.trees``) is deleted once all its members are due, so the root's tags find their
  data for as long as it is stored. An attached child is never deleted before its parent's deletion has begun;
  a child whose parent is gone, or has restarted since the child ended, is a root.
- An original is kept as long as the forks that read from it. A detached child, or a run from a journalled
  submission, is kept until its submitter and the submitter's forks have ended. If one of them has not
  succeeded, a replay may yet read the run, which is then kept for that one's retention period too.
- An execution is kept while a handler that has lost its lease still keeps its lock.
- An execution is kept while it has waiters, even after they have been woken, and until its failure hook
  has ended.
- Failed and expired executions may be kept longer than others, so that an operator can investigate them.
  If their period is shorter, their events lose their texts, because no deletion could find those later.
- A failure keeps a flow, but not its key. A submission under an expired key deletes the flow early.
- Callers cannot shorten the deployment's retention. A policy's ``retention_ttl_ms`` and the window of an
  idempotency key can only lengthen it.
"""

from collections.abc import Iterator
from typing import Final

from flowfabric import errors
from flowfabric.contracts.limits import DAY_MS
from flowfabric.contracts.retention import TrimRetentionArgs
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.commands import (
    RemoveExecutionArgs,
    RemoveFlowArgs,
    RetentionSettled,
)
from flowfabric.core.records import (
    NO_PERIOD,
    Execution,
    Flow,
    FlowProgress,
    Key,
    Record,
    RetentionHold,
    RunLog,
    StreamMeta,
    child_id,
    flow_identity,
    key_for,
)
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.retention import NO_HOLD, WHILE_OPEN, RetentionPolicy, failure_hold, is_keyed
from flowfabric.core.rules.failure_hooks import has_open_hook
from flowfabric.core.rules.shared.locks import stopping_handlers
from flowfabric.core.rules.shared.shares import Owner, gather
from flowfabric.core.rules.shared.transitions import publish_tags
from flowfabric.core.state import is_terminal
from flowfabric.core.streams import PARTS, stream_key
from flowfabric.core.work import Trim, Work

FRAMES_PER_STEP: Final = 1_000
ORPHAN_CHECK_MS: Final = 30 * DAY_MS
"""The time between two examinations of an attached child, in case its parent's deletion has missed it."""

GONE, KEPT, REMOVING, REMOVED = "gone", "kept", "removing", "removed"
MAY_BE_NEEDED: Final = "may_be_needed"
"""The result for an execution whose retention period has passed, but that the rule cannot delete alone.

It has dependants or readers, whose tree the caller must walk, or events whose texts the caller must erase.
"""


def _execution_reads(args: RemoveExecutionArgs) -> tuple[Key, ...]:
    return key_for(Execution, args.execution_id), *args.keys


@rule(RemoveExecutionArgs, subject=no_subject, reads=_execution_reads)
def remove_execution(work: Work, args: RemoveExecutionArgs) -> RetentionSettled:
    """Delete one batch of the records that belong to an execution whose retention period has passed.

    The last batch also deletes the execution record itself.
    """
    execution = work.read(Execution, args.execution_id)
    if execution is None or work.envelope.namespace not in (None, execution.namespace):
        return RetentionSettled(action=GONE)
    if execution.is_deleted != args.is_requested:
        return RetentionSettled(action=KEPT)
    # The worker's reports, which keep the lock until the handler has stopped, need the execution's record.
    if stopping_handlers(work, execution):
        return RetentionSettled(action=KEPT)
    if execution.removing_since is None and not _is_deletable(work, execution, args):
        return RetentionSettled(action=KEPT)
    has_relatives = execution.is_awaited or execution.fork_ids or execution.hook_ids
    leaves_events = policy_of(args).is_removed_before_events(execution)
    needs_caller = has_relatives or may_have_children(execution) or leaves_events
    if needs_caller and args.tree_hold is None and not args.is_requested:
        return RetentionSettled(action=MAY_BE_NEEDED)
    if _remove_records(work, args.execution_id, args.keys) and args.last:
        publish_tags(work, execution, "cleared", execution.tags)
        work.remove(execution)
        return RetentionSettled(action=REMOVED, executions=1)
    if execution.removing_since is None:
        execution = work.edit(execution)
        execution.removing_since, execution.retention_hold = work.now, RetentionHold(NO_PERIOD, work.now)
    return RetentionSettled(action=REMOVING)


def _is_deletable(work: Work, execution: Execution, args: RemoveExecutionArgs) -> bool:
    """Return whether an execution may be deleted now.

    It must have ended. A flow member may be deleted once its flow is being deleted, and any other execution
    once its retention period has passed.
    """
    if not is_terminal(execution):
        return False
    flow = None if execution.flow_id is None else work.read(Flow, flow_identity(execution.flow_id))
    if flow is not None:
        return flow.removing_since is not None and not flow.is_deleted
    policy = policy_of(args)
    if _is_held(work, execution, policy, policy.execution_hold(execution)):
        return False
    parent = None if execution.parent_id is None else work.read(Execution, execution.parent_id)
    if (
        parent is not None
        and parent.removing_since is None
        and is_child_of(execution, parent)
        and not _is_left_behind(work, execution, parent)
    ):
        return not _is_held(work, execution, policy, RetentionHold(NO_PERIOD, work.now + ORPHAN_CHECK_MS))
    # The forks are read here too, because one may have been created since the tree was walked.
    has_open_fork = any(
        fork and not is_terminal(fork) for fork in work.read_all(Execution, execution.fork_ids)
    )
    hold = WHILE_OPEN if has_open_fork or has_open_hook(work, execution) else args.tree_hold or NO_HOLD
    for submitter in _submitters(work, execution):
        # A time, and not the submitter's removal, so that two executions cannot keep each other for ever.
        may_read = submitter.outcome is not TerminalOutcome.SUCCESS and submitter.removing_since is None
        if may_read and not _is_left_behind(work, execution, submitter):
            hold = policy.longest(hold, policy.execution_hold(submitter))
    return not _is_held(work, execution, policy, hold, is_foreign=True)


def _is_left_behind(work: Work, execution: Execution, submitter: Execution) -> bool:
    """Return whether the submitter has restarted since an execution ended, and no fork may read that."""
    if submitter.round is None or submitter.round.began_at <= (execution.completed_at or 0):
        return False
    forks = work.read_all(Execution, submitter.fork_ids)
    return not any(fork and fork.created_at >= execution.created_at for fork in forks)


def _is_held(
    work: Work,
    record: Execution | FlowProgress,
    policy: RetentionPolicy,
    hold: RetentionHold,
    *,
    is_foreign: bool = False,
) -> bool:
    """Return whether a hold has yet to end, and if so store it, which schedules the next examination.

    A hold that ``is_foreign`` belongs to another execution. That one's end, replay or deletion does not write
    this record, so the hold is checked again at intervals.
    """
    if policy.ends_at(hold) <= work.now:
        return False
    stored = record.retention_hold
    if is_foreign:
        recheck_at = work.now + policy.recheck_ms(hold)
        if stored is not None and stored.recheck_at is not None and stored.recheck_at > work.now:
            recheck_at = min(recheck_at, stored.recheck_at)
        hold = RetentionHold(hold.period, hold.since, recheck_at)
    if hold != stored:
        work.edit(record).retention_hold = hold
    return True


def policy_of(args: RemoveExecutionArgs | RemoveFlowArgs | TrimRetentionArgs) -> RetentionPolicy:
    """Return the retention policy that a command carries."""
    return RetentionPolicy(args.retention_ms, args.failed_retention_ms)


def may_have_children(execution: Execution) -> bool:
    """Return whether an execution may have attached children. A new journal resets ``child_count``."""
    return bool(execution.next_child and (execution.child_count or execution.replay_count or execution.round))


def is_child_of(child: Execution, parent: Execution) -> bool:
    """Return whether ``parent`` submitted the child, and not an earlier execution with the same id."""
    link = child.parent
    number = 0 if link is None else link.group + link.position
    return child.execution_id == child_id(parent.execution_id, parent.created_at, number)


def _submitters(work: Work, execution: Execution) -> Iterator[Execution]:
    """Yield the executions that have submitted this one, which is no attached child, and their forks."""
    link = execution.parent
    readers = [] if link is None or link.depth else [link.execution_id]
    readers += () if execution.overlap is None else execution.overlap.submitter_ids
    while readers:
        executions = [reader for reader in work.read_all(Execution, readers) if reader is not None]
        yield from executions
        readers = [fork_id for reader in executions for fork_id in reader.fork_ids]


def _remove_records(work: Work, identity: str, keys: tuple[Key, ...]) -> bool:
    """Delete the given records and up to ``FRAMES_PER_STEP`` stream frames. Return whether none remain.

    Raises:
        InvalidInput: one of the keys does not belong to ``identity``.
    """
    frames = FRAMES_PER_STEP
    is_complete = True
    for key in keys:
        if not f"{key.partition('/')[2]}/".startswith(f"{identity}/"):
            raise errors.InvalidInput(field="keys", value=key, rule=f"records of {identity}")
        record = work.peek(key)
        if isinstance(record, StreamMeta):
            frames = _remove_frames(work, record, frames)
        elif isinstance(record, RunLog):
            frames = _remove_logs(work, record, frames)
        elif isinstance(record, Owner):
            gather(work, record)  # This also removes the shares that were created after the keys were listed.
        if frames < 0:
            is_complete, frames = False, 0
        elif record is not None:
            work.remove(record)
    return is_complete


def frame_count(record: Record) -> int:
    """Return the number of frames that are deleted with a record."""
    if isinstance(record, RunLog):
        return sum(attempt.last - attempt.first + 1 for attempt in record.attempts)
    return sum(getattr(record, f"{part}_retained") for part in PARTS) if isinstance(record, StreamMeta) else 0


def _remove_frames(work: Work, stream: StreamMeta, allowed: int) -> int:
    """Delete up to ``allowed`` frames of a stream. Return the unused allowance, or -1 if frames remain."""
    for part in PARTS:
        retained: int = getattr(stream, f"{part}_retained")
        if not retained:
            continue
        keep = max(0, retained - allowed)
        allowed -= retained - keep
        stream = work.edit(stream)
        setattr(stream, f"{part}_retained", keep)
        work.trim(Trim(stream_key(stream.execution_id, stream.attempt_index, part), keep))
        if keep:
            return -1
    return allowed


def _remove_logs(work: Work, log: RunLog, allowed: int) -> int:
    """Delete whole attempts' logs within an allowance. Return the unused part, or -1 if logs remain."""
    for position, attempt in enumerate(log.attempts):
        if allowed <= 0:
            work.edit(log).attempts = log.attempts[position:]
            return -1
        allowed -= attempt.last - attempt.first + 1
        work.trim(Trim(log.stream(attempt.attempt_index), 0))
    return max(0, allowed)


def _flow_reads(args: RemoveFlowArgs) -> tuple[Key, ...]:
    identity = args.flow_identity
    return key_for(Flow, identity), key_for(FlowProgress, identity), *args.keys


@rule(RemoveFlowArgs, subject=no_subject, reads=_flow_reads)
def remove_flow(work: Work, args: RemoveFlowArgs) -> RetentionSettled:
    """Delete one batch of the records that belong to a flow whose retention period has passed.

    The last batch also deletes the flow record itself.
    """
    flow = work.read(Flow, args.flow_identity)
    progress = work.read(FlowProgress, args.flow_identity)
    if flow is None or progress is None or work.envelope.namespace not in (None, flow.namespace):
        return RetentionSettled(action=GONE)
    if flow.removing_since is None and not _is_flow_deletable(work, flow, progress, args):
        return RetentionSettled(action=KEPT)
    _remove_records(work, args.flow_identity, args.keys)
    if args.last:
        work.remove(flow)
        work.remove(progress)
        return RetentionSettled(action=REMOVED, flows=1)
    if flow.removing_since is None:
        work.edit(flow).removing_since = work.now
        work.edit(progress).retention_hold = RetentionHold(NO_PERIOD, work.now)
    return RetentionSettled(action=REMOVING)


def _is_flow_deletable(work: Work, flow: Flow, progress: FlowProgress, args: RemoveFlowArgs) -> bool:
    """Return whether the holds of a flow and of its members have ended, and record an expired key."""
    policy = policy_of(args)
    hold = policy.flow_hold(flow, progress)
    # If the flow has changed since its members were checked, the next sweep checks them again.
    if _is_held(work, progress, policy, hold) or hold != args.members_checked_for:
        return False
    if _is_held(work, progress, policy, args.members_hold or NO_HOLD, is_foreign=True):
        return False
    if args.is_replaced or not is_keyed(flow):
        return True
    is_kept = _is_held(work, progress, policy, failure_hold(flow, progress)) or _is_held(
        work, progress, policy, args.failures_hold or NO_HOLD, is_foreign=True
    )
    if is_kept and (flow.key_expired_under, flow.key_expired_for) != (policy, progress.counted_at):
        flow = work.edit(flow)
        flow.key_expired_for = progress.counted_at
        flow.key_expired_under = policy.retention_ms, policy.failed_retention_ms
        # The key may also be the request id, whose stored result would answer the next submission.
        flow.last_request = None
    return not is_kept
