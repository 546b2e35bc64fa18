"""Creating a whole flow in one commit, out of the rules that build one step by step."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric import errors
from flowfabric.contracts.executions import ExecutionDuplicate
from flowfabric.contracts.flows import (
    AddEdgesArgs,
    CreateFlowArgs,
    FlowExists,
    FlowSubmitted,
    SubmitFlowArgs,
    SubmitFlowResult,
)
from flowfabric.core.policies import resolve_names
from flowfabric.core.records import (
    Budget,
    Edge,
    EdgeGroup,
    Execution,
    Flow,
    FlowNode,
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
from flowfabric.core.rules.creation import create_execution, request_digest
from flowfabric.core.rules.edges import add_edges
from flowfabric.core.rules.flows import add_member, create_flow, require_partition
from flowfabric.core.rules.graph import flow_subject, the_flow

if TYPE_CHECKING:
    from collections.abc import Iterator

    from flowfabric.core.work import Work


def _touched(args: SubmitFlowArgs) -> tuple[Key, ...]:
    """What is there before the flow is, all of it read together.

    Were it asked for member by member, the rule would run once more for each of them.
    """
    return (*_made(args), *dict.fromkeys(_policies_named(args)))


def _made(args: SubmitFlowArgs) -> tuple[Key, ...]:
    """What is new, as far as it is read before it is written."""
    members = [execution.execution_id for execution in args.executions]
    flow = flow_identity(args.flow_id)
    return (
        key_for(Flow, flow),
        *(key_for(record_type, member) for record_type in MEMBER_RECORDS for member in members),
        *(key_for(Edge, f"{flow}/{edge.edge_id}") for edge in args.edges),
    )


MEMBER_RECORDS: Final = (Execution, FlowNode, EdgeGroup)
"""What is read of every member."""


def _policies_named(args: SubmitFlowArgs) -> Iterator[Key]:
    """The budgets and quota policies that the members name."""
    for execution in args.executions:
        policy = resolve_names(execution.policy, execution.namespace)
        if policy is None:
            continue
        yield from (key_for(Budget, budget_identity(budget_id)) for budget_id in policy.budget_ids or ())
        if policy.quota_policy_id is not None:
            yield key_for(QuotaPolicy, quota_identity(policy.quota_policy_id))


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
        inputs = [asked.input_payload for asked in args.executions]  # earlier releases digested them whole
        digests = [hashlib.sha256(data).digest() for data in inputs]
        if flow.submission_sha256 not in (
            submission_digest(args, digests, "digests"),
            submission_digest(args, inputs),
        ):
            raise errors.IdempotencyConflict(flow_id=args.flow_id)
        return created
    flow, names, digests = work.edit(flow), iter(args.member_names), []
    work.read_all(Lane, {lane_identity(asked.namespace, asked.lane_id) for asked in args.executions})
    for asked in args.executions:
        if isinstance(create_execution(work, asked), ExecutionDuplicate):
            raise errors.InvalidInput(field="execution_id", value=asked.execution_id, rule="is in use")
        require_partition(args.flow_id, asked.execution_id)
        member = work.edit(work.execution(asked.execution_id))
        add_member(work, flow, member, next(names, ""))
        digests.append(member.input_sha256)
    flow.submission_sha256 = submission_digest(args, digests, "digests")
    ids = tuple(asked.execution_id for asked in args.executions)
    add_edges(work, AddEdgesArgs(flow_id=args.flow_id, edges=args.edges, groups=args.groups, seal=args.seal))
    return FlowSubmitted(flow_id=args.flow_id, execution_ids=ids)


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
