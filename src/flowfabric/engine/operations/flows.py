"""Operations on whole flows: cancelling, replaying, reading the graph, and listing."""

from graphlib import TopologicalSorter
from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import ReplayExecutionArgs
from flowfabric.contracts.flows import (
    CancelFlowArgs,
    CancelFlowHeader,
    CancelFlowHeaderArgs,
    CancelFlowResult,
    CancellationScheduled,
    FlowAlreadyEnded,
    FlowCancelled,
    FlowGraph,
    FlowMemberInfo,
    FlowReplayed,
    FlowStatus,
    FlowSummary,
    GraphEdge,
    ListFlowMembersArgs,
    ListFlowsArgs,
    ListFlowsPage,
    ListRecentFlowsArgs,
    ListRecentFlowsPage,
    PartiallyCancelled,
    ReadFlowGraphArgs,
    ReplayFlowArgs,
)
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.states import PublicState
from flowfabric.core.commands import CancelFlowMemberArgs
from flowfabric.core.filters import FAILURES
from flowfabric.core.indexes import EVERYWHERE, FLOWS, FLOWS_CREATED, index_scope
from flowfabric.core.records import Flow, FlowMember, FlowNode, FlowProgress, flow_identity, key_for
from flowfabric.core.rules.flows.graph import (
    CANCELLED,
    COMPLETED,
    DROPPED,
    FAILED,
    flow_state,
)
from flowfabric.core.rules.flows.joins import counted_as
from flowfabric.core.rules.flows.members import CANCELLING, MEMBERS_SHOWN_MAX
from flowfabric.core.state import public_state
from flowfabric.core.work import Envelope
from flowfabric.engine.confirmations import confirm_reads
from flowfabric.engine.operations.bulk import REFUSALS_KEPT, refusals_among
from flowfabric.engine.operations.lists import (
    load_all,
    load_executions,
    load_member_ids,
    load_one,
    load_records,
    newest_records,
)
from flowfabric.engine.operations.registry import decide_one, operation
from flowfabric.stores.base import split_tag
lazy from flowfabric.core.flow_failures import unmet_upstreams
lazy from flowfabric.engine.context import Context

MEMBERS_PER_BATCH: Final = 256
FLOWS_EXAMINED_MAX: Final = 5_000
FLOW_KEYS: Final = key_for(Flow, "")
"""The key prefix of flow records."""

REPLAYED_STATES: Final = (PublicState.FAILED, PublicState.EXPIRED, PublicState.SKIPPED)

STATUS_OF_STATE: Final = {
    COMPLETED: FlowStatus.COMPLETED,
    FAILED: FlowStatus.FAILED,
    CANCELLED: FlowStatus.CANCELLED,
}
"""A map from each final flow state to its status. A flow in any other state is active."""


@operation(CancelFlowArgs)
async def cancel_flow(engine: Context, args: CancelFlowArgs, envelope: Envelope) -> CancelFlowResult:
    """Cancel a flow. With ``wait``, try to cancel every member before returning.

    Raises:
        FlowNotFound: the flow does not exist.
    """
    header = CancelFlowHeaderArgs(
        flow_id=args.flow_id,
        reason=args.reason,
        cancellation_policy=args.cancellation_policy,
        escalate=args.escalate,
    )
    result = await decide_one(engine, header, envelope)
    policy, members = str(args.cancellation_policy), result.member_execution_ids
    if isinstance(result, FlowAlreadyEnded):
        stored = result.stored_cancellation_policy or policy
        return FlowCancelled(cancellation_policy=stored, member_execution_ids=members)
    members = await _all_member_ids(engine, args.flow_id, members)
    if args.cancellation_policy not in CANCELLING or not members:
        return FlowCancelled(cancellation_policy=policy, member_execution_ids=members)
    if not args.wait:
        return CancellationScheduled(
            cancellation_policy=policy, member_count=result.member_count, member_execution_ids=members
        )
    failed = await _cancel_members(engine, args.flow_id, result.member_count)
    if failed:
        return PartiallyCancelled(
            cancellation_policy=policy, member_execution_ids=members, failed_member_execution_ids=failed
        )
    return FlowCancelled(cancellation_policy=policy, member_execution_ids=members)


@operation(CancelFlowHeaderArgs)
async def cancel_flow_header(
    engine: Context, args: CancelFlowHeaderArgs, envelope: Envelope
) -> CancelFlowHeader:
    """Mark a flow as cancelled, and return the ids of all its members.

    Raises:
        FlowNotFound: the flow does not exist.
    """
    result = await decide_one(engine, args, envelope)
    members = await _all_member_ids(engine, args.flow_id, result.member_execution_ids)
    return replace(result, member_execution_ids=members)


async def _all_member_ids(engine: Context, flow_id: str, first: tuple[str, ...]) -> tuple[str, ...]:
    """Return the ids of all members of a cancelled flow.

    The cancellation rule returns only the first ids, which keeps its commit small. This function reads the
    rest.
    """
    ids = list(first)
    if len(ids) == MEMBERS_SHOWN_MAX and (flow := await load_one(engine.store, Flow, flow_identity(flow_id))):
        for start in range(len(first), flow.node_count, MEMBERS_PER_BATCH):
            ids += (await load_member_ids(engine.store, flow, start, MEMBERS_PER_BATCH)).values()
    return tuple(ids)


async def _cancel_members(engine: Context, flow_id: str, count: int) -> tuple[str, ...]:
    """Cancel all members whose cancellation is pending. Return the ids of any that could not be cancelled."""
    failed: list[str] = []
    member_ids = [f"{flow_identity(flow_id)}/{position}" for position in range(count)]
    for start in range(0, count, MEMBERS_PER_BATCH):
        batch = member_ids[start : start + MEMBERS_PER_BATCH]
        commands = [CancelFlowMemberArgs(member_id=member_id) for member_id in batch]
        results = await engine.execute_unrestricted(commands, actor=f"flow {flow_id}")
        failed += [
            member_id
            for member_id, result in zip(batch, results, strict=True)
            if isinstance(result, Exception)
        ]
    return tuple(member.execution_id for member in await load_all(engine.store, FlowMember, failed))


@operation(ReplayFlowArgs)
async def replay_flow(engine: Context, args: ReplayFlowArgs, envelope: Envelope) -> FlowReplayed:
    """Replay a flow's failed, expired and skipped members in dependency order.

    Members that a join has dropped are replayed too if the join of a replayed member needs them again.
    If the call is interrupted, calling it again replays the remaining members.

    Raises:
        FlowNotFound: the flow does not exist.
    """
    graph = await read_flow_graph(engine, ReadFlowGraphArgs(flow_id=args.flow_id), envelope)
    if graph is None:
        raise errors.FlowNotFound(flow_id=args.flow_id)
    states = (*REPLAYED_STATES, PublicState.CANCELLED)
    ids = [member.execution_id for member in graph.members if member.public_state in states]
    ended = await load_executions(engine, ids, envelope.namespace)
    generations = {
        member.execution_id: member.replay_count
        for member in ended
        if public_state(member) in REPLAYED_STATES
    }
    if not generations:
        await confirm_reads(engine.store, engine.store.place_of(key_for(Flow, flow_identity(args.flow_id))))
    dropped = {member.execution_id: member.replay_count for member in ended if counted_as(member) == DROPPED}
    upstreams, unvisited = unmet_upstreams(graph), list(generations)
    while unvisited:
        for upstream in upstreams[unvisited.pop()]:
            if upstream in dropped:
                generations[upstream] = dropped.pop(upstream)
                unvisited.append(upstream)
    order = TopologicalSorter[str](dict.fromkeys(generations, ()))
    for edge in graph.edges:
        if edge.upstream in generations and edge.downstream in generations:
            order.add(edge.downstream, edge.upstream)
    order.prepare()
    refusals = []
    while layer := order.get_ready():
        replays = [
            ReplayExecutionArgs(
                execution_id=member,
                keep_journal=args.keep_journal,
                trust_journal=args.trust_journal,
                reason=args.reason,
                generation=generations[member],
            )
            for member in layer
        ]
        results = await engine.execute_many_direct([(replay, envelope) for replay in replays])
        refusals += refusals_among(dict(zip(layer, results, strict=True)))
        order.done(*layer)
    return FlowReplayed(
        replayed=len(generations) - len(refusals),
        refused=len(refusals),
        refusals=tuple(refusals[:REFUSALS_KEPT]),
    )


@operation(ReadFlowGraphArgs)
async def read_flow_graph(engine: Context, args: ReadFlowGraphArgs, envelope: Envelope) -> FlowGraph | None:
    """Return all members and edges of a flow, or None if the flow does not exist."""
    members: list[FlowMemberInfo] = []
    edges: list[GraphEdge] = []
    query = ListFlowMembersArgs(flow_id=args.flow_id, limit=PAGE_ROWS_MAX)
    while (page := await engine.execute_direct(query, envelope)) is not None:
        members += page.members
        flow = await load_one(engine.store, Flow, flow_identity(args.flow_id))
        if flow is not None and flow.graph is not None:
            ids = flow.graph.members
            ends = [
                (ids[edge.upstream], member.execution_id)
                for member in page.members
                for edge in flow.graph.edges
                if edge.downstream == member.position
            ]
        else:
            nodes = await load_all(engine.store, FlowNode, [member.execution_id for member in page.members])
            ends = [(link.execution_id, node.execution_id) for node in nodes for link in node.incoming]
        edges += [GraphEdge(upstream=upstream, downstream=downstream) for upstream, downstream in ends]
        if page.next_cursor is None:
            return FlowGraph(members=tuple(members), edges=tuple(edges))
        query = replace(query, cursor=page.next_cursor)
    return None


@operation(ListRecentFlowsArgs)
async def list_recent_flows(
    engine: Context, args: ListRecentFlowsArgs, envelope: Envelope
) -> ListRecentFlowsPage:
    """Return a page of flows, newest first."""
    flows, cursor = await newest_records(
        engine, FLOWS_CREATED, Flow, envelope.namespace, args.cursor, limit=args.limit
    )
    summaries = await _summaries(engine, [flow.identity for flow in flows])
    return ListRecentFlowsPage(flows=tuple(summaries), next_cursor=cursor)


@operation(ListFlowsArgs)
async def list_flows(engine: Context, args: ListFlowsArgs, envelope: Envelope) -> ListFlowsPage:
    """Return a page of flows, from one partition or from all."""
    if args.partition is None:
        return await _list_all_partitions(engine, args, envelope)
    scope = index_scope(envelope.namespace or EVERYWHERE, str(args.partition))
    after = None if args.cursor is None else (0, f"{{fp:{args.partition}}}:{args.cursor}")
    rows = await engine.store.read_index(FLOWS, scope, after=after, limit=args.limit + 1)
    shown = [identity for _, identity in rows[: args.limit]]
    last = split_tag(shown[-1])[0] if shown and len(rows) > len(shown) else None
    return ListFlowsPage(flows=tuple(await _summaries(engine, shown)), next_cursor=last)


async def _list_all_partitions(engine: Context, args: ListFlowsArgs, envelope: Envelope) -> ListFlowsPage:
    """List the flows of all partitions by scanning their keys, since no index spans partitions."""
    flows: list[FlowSummary] = []
    after = None if args.cursor is None else key_for(Flow, flow_identity(args.cursor))
    examined = 0
    while len(flows) < args.limit and examined < FLOWS_EXAMINED_MAX:
        wanted = args.limit - len(flows)
        keys = await engine.store.list_keys(FLOW_KEYS, after=after, limit=wanted)
        flows += await _summaries(engine, [key.removeprefix(FLOW_KEYS) for key in keys], envelope.namespace)
        examined += len(keys)
        if len(keys) < wanted:
            return ListFlowsPage(flows=tuple(flows))
        after = keys[-1]
    last = None if after is None else split_tag(after.removeprefix(FLOW_KEYS))[0]
    return ListFlowsPage(flows=tuple(flows), next_cursor=last)


async def _summaries(
    engine: Context, identities: list[str], namespace: str | None = None
) -> list[FlowSummary]:
    keys = [key_for(record_type, identity) for identity in identities for record_type in (Flow, FlowProgress)]
    records = await load_records(engine.store, keys)
    return [
        FlowSummary(
            flow_id=flow.flow_id,
            created_at=flow.created_at,
            status=STATUS_OF_STATE.get(flow_state(flow, progress), FlowStatus.ACTIVE),
            flow_kind=flow.flow_kind,
            public_flow_state=flow_state(flow, progress),
            node_count=flow.node_count,
            ended_count=sum(progress.outcomes.values()),
            failed_count=sum(progress.outcomes.get(outcome, 0) for outcome in FAILURES),
            namespace=flow.namespace,
        )
        for flow, progress in zip(records[::2], records[1::2], strict=True)
        if isinstance(flow, Flow) and isinstance(progress, FlowProgress) and flow.removing_since is None
        if namespace in (None, flow.namespace)
    ]
