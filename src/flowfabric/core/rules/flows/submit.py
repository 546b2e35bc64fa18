"""Creating a whole flow in one commit."""

import hashlib
from collections import Counter
from typing import Final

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
from flowfabric.contracts.member_errors import name_member
from flowfabric.contracts.tenants import taken_by_other_tenant, tenant_of
from flowfabric.core.commands import CheckFlowArgs
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.payload_marks import without_marks, without_value_labels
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
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.retention import is_keyed
from flowfabric.core.rules.declarations import (
    call_digests_of,
    declarations_key,
    with_declaration,
    without_input_check,
)
from flowfabric.core.rules.flows.edges import add_edges
from flowfabric.core.rules.flows.graph import flow_subject, get_flow, progress_of
from flowfabric.core.rules.flows.joins import wait_for
from flowfabric.core.rules.flows.members import add_member, create_flow, require_partition
from flowfabric.core.rules.shared.debounce import queue_submissions
from flowfabric.core.rules.submissions import (
    as_given,
    create_execution,
    request_digest,
    with_tenant_toggled,
)
from flowfabric.core.work import Work
lazy from flowfabric.core.payloads.call_digests import have_same_defaults

INLINE_SIZE_MAX: Final = 128
"""The maximum number of members plus edges in a graph that is stored inside its flow record.

The size is limited because the whole graph is read whenever a member is claimed.
"""


def _read_keys(args: SubmitFlowArgs) -> tuple[Key, ...]:
    """Return the record keys to prefetch for ``submit_flow``.

    They cover the records to be created, and each member's handler declarations, budgets and quota policy.
    Loading these on demand would make the rule run again for each member.
    """
    keys = list(_new_keys(args))
    for execution in args.executions:
        if execution.declared_parts:
            keys.append(declarations_key(execution.namespace, execution.execution_kind))
        keys += _limit_keys(execution)
    return tuple(dict.fromkeys(keys))


def _limit_keys(execution: CreateExecutionArgs) -> list[Key]:
    """Return the keys of the budgets and the quota policy that a member refers to."""
    policy = resolve_names(execution.policy, execution.namespace)
    if policy is None:
        return []
    keys = [key_for(Budget, budget_identity(budget_id)) for budget_id in policy.budget_ids or ()]
    if policy.quota_policy_id is not None:
        keys.append(key_for(QuotaPolicy, quota_identity(policy.quota_policy_id)))
    return keys


def _new_keys(args: SubmitFlowArgs) -> tuple[Key, ...]:
    """Return the keys of the new records that the rule reads before it creates them."""
    members = [execution.execution_id for execution in args.executions]
    flow = flow_identity(args.flow_id)
    keys = [key_for(Flow, flow), *[key_for(Execution, member) for member in members]]
    if not _may_be_inline(args):
        keys += [key_for(record_type, member) for record_type in (FlowNode, EdgeGroup) for member in members]
        keys += [key_for(Edge, f"{flow}/{edge.edge_id}") for edge in args.edges]
    return tuple(keys)


def _input_digest(submission: CreateExecutionArgs, known: bytes = b"") -> bytes:
    """Return the digest of an input, which is ``known`` unless the input is coded or has value labels."""
    header = coded_header(submission.input_payload, submission.payload_encoding)
    if header and header.digest:
        return header.digest.encode()
    data = without_value_labels(submission.input_payload)
    return known if known and data == submission.input_payload else hashlib.sha256(data).digest()


@rule(SubmitFlowArgs, subject=flow_subject, reads=_read_keys, creates=_new_keys)
def submit_flow(work: Work, args: SubmitFlowArgs) -> SubmitFlowResult:
    """Atomically create a flow with its members and graph. Repeating the submission changes nothing.

    Raises:
        IdempotencyConflict: a different submission, or another tenant's, has created a flow with this id.
        InvalidInput: a member's execution already exists, or is in a different partition or namespace. See
            ``create_flow`` and ``add_edges`` for further errors.
    """
    opening = CreateFlowArgs(flow_id=args.flow_id, flow_kind=args.flow_kind, namespace=args.namespace)
    created = create_flow(work, opening)
    flow = get_flow(work, args.flow_id)
    if isinstance(created, FlowExists):
        _require_repeat(work, args, flow)
        return created
    ids = tuple(submission.execution_id for submission in args.executions)
    names = (*args.member_names, *[""] * len(ids))[: len(ids)]
    flow, members = work.edit(flow), []
    flow.graph = _inline_graph(args, ids, names)
    executions = [_declared(work, one, name) for one, name in zip(args.executions, names, strict=True)]
    lanes = {
        key_for(Lane, lane_identity(submission.namespace, submission.lane_id)) for submission in executions
    }
    work.load(*lanes, *{key for submission in executions for key in _limit_keys(submission)})
    for submission, name in zip(executions, names, strict=True):
        try:
            outcome = create_execution(work, submission)
        except (errors.InvalidInput, errors.NotFound, errors.LaneClosed, errors.LimitExceeded) as error:
            name_member(error, name)
            raise
        if isinstance(outcome, ExecutionDuplicate):
            raise errors.InvalidInput(field="execution_id", value=submission.execution_id, rule="is in use")
        require_partition(args.flow_id, submission.execution_id)
        member = work.edit(work.execution(submission.execution_id))
        add_member(work, flow, member, name)
        members.append(member)
    queue_submissions(work, executions)
    digests = [
        _input_digest(one, member.input_sha256) for one, member in zip(executions, members, strict=True)
    ]
    flow.submission_sha256 = submission_digest(args, digests, "digests")
    if not args.has_generated_id:
        flow.calls_sha256 = _calls_digest(work, args)
    if is_keyed(flow):
        flow.given_sha256 = _calls_digest(work, args, is_as_given=True)
        if any(submission.reduced_digest for submission in args.executions):
            flow.default_checksums = _default_checksums(args)
            flow.reduced_sha256 = _calls_digest(work, args, is_as_given=True, is_reduced=True)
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


def _require_repeat(work: Work, args: SubmitFlowArgs, flow: Flow) -> None:
    """Raise ``IdempotencyConflict`` unless a submission repeats the flow's, for the same tenants."""
    stored = work.read_all(Execution, [member.execution_id for member in args.executions])
    for given, first in zip(args.executions, stored, strict=True):
        if first is not None and tenant_of(first.tags) != tenant_of(given.tags):
            name = "idempotency key" if is_keyed(flow) else "id"
            raise errors.IdempotencyConflict(taken_by_other_tenant(name), flow_id=args.flow_id)
    if _repeats(work, args, flow):
        return
    members = tuple(map(with_tenant_toggled, args.executions))
    if not _repeats(work, msgspec.structs.replace(args, executions=members), flow):
        raise errors.IdempotencyConflict(flow_id=args.flow_id)


def _repeats(work: Work, args: SubmitFlowArgs, flow: Flow) -> bool:
    """Return whether a submission matches the one that has created the flow."""
    inputs = [without_marks(member.input_payload, member.payload_encoding) for member in args.executions]
    digests = [_input_digest(member) for member in args.executions]
    if flow.submission_sha256 in (
        submission_digest(args, digests, "digests"),
        # Also accept the digests that earlier releases stored. Those releases encoded payloads without type
        # information such as class tags, and the first release hashed the inputs instead of their digests.
        submission_digest(args, [hashlib.sha256(data).digest() for data in inputs], "digests"),
        submission_digest(args, inputs),
    ):
        return True
    return (
        flow.calls_sha256 == _calls_digest(work, args)
        or flow.given_sha256 == _calls_digest(work, args, is_as_given=True)
        or (
            have_same_defaults(flow.default_checksums, _default_checksums(args))
            and _calls_digest(work, args, is_as_given=True, is_reduced=True)
            in (flow.given_sha256, flow.reduced_sha256)
        )
    )


@rule(CheckFlowArgs, subject=no_subject, reads=lambda args: _read_keys(args.submission), query=True)
def check_flow(work: Work, args: CheckFlowArgs) -> SubmitFlowResult:
    """Run ``submit_flow``, and discard its changes."""
    outcome = submit_flow(work, args.submission)
    work.writes.clear()
    work.events.clear()
    return outcome


def _declared(work: Work, submission: CreateExecutionArgs, name: str) -> CreateExecutionArgs:
    """Apply the handler's declaration to a member, and name the member if its input is refused."""
    try:
        return with_declaration(work, submission)
    except errors.InvalidInput as error:
        name_member(error, name)
        raise


def _default_checksums(args: SubmitFlowArgs) -> tuple[int, ...]:
    return tuple(sorted({checksum for member in args.executions for checksum in member.default_checksums}))


def _calls_digest(
    work: Work, args: SubmitFlowArgs, *, is_as_given: bool = False, is_reduced: bool = False
) -> bytes:
    """Return a digest of a flow that is the same whether its members were given by handler or by name.

    With ``is_as_given``, it leaves out the options that the members' handlers supply, and with
    ``is_reduced`` the fields that have their default.
    """
    members, inputs = [], []
    for submission in args.executions:
        member = (
            as_given(submission) if is_as_given else with_declaration(work, without_input_check(submission))
        )
        calls = call_digests_of(work, submission)
        members.append(msgspec.structs.replace(member, payload_encoding="call") if calls else member)
        whole = calls[0] if calls else _input_digest(submission)
        inputs.append((is_reduced and submission.reduced_digest) or whole)
    return submission_digest(msgspec.structs.replace(args, executions=tuple(members)), inputs, "calls")


def _may_be_inline(args: SubmitFlowArgs) -> bool:
    is_small = len(args.executions) + len(args.edges) <= INLINE_SIZE_MAX
    return args.seal and is_small and all(isinstance(group.policy, AllOfEdges) for group in args.groups)


def _inline_graph(args: SubmitFlowArgs, ids: tuple[str, ...], names: tuple[str, ...]) -> InlineGraph | None:
    """Return the graph in the inline form that is stored in the flow record, or None if it does not qualify.

    The graph must be small and sealed, and have only all-of joins. Every edge must also lead from an earlier
    to a later member, which rules out cycles. Any other graph is validated and stored by ``add_edges``.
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
    """Return a digest of a flow submission, ignoring edge ids, which differ when the request is retried.

    ``inputs`` replaces the members' input payloads. ``form`` labels their representation, so that digests of
    different representations cannot collide.
    """
    content = (
        args.flow_kind,
        [
            (submission.execution_id, request_digest(msgspec.structs.replace(submission, input_payload=data)))
            for submission, data in zip(args.executions, inputs, strict=True)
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
