"""Requested deletions: marking executions and flows, freeing their keys, and erasing their events.

A marked record is invisible to all callers, and stays in an index until ``engine.operations.deletions`` has
removed all its data, so an interrupted deletion is always finished.

No record is left to remember the request, so the operator log's entry holds a digest of the request id.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.states import state_word
from flowfabric.core.commands import BeginDeletionArgs, BeginFlowDeletionArgs, FreeKeyArgs
from flowfabric.core.events import Event, Family
from flowfabric.core.filters import digest
from flowfabric.core.records import Execution, Flow, FlowProgress, KeyReservation, flow_identity, key_for
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.failure_hooks import has_open_hook
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.submissions import key_reservation_identity
from flowfabric.core.state import is_terminal, public_state
from flowfabric.core.work import Envelope, Work

DELETED: Final = "deleted"
FLOW_DELETED: Final = "flow_deleted"
KEPT_IN_EVENTS: Final = frozenset({
    "attempt_id", "budget_id", "effect", "failure_category", "kind", "lane_id", "lease_id",
    "previous_worker_instance_id", "signal_id", "suspension_id", "waitpoint_id", "worker_id",
    "worker_instance_id",
})  # fmt: skip
"""The text fields that the events of a deleted execution keep. None of them comes from its data."""


@rule(BeginDeletionArgs, subject=no_subject, reads=lambda args: (execution_subject(args),))
def begin_deletion(work: Work, args: BeginDeletionArgs) -> bool:
    """Mark a finished execution as deleted, unless it is marked already. Return whether it exists.

    Raises:
        ExecutionNotEligible: the execution is a member of a flow that is not being removed.
        ExecutionNotTerminal: the execution or its failure hook has not ended.
    """
    execution = work.read(Execution, args.execution_id)
    if execution is None or work.envelope.namespace not in (None, execution.namespace):
        return False
    if execution.is_deleted:
        return True
    if not is_terminal(execution):
        raise not_ended(execution)
    flow = None if execution.flow_id is None else work.read(Flow, flow_identity(execution.flow_id))
    if flow is not None and flow.removing_since is None:
        raise in_flow(execution)
    if has_open_hook(work, execution):
        raise errors.ExecutionNotTerminal(
            f"The failure hook of {args.execution_id} has not ended. Wait for it or cancel it first.",
            execution_id=args.execution_id,
        )
    if args.dry_run:
        return True
    execution = work.edit(execution)
    execution.removing_since, execution.is_deleted, execution.tags = work.now, True, {}
    if execution.overlap is not None:
        execution.overlap = replace(execution.overlap, merged_tags=())
    if args.tree_size:
        request = request_mark(work.envelope)
        log_action(
            work, DELETED, execution=execution, reason=args.reason, executions=args.tree_size, request=request
        )
    return True


@rule(
    BeginFlowDeletionArgs,
    subject=no_subject,
    reads=lambda args: (key_for(Flow, flow_identity(args.flow_id)),),
)
def begin_flow_deletion(work: Work, args: BeginFlowDeletionArgs) -> bool:
    """Mark a flow as deleted, unless it is marked already. Return whether it exists.

    Raises:
        ExecutionNotTerminal: the flow has not counted the end of every member.
    """
    identity = flow_identity(args.flow_id)
    flow, progress = work.read(Flow, identity), work.read(FlowProgress, identity)
    if flow is None or progress is None or work.envelope.namespace not in (None, flow.namespace):
        return False
    if flow.is_deleted:
        return True
    if sum(progress.outcomes.values()) < flow.node_count:
        raise errors.ExecutionNotTerminal(
            f"The flow {args.flow_id} has not ended. Wait for it or cancel it first.", flow_id=args.flow_id
        )
    if args.dry_run:
        return True
    flow = work.edit(flow)
    flow.removing_since, flow.is_deleted = work.now, True
    request = request_mark(work.envelope)
    log_action(work, FLOW_DELETED, flow=flow, reason=args.reason, executions=args.tree_size, request=request)
    return True


@rule(
    FreeKeyArgs,
    subject=no_subject,
    reads=lambda args: (
        key_for(KeyReservation, key_reservation_identity(args.namespace, args.idempotency_key)),
    ),
)
def free_key(work: Work, args: FreeKeyArgs) -> bool:
    """Free an idempotency key if it is bound to the given execution, and return whether it was."""
    work.require_namespace(args.namespace)
    bound = work.read(KeyReservation, key_reservation_identity(args.namespace, args.idempotency_key))
    if bound is None or bound.execution_id != args.execution_id:
        return False
    work.remove(bound)
    return True


def not_ended(execution: Execution, role: str = "") -> errors.ExecutionNotTerminal:
    """Build the refusal of a deletion that an open execution prevents. ``role`` says how it is related."""
    named = f"{execution.execution_id}, {role}," if role else execution.execution_id
    return errors.ExecutionNotTerminal(
        f"{named} is {state_word(public_state(execution))}. "
        "Wait for it to end or cancel it, and delete again.",
        execution_id=execution.execution_id,
        lifecycle_phase=execution.phase,
    )


def in_flow(execution: Execution) -> errors.ExecutionNotEligible:
    """Build the refusal of a deletion that would leave a flow without one of its members."""
    return errors.ExecutionNotEligible(
        f"{execution.execution_id} is a member of the flow {execution.flow_id}. Delete the flow instead.",
        execution_id=execution.execution_id,
        flow_id=execution.flow_id,
    )


def request_mark(envelope: Envelope) -> str:
    """Return the value by which the operator log recognises a deletion whose reply was lost."""
    return digest(envelope.request_id)[:12]


def erased(event: Event) -> Event:
    """Return an event of a deleted execution without its tags, and without texts that may hold its data."""
    return replace(event, tags={}, data={} if event.family is Family.TAG else without_texts(event).data)


def without_texts(event: Event) -> Event:
    """Return an event without texts that may hold its execution's data. Subscribers still see its tags."""
    if event.family in (Family.OPERATOR, Family.TAG):
        return event
    data = {
        name: "" if isinstance(value, str) and name not in KEPT_IN_EVENTS else value
        for name, value in event.data.items()
    }
    return replace(event, data=data)
