"""Rules that change an execution's priority, progress and tags without changing its state."""

import msgspec

from flowfabric import errors
from flowfabric.contracts.executions import (
    ChangePriorityArgs,
    ChangePriorityResult,
    PriorityChanged,
    ProgressUpdated,
    SetExecutionTagsArgs,
    SetExecutionTagsResult,
    TagsSet,
    UpdateProgressArgs,
    UpdateProgressResult,
)
from flowfabric.contracts.ids import LeaseFence
from flowfabric.contracts.limits import TAGS_MAX
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.contracts.tags import WriteTagsArgs
from flowfabric.contracts.tenants import TENANT_TAG, count_tags, tenant_of
from flowfabric.core.journal.roles import Role
from flowfabric.core.records import Execution, in_order
from flowfabric.core.registry import rule
from flowfabric.core.rules.journal import journal_once
from flowfabric.core.rules.shared.fencing import fenced
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.transitions import publish_tags
from flowfabric.core.rules.streams import position_among_frames
from flowfabric.core.rules.submissions import clamp_priority
from flowfabric.core.work import Work


@rule(ChangePriorityArgs, idempotent=False)
def change_priority(work: Work, args: ChangePriorityArgs) -> ChangePriorityResult:
    """Change the priority of a runnable execution, even if it is delayed or blocked."""
    execution = work.execution(args.execution_id)
    if execution.phase is not LifecyclePhase.RUNNABLE or args.lane_id not in (None, execution.lane_id):
        raise errors.ExecutionNotEligible(
            execution_id=args.execution_id, lifecycle_phase=execution.phase, lane_id=execution.lane_id
        )
    priority, previous = clamp_priority(args.new_priority), execution.priority
    if priority != previous:
        execution = work.edit(execution)
        execution.priority = priority
        execution.last_mutation_at = work.now
        log_action(work, "priority_changed", execution=execution, old=previous, new=priority)
    return PriorityChanged(execution_id=args.execution_id)


@rule(UpdateProgressArgs)
def update_progress(work: Work, args: UpdateProgressArgs) -> UpdateProgressResult:
    """Store the attempt's progress. Omitted fields keep their values, and the lease is not extended.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: checked in this order.
    """
    execution = work.execution(args.execution_id)
    fence = LeaseFence(
        lease_id=args.lease_id, lease_epoch=args.lease_epoch, attempt_id=args.attempt_id, writes=args.writes
    )
    fenced(work, execution, fence, serves_step=True)
    if args.progress_pct is None and args.progress_message is None:
        return ProgressUpdated()
    execution = work.edit(execution)
    if args.progress_pct is not None:
        execution.progress_pct = args.progress_pct
    if args.progress_message is not None:
        execution.progress_message = args.progress_message
    execution.progress_position = position_among_frames(work, execution, is_progress=True)
    execution.progress_updated_at = execution.last_mutation_at = work.now
    return ProgressUpdated()


@rule(SetExecutionTagsArgs, idempotent=False)
def set_execution_tags(work: Work, args: SetExecutionTagsArgs) -> SetExecutionTagsResult:
    """Add or replace an execution's tags, even if the execution has ended.

    Raises:
        InvalidInput: the execution would have too many tags, or another tenant.
    """
    execution = work.execution(args.execution_id)
    if TENANT_TAG in args.tags and args.tags[TENANT_TAG] != tenant_of(execution.tags):
        raise errors.InvalidInput(
            f"The tag {TENANT_TAG} names the run's tenant, and cannot be edited. To give the run another "
            "tenant, name it in a replay or a fork.",
            field="tags",
        )
    return merge_tags(work, execution, args.tags)


@rule(WriteTagsArgs, idempotent=False)
def write_tags(work: Work, args: WriteTagsArgs) -> TagsSet:
    """Add or replace tags for the lease holder. With a journal key, the commit also writes a journal entry.

    Raises:
        ExecutionNotActive, LeaseRevoked, StaleLease: see ``fenced``.
        InvalidInput: the execution would have too many tags.
    """
    execution = work.execution(args.execution_id)
    fenced(work, execution, args.fence, attempt_index=args.attempt_index, serves_step=True)
    if args.journal_name is not None:
        value = msgspec.json.encode(in_order(args.tags)), "json"
        journal_key = args.journal_name, args.journal_ordinal
        if not journal_once(work, execution, journal_key, value, Role.TAGS, follows_state=args.follows_state):
            return TagsSet(count=len(args.tags))
    return merge_tags(work, execution, args.tags)


def merge_tags(work: Work, execution: Execution, tags: dict[str, str]) -> TagsSet:
    """Add or replace an execution's tags, or raise ``InvalidInput`` if it would have too many."""
    if (count := count_tags(execution.tags | tags)) > TAGS_MAX:
        raise errors.InvalidInput(field="tags", value=str(count), rule=f"at most {TAGS_MAX} in all")
    attach_tags(work, work.edit(execution), tags)
    return TagsSet(count=len(tags))


def attach_tags(work: Work, execution: Execution, tags: dict[str, str]) -> None:
    """Add or replace tags without counting them. ``execution`` must be an editable copy."""
    execution.tags = in_order({**execution.tags, **tags})
    execution.last_mutation_at = work.now
    publish_tags(work, execution, "attached", tags)
