"""Rules that create, cancel, tag and read flows, and add members to them."""

from typing import Final

from flowfabric import errors
from flowfabric.contracts.executions import TagsSet
from flowfabric.contracts.flows import (
    AddExecutionToFlowArgs,
    AddExecutionToFlowResult,
    CancelFlowHeader,
    CancelFlowHeaderArgs,
    CreateFlowArgs,
    CreateFlowResult,
    DescribeFlowArgs,
    EdgeGroupSnapshot,
    FlowAlreadyEnded,
    FlowCancellationPolicy,
    FlowCancelStarted,
    FlowCreated,
    FlowExists,
    FlowMemberInfo,
    FlowSnapshot,
    ListFlowMembersArgs,
    ListFlowMembersPage,
    MemberAdded,
    MemberExists,
    SetFlowTagsArgs,
    SetFlowTagsResult,
)
from flowfabric.contracts.ids import partition_of
from flowfabric.contracts.limits import FLOW_NODES_MAX, TAGS_MAX
from flowfabric.core.commands import CancelFlowMemberArgs, Settled
from flowfabric.core.events import Event, Family
from flowfabric.core.inline_graphs import spill
from flowfabric.core.records import (
    ORDINARY_PERIOD,
    EdgeGroup,
    Execution,
    Flow,
    FlowMember,
    FlowProgress,
    Message,
    RetentionHold,
    flow_identity,
    in_order,
    key_for,
)
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.executions.cancel import FLOW_CASCADE, cancel
from flowfabric.core.rules.flows.graph import (
    CANCELLED,
    COMPLETED,
    FAILED,
    cancels,
    find_flow,
    flow_state,
    flow_subject,
    get_flow,
    members_of,
    progress_of,
    read_graph,
    require_open,
    restart_retention,
)
from flowfabric.core.rules.flows.joins import count_member
from flowfabric.core.rules.lanes import with_lane_blockers
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.state import is_terminal, public_state
from flowfabric.core.work import Work

REASON_CHARS_SHOWN: Final = 200
MEMBERS_SHOWN_MAX: Final = 1_000
"""The maximum number of members that one rule reads in order to list their ids or joins."""

CANCELLING = frozenset({FlowCancellationPolicy.CANCEL_ALL, FlowCancellationPolicy.CANCEL_PENDING})
"""The flow cancellation policies that also cancel members."""

_REACH: Final[dict[str | None, int]] = {
    FlowCancellationPolicy.CANCEL_PENDING: 1,
    FlowCancellationPolicy.CANCEL_ALL: 2,
}
"""The rank of each policy that cancels members. It selects all the members that a lower rank selects."""


@rule(CreateFlowArgs, subject=flow_subject)
def create_flow(work: Work, args: CreateFlowArgs) -> CreateFlowResult:
    """Create a flow. Do nothing if it already exists.

    Raises:
        InvalidInput: the namespace is not the caller's, or the flow id is in use in another namespace.
        Contention: a flow with this id is being deleted.
    """
    work.require_namespace(args.namespace)
    existing = work.read(Flow, flow_identity(args.flow_id))
    if existing is not None and existing.removing_since is not None:
        raise errors.Contention(flow_id=args.flow_id, removing_since=existing.removing_since)
    if existing is not None and existing.namespace != args.namespace:
        raise errors.InvalidInput(field="flow_id", value=args.flow_id, rule="is in use")
    if existing is not None:
        return FlowExists(flow_id=args.flow_id)
    flow = Flow(
        flow_id=args.flow_id,
        namespace=args.namespace,
        flow_kind=args.flow_kind,
        created_at=work.now,
        last_mutation_at=work.now,
        indexed=True,
    )
    work.add(flow)
    hold = RetentionHold(ORDINARY_PERIOD, work.now)
    work.add(FlowProgress(flow_id=args.flow_id, namespace=args.namespace, retention_hold=hold))
    work.publish(
        Event(
            family=Family.EXECUTION,
            name="flow_created",
            namespace=flow.namespace,
            execution_id="",
            at_ms=work.now,
            flow_id=flow.flow_id,
            data={"kind": args.flow_kind},
        )
    )
    return FlowCreated(flow_id=args.flow_id)


@rule(AddExecutionToFlowArgs)
def add_execution_to_flow(work: Work, args: AddExecutionToFlowArgs) -> AddExecutionToFlowResult:
    """Add an execution to a flow. If the execution has already ended, its outcome is counted immediately.

    Raises:
        InvalidInput: the execution is in a different partition or namespace from the flow.
        FlowNotFound, ExecutionNotFound, AlreadyMemberOfDifferentFlow: checked in this order.
        FlowAlreadyTerminal, FlowSealed, FlowTooLarge: the flow accepts no more members.
    """
    require_partition(args.flow_id, args.execution_id)
    flow = get_flow(work, args.flow_id)
    execution = work.execution(args.execution_id)
    if execution.flow_id == args.flow_id:
        return MemberExists(execution_id=args.execution_id, node_count=flow.node_count)
    require_open(work, flow)
    if execution.flow_id is not None:
        raise errors.AlreadyMemberOfDifferentFlow(
            execution_id=args.execution_id, current_flow_id=execution.flow_id
        )
    flow = work.edit(flow)
    add_member(work, flow, work.edit(execution))
    count_member(work, work.execution(args.execution_id))
    return MemberAdded(execution_id=args.execution_id, new_node_count=flow.node_count)


def require_partition(flow_id: str, execution_id: str) -> None:
    """Raise ``InvalidInput`` if the execution is not in the flow's partition."""
    partition = partition_of(flow_identity(flow_id))
    if partition_of(execution_id) != partition:
        raise errors.InvalidInput(
            field="execution_id",
            value=execution_id,
            rule=f"PartitionMismatch: must begin {{fp:{partition}}}",
            rule_is="problem",
        )


def add_member(work: Work, flow: Flow, execution: Execution, name: str = "") -> None:
    """Append an execution to an open flow's members. Both records must be editable copies."""
    if execution.namespace != flow.namespace:
        raise errors.InvalidInput(
            field="execution_id",
            value=execution.execution_id,
            rule=f"in namespace {flow.namespace!r}",
            rule_is="condition",
        )
    if flow.node_count >= FLOW_NODES_MAX:
        raise errors.FlowTooLarge(flow_id=flow.flow_id, members_max=FLOW_NODES_MAX)
    if flow.graph is None:
        work.add(
            FlowMember(
                flow_id=flow.flow_id, position=flow.node_count, execution_id=execution.execution_id, name=name
            )
        )
    execution.flow_id, execution.flow_position = flow.flow_id, flow.node_count
    execution.last_mutation_at = flow.last_mutation_at = work.now
    flow.node_count += 1
    flow.graph_revision += 1


# Cancelling flows


@rule(CancelFlowHeaderArgs, subject=flow_subject)
def cancel_flow_header(work: Work, args: CancelFlowHeaderArgs) -> CancelFlowHeader:
    """Mark a flow as cancelled, and queue an outbox message to cancel its members.

    The flow's cancellation policy determines which members are cancelled. From this commit onwards they
    cannot be claimed, and they are then cancelled one by one.

    Raises:
        FlowNotFound: the flow does not exist.
    """
    flow = get_flow(work, args.flow_id)
    ids = tuple(member.execution_id for member in members_of(work, flow, limit=MEMBERS_SHOWN_MAX))
    state = flow_state(flow, progress_of(work, flow))
    reaches_further = _REACH.get(args.cancellation_policy, 0) > _REACH.get(flow.cancellation_policy, 0)
    is_escalation = args.escalate and state == CANCELLED and reaches_further
    if flow.is_closed and state in (CANCELLED, COMPLETED, FAILED) and not is_escalation:
        return FlowAlreadyEnded(
            stored_cancellation_policy=flow.cancellation_policy,
            stored_cancel_reason=flow.cancel_reason,
            member_execution_ids=ids,
        )
    flow = work.edit(flow)
    flow.last_mutation_at = work.now
    if not is_escalation:
        flow.cancelled_at, flow.cancel_reason = work.now, args.reason
    flow.cancellation_policy = args.cancellation_policy
    restart_retention(work, flow)
    if args.cancellation_policy in CANCELLING and flow.node_count:
        spill(work, flow, progress_of(work, flow))
        message = Message(execution_id=flow.identity, about="cancelled", cause="cancelled", due_at=work.now)
        if is_escalation:
            work.read(Message, message.identity)
        work.add(message)
    log_action(
        work,
        "flow_cancelled",
        flow=flow,
        old=state,
        policy=args.cancellation_policy,
        reason=args.reason,
    )
    return FlowCancelStarted(
        cancellation_policy=args.cancellation_policy, member_execution_ids=ids, member_count=flow.node_count
    )


@rule(
    CancelFlowMemberArgs,
    subject=no_subject,
    reads=lambda args: (key_for(FlowMember, args.member_id),),
)
def cancel_flow_member(work: Work, args: CancelFlowMemberArgs) -> Settled:
    """Cancel one member of a cancelled flow, and clear the member's pending cancellation request."""
    member = work.read(FlowMember, args.member_id)
    if member is None:
        return Settled(action="gone")
    flow = work.read(Flow, flow_identity(member.flow_id))
    execution = work.read(Execution, member.execution_id)
    if member.cancel_requested_at is not None:
        work.edit(member).cancel_requested_at = None
    if flow is None or flow.cancelled_at is None or execution is None or is_terminal(execution):
        return Settled(action="gone")
    if not cancels(flow, execution):
        return Settled(action="kept")
    cancel(work, work.edit(execution), flow.cancel_reason or "", FLOW_CASCADE)
    return Settled(action="cancelled")


# Tags


@rule(SetFlowTagsArgs, subject=flow_subject, idempotent=False)
def set_flow_tags(work: Work, args: SetFlowTagsArgs) -> SetFlowTagsResult:
    """Add or replace a flow's tags, even if the flow has ended.

    Raises:
        FlowNotFound: the flow does not exist.
        InvalidInput: the flow would have too many tags.
    """
    flow, tags = get_flow(work, args.flow_id), args.tags
    merged = in_order({**flow.tags, **tags})
    if len(merged) > TAGS_MAX:
        raise errors.InvalidInput(field="tags", value=str(len(merged)), rule=f"at most {TAGS_MAX} in all")
    flow = work.edit(flow)
    flow.tags = merged
    flow.last_mutation_at = work.now
    return TagsSet(count=len(tags))


# Reads


@rule(DescribeFlowArgs, subject=flow_subject, query=True)
def describe_flow(work: Work, args: DescribeFlowArgs) -> FlowSnapshot | None:
    """Return a snapshot of a flow, or None if the flow does not exist.

    With ``with_joins``, the snapshot includes the joins of the first ``MEMBERS_SHOWN_MAX`` members.
    """
    flow = find_flow(work, args.flow_id)
    if flow is None:
        return None
    progress = progress_of(work, flow)
    members = members_of(work, flow, limit=MEMBERS_SHOWN_MAX) if args.with_joins else []
    groups = read_graph(work, flow, EdgeGroup, [member.execution_id for member in members])
    return FlowSnapshot(
        flow_id=flow.flow_id,
        flow_kind=flow.flow_kind,
        namespace=flow.namespace,
        public_flow_state=flow_state(flow, progress),
        graph_revision=flow.graph_revision,
        node_count=flow.node_count,
        edge_count=flow.edge_count,
        created_at=flow.created_at,
        last_mutation_at=flow.last_mutation_at,
        cancelled_at=flow.cancelled_at,
        cancel_reason=flow.cancel_reason,
        cancellation_policy=flow.cancellation_policy,
        tags=flow.tags,
        edge_groups=tuple(_group_snapshot(group) for group in groups if group is not None and group.total),
        sealed=flow.sealed_at is not None,
        outcomes=progress.outcomes,
    )


@rule(ListFlowMembersArgs, subject=flow_subject, query=True)
def list_flow_members(work: Work, args: ListFlowMembersArgs) -> ListFlowMembersPage | None:
    """Return a page of a flow's members with their joins, or None if the flow does not exist.

    Raises:
        StoreCorrupt: a member record or its execution is missing.
    """
    flow = find_flow(work, args.flow_id)
    if flow is None:
        return None
    first = 0 if args.cursor is None else args.cursor + 1
    members = members_of(work, flow, first=first, limit=args.limit)
    ids = [member.execution_id for member in members]
    executions = with_lane_blockers(work, work.read_all(Execution, ids))
    groups = read_graph(work, flow, EdgeGroup, ids)
    more = first + len(members) < flow.node_count
    return ListFlowMembersPage(
        members=tuple(map(_member_info, members, executions, groups, strict=True)),
        next_cursor=members[-1].position if more and members else None,
    )


def _member_info(member: FlowMember, execution: Execution | None, group: EdgeGroup | None) -> FlowMemberInfo:
    if execution is None:
        raise errors.StoreCorrupt(record=key_for(Execution, member.execution_id))
    return FlowMemberInfo(
        position=member.position,
        name=member.name,
        execution_id=member.execution_id,
        execution_kind=execution.execution_kind,
        public_state=public_state(execution),
        cancel_requested=member.cancel_requested_at is not None,
        join=None if group is None or not group.total else _group_snapshot(group),
        failure_reason=(execution.failure_reason or execution.cancellation_reason)[:REASON_CHARS_SHOWN],
    )


def _group_snapshot(group: EdgeGroup) -> EdgeGroupSnapshot:
    return EdgeGroupSnapshot(
        downstream_execution_id=group.execution_id,
        policy=group.policy,
        total_deps=group.total,
        satisfied_count=group.satisfied,
        failed_count=group.failed,
        skipped_count=group.skipped,
        running_count=group.total - group.satisfied - group.failed - group.skipped,
        group_state=group.state,
    )
