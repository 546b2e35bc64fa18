"""Rules that read single fields of an execution, or block or expire it."""

from typing import Final

import msgspec

from flowfabric import errors
from flowfabric.contracts.blocking import BlockRouteArgs, BlockRouteOutcome, RouteBlocked, RouteBlockRejected
from flowfabric.contracts.executions import (
    MovedToWaitingChildren,
    MoveToWaitingChildrenArgs,
    MoveToWaitingChildrenResult,
)
from flowfabric.contracts.ids import partition_of
from flowfabric.contracts.leases import MarkLeaseExpiredArgs, MarkLeaseExpiredResult
from flowfabric.contracts.reads import (
    ExecCoreFields,
    GetExecutionNamespaceArgs,
    GetExecutionResultArgs,
    ReadExecCoreFieldsArgs,
)
from flowfabric.contracts.states import BlockingReason
from flowfabric.core.commands import ExpireLeaseArgs
from flowfabric.core.records import Execution
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.block import KIND_OF_REASON, block_for_reason
from flowfabric.core.rules.executions.delay import WAITING_CHILDREN, yield_lease
from flowfabric.core.rules.executions.read import (
    current_attempt_index,
    display_detail,
    find_execution,
    first_result,
    result_of,
)
from flowfabric.core.rules.leases.renew import expire_lease
from flowfabric.core.rules.shared.fencing import fenced, store_release_result, stored_release_result
from flowfabric.core.state import public_state, state_vector
from flowfabric.core.vocabulary import LeaseState
from flowfabric.core.work import Work


@rule(GetExecutionNamespaceArgs, query=True)
def get_execution_namespace(work: Work, args: GetExecutionNamespaceArgs) -> str | None:
    """Return an execution's namespace, or None if the execution is not visible to the caller."""
    execution = find_execution(work, args)
    return None if execution is None else execution.namespace


@rule(GetExecutionResultArgs, reads=first_result, query=True)
def get_execution_result(work: Work, args: GetExecutionResultArgs) -> bytes | None:
    """Return an execution's encoded result, or None if there is no result yet."""
    execution = find_execution(work, args)
    result = None if execution is None else result_of(work, execution)
    return None if result is None else result.data


@rule(MarkLeaseExpiredArgs)
def mark_lease_expired(work: Work, args: MarkLeaseExpiredArgs) -> MarkLeaseExpiredResult:
    """Mark an overdue lease as expired through ``expire_lease``, with no grace period."""
    return expire_lease(work, ExpireLeaseArgs(execution_id=args.execution_id))


@rule(BlockRouteArgs)
def block_route(work: Work, args: BlockRouteArgs) -> BlockRouteOutcome:
    """Block an execution that no worker can run. If that is refused, return the reason instead of raising."""
    reason, code = args.reason_code, ""
    if reason not in KIND_OF_REASON:
        reason, code = BlockingReason.WAITING_FOR_CAPABLE_WORKER, reason
    try:
        block_for_reason(work, args.execution_id, reason, args.reason_detail, code)
    except (errors.NotFound, errors.StateRefusal) as refusal:
        return RouteBlockRejected(message=refusal.code)
    return RouteBlocked(execution_id=args.execution_id)


@rule(MoveToWaitingChildrenArgs)
def move_to_waiting_children(work: Work, args: MoveToWaitingChildrenArgs) -> MoveToWaitingChildrenResult:
    """Release the lease so that the execution can wait for its dependencies.

    If it has no unresolved dependencies, the execution can be claimed again immediately.

    Raises:
        ExecutionNotFound, FenceRequired, ExecutionNotActive, LeaseRevoked, StaleLease: checked in this order.
    """
    execution = work.execution(args.execution_id)
    stored_result = stored_release_result(execution, args.fence, args)
    if stored_result is not None:
        return stored_result
    lease, attempt = fenced(work, execution, args.fence, args.source, args.attempt_index)
    execution = work.edit(execution)
    yield_lease(work, execution, WAITING_CHILDREN)
    outcome = MovedToWaitingChildren(execution_id=args.execution_id, public_state=public_state(execution))
    store_release_result(execution, lease, attempt, args, outcome)
    return outcome


@rule(ReadExecCoreFieldsArgs, query=True)
def read_exec_core_fields(work: Work, args: ReadExecCoreFieldsArgs) -> ExecCoreFields | None:
    """Return the requested fields of an execution as strings, or None if it is not found."""
    execution = find_execution(work, args)
    if execution is None:
        return None
    values = core_fields(execution)
    if "blocking_detail" in args.fields:
        values["blocking_detail"] = display_detail(work, execution)
    return ExecCoreFields(fields={name: _text(values.get(name)) for name in args.fields})


def core_fields(execution: Execution) -> dict[str, object]:
    """Return an execution's fields, keyed by the names that the contracts use."""
    values: dict[str, object] = {
        **{name: getattr(execution, name) for name in OWN_FIELDS},
        **{name: getattr(execution, field) for name, field in RENAMED_FIELDS.items()},
        **msgspec.structs.asdict(state_vector(execution)),
        "partition_id": partition_of(execution.execution_id),
        "current_attempt_index": current_attempt_index(execution),
        "current_attempt_id": None if execution.attempt is None else execution.attempt.attempt_id,
        "is_pause_pending": execution.pause_reason is not None or None,
        "delay_until": max((b.until_ms for b in execution.blockers if b.until_ms is not None), default=None),
    }
    if (lease := execution.lease) is not None:
        values |= {
            "current_lease_id": lease.lease_id,
            "current_worker_id": lease.worker_id,
            "current_worker_instance_id": lease.worker_instance_id,
            "lease_acquired_at": lease.acquired_at,
            "lease_expires_at": lease.expires_at,
            "lease_last_renewed_at": lease.last_renewed_at,
            "lease_expired_at": lease.ended_at if lease.state is LeaseState.EXPIRED else None,
            "lease_revoked_at": lease.ended_at if lease.state is LeaseState.REVOKED else None,
            "lease_revoke_reason": lease.revoke_reason,
        }
    return values


def _text(value: object) -> str | None:
    return None if value is None else ",".join(value) if isinstance(value, tuple) else str(value)


OWN_FIELDS: Final = (
    "execution_id",
    "namespace",
    "lane_id",
    "execution_kind",
    "priority",
    "creator_identity",
    "created_at",
    "started_at",
    "completed_at",
    "last_transition_at",
    "last_mutation_at",
    "retry_count",
    "replay_count",
    "signal_count",
    "flow_id",
    "deadline_at",
    "progress_pct",
    "progress_message",
    "progress_updated_at",
    "failure_reason",
    "failure_category",
    "cancellation_reason",
    "cancelled_by",
)


RENAMED_FIELDS: Final = {
    "total_attempt_count": "attempt_count",
    "lease_reclaim_count": "reclaim_count",
    "current_lease_epoch": "lease_epoch",
    "current_lane": "lane_id",
    "current_suspension_id": "suspension_id",
    "current_waitpoint_id": "waitpoint_id",
    "pending_retry_reason": "retry_reason",
    "required_capabilities": "capabilities",
}
"""The ``Execution`` attribute for each contract field that is stored under a different name."""
