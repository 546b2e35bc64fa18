"""Creating a whole flow in one commit."""

from __future__ import annotations

import hashlib
from collections import Counter
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs, ExecutionDuplicate
from flowfabric.contracts.flows import (
    AddEdgesArgs,
    AllOfEdges,
    CreateFlowArgs,
    FlowExists,
    FlowSubmitted,
    SubmitFlowArgs,
    SubmitFlowResult,
)
from flowfabric.core.payload_marks import without_marks
from flowfabric.core.policies import resolve_names
from flowfabric.core.records import (
    Budget,
    Edge,
    EdgeGroup,
    Execution,
    Flow,
    FlowNode,
    InlineEdge,
    InlineGraph,
    Key,
    Lane,
    QuotaPolicy,
    budget_identity,
    flow_identity,
    key_for,
    lane_identity,
    quota_identity,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.declarations import declarations_key, with_declaration
from flowfabric.core.rules.flows.edges import add_edges
from flowfabric.core.rules.flows.graph import flow_subject, progress_of, the_flow
from flowfabric.core.rules.flows.joins import wait_for
from flowfabric.core.rules.flows.members import add_member, create_flow, require_partition
from flowfabric.core.rules.submissions import create_execution, request_digest

if TYPE_CHECKING:
    from flowfabric.core.work import Work


INLINE_SIZE_MAX: Final = 128
"""How many members and edges an inline graph has together. Every claim of a member reads all of it."""


def _touched(args: SubmitFlowArgs) -> tuple[Key, ...]:
    """The keys to load together: new records, and the members' declarations, budgets and quota policies.

    Were it asked for member by member, the rule would run once more for each of them.
    """
    keys = list(_made(args))
    for execution in args.executions:
        if execution.declared_parts:
            keys.append(declarations_key(execution.namespace, execution.execution_kind))
        keys += _limit_keys(execution)
    return tuple(dict.fromkeys(keys))


def _limit_keys(execution: CreateExecutionArgs) -> list[Key]:
    """The budgets and the quota policy that a member names."""
    policy = resolve_names(execution.policy, execution.namespace)
    if policy is None:
        return []
    keys = [key_for(Budget, budget_identity(budget_id)) for budget_id in policy.budget_ids or ()]
    if policy.quota_policy_id is not None:
        keys.append(key_for(QuotaPolicy, quota_identity(policy.quota_policy_id)))
    return keys


def _made(args: SubmitFlowArgs) -> tuple[Key, ...]:
    """What is new, as far as it is read before it is written."""
    members = [execution.execution_id for execution in args.executions]
    flow = flow_identity(args.flow_id)
    keys = [key_for(Flow, flow), *[key_for(Execution, member) for member in members]]
    if not _may_be_inline(args):
        keys += [key_for(record_type, member) for record_type in (FlowNode, EdgeGroup) for member in members]
        keys += [key_for(Edge, f"{flow}/{edge.edge_id}") for edge in args.edges]
    return tuple(keys)


@rule(SubmitFlowArgs, subject=flow_subject, reads=_touched, creates=_made)
def submit_flow(work: Work, args: SubmitFlowArgs) -> SubmitFlowResult:
    """Create the flow, its members and its graph, all or nothing. A flow that exists stays as it is.

    Raises:
        IdempotencyConflict: the flow exists, and not because of this very submission.
        InvalidInput: an execution exists already, or is in another partition or namespace; or see
            ``create_flow`` and ``add_edges``, which say what else is refused.
    """
    opening = CreateFlowArgs(flow_id=args.flow_id, flow_kind=args.flow_kind, namespace=args.namespace)
    created = create_flow(work, opening)
    flow = the_flow(work, args.flow_id)
    if isinstance(created, FlowExists):
        inputs = [without_marks(asked.input_payload, asked.payload_encoding) for asked in args.executions]
        digests = [hashlib.sha256(asked.input_payload).digest() for asked in args.executions]
        if flow.submission_sha256 not in (
            submission_digest(args, digests, "digests"),
            # Earlier releases wrote no marks, and the first digested the inputs whole.
            submission_digest(args, [hashlib.sha256(data).digest() for data in inputs], "digests"),
            submission_digest(args, inputs),
        ):
            raise errors.IdempotencyConflict(flow_id=args.flow_id)
        return created
    ids = tuple(asked.execution_id for asked in args.executions)
    names = (*args.member_names, *[""] * len(ids))[: len(ids)]
    flow, members = work.edit(flow), []
    flow.graph = _inline_graph(args, ids, names)
    executions = [with_declaration(work, asked) for asked in args.executions]
    lanes = {key_for(Lane, lane_identity(asked.namespace, asked.lane_id)) for asked in executions}
    work.load(*lanes, *{key for asked in executions for key in _limit_keys(asked)})
    for asked, name in zip(executions, names, strict=True):
        if isinstance(create_execution(work, asked), ExecutionDuplicate):
            raise errors.InvalidInput(field="execution_id", value=asked.execution_id, rule="is in use")
        require_partition(args.flow_id, asked.execution_id)
        member = work.edit(work.execution(asked.execution_id))
        add_member(work, flow, member, name)
        members.append(member)
    flow.submission_sha256 = submission_digest(args, [member.input_sha256 for member in members], "digests")
    if flow.graph is None:
        add_edges(
            work, AddEdgesArgs(flow_id=args.flow_id, edges=args.edges, groups=args.groups, seal=args.seal)
        )
    else:
        for position, upstreams in Counter(edge.downstream for edge in flow.graph.edges).items():
            wait_for(work, members[position], upstreams)
        flow.edge_count, flow.sealed_at = len(args.edges), work.now
        flow.graph_revision += flow.edge_count
        work.edit(progress_of(work, flow)).is_inline = True
    return FlowSubmitted(flow_id=args.flow_id, execution_ids=ids)


def _may_be_inline(args: SubmitFlowArgs) -> bool:
    is_small = len(args.executions) + len(args.edges) <= INLINE_SIZE_MAX
    return args.seal and is_small and all(isinstance(group.policy, AllOfEdges) for group in args.groups)


def _inline_graph(args: SubmitFlowArgs, ids: tuple[str, ...], names: tuple[str, ...]) -> InlineGraph | None:
    """The graph, if it can be inline and is plainly sound. ``add_edges`` judges all others.

    Edges that lead from earlier members to later ones close no cycle.
    """
    joins = {edge.downstream_execution_id for edge in args.edges}
    if not _may_be_inline(args) or any(group.downstream_execution_id not in joins for group in args.groups):
        return None
    positions = {member: position for position, member in enumerate(ids)}
    edges = []
    for edge in args.edges:
        upstream = positions.get(edge.upstream_execution_id)
        downstream = positions.get(edge.downstream_execution_id)
        if upstream is None or downstream is None or upstream >= downstream:
            return None
        edges.append(InlineEdge(edge.edge_id, upstream, downstream, edge.data_passing_ref))
    return InlineGraph(ids, names, tuple(edges))


def submission_digest(args: SubmitFlowArgs, inputs: list[bytes], *form: str) -> bytes:
    """A digest of the flow that is asked for, without the ids of edges, which are minted anew.

    ``inputs`` stand for those of the members, and ``form`` says how, so that no two forms can be equal.
    """
    content = (
        args.flow_kind,
        [
            (asked.execution_id, request_digest(msgspec.structs.replace(asked, input_payload=data)))
            for asked, data in zip(args.executions, inputs, strict=True)
        ],
        [
            (edge.upstream_execution_id, edge.downstream_execution_id, edge.data_passing_ref)
            for edge in args.edges
        ],
        args.groups,
        args.seal,
        *form,
    )
    return hashlib.sha256(msgspec.msgpack.encode(content)).digest()
