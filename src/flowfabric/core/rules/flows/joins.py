"""Joins: propagating a flow member's outcome to its downstream members.

Invariants:

- An edge updates the counts of its join (``EdgeGroup``) once, when it leaves the ``pending`` state.
- A join is decided once. Upstream members that end later are counted but do not change the decision.
  Only a replay of the join's own member evaluates it again.
- An edge that is staged but not yet applied is not resolved, because more edges of its join may follow.
- The size of each commit is bounded. An outcome propagates through outbox messages, each of which handles a
  limited number of edges, and a skipped member queues its own message.
"""

from collections.abc import Iterable
from typing import Final

from flowfabric import errors
from flowfabric.contracts.flows import (
    SIBLING_QUORUM_IMPOSSIBLE,
    SIBLING_QUORUM_SATISFIED,
    AllOfEdges,
    ApplyDependencyToChildArgs,
    EdgeDependencyPolicy,
    EdgeGroupState,
    OnSatisfied,
    QuorumOfEdges,
    ResolveDependencyArgs,
)
from flowfabric.contracts.journal import FORMAT_4
from flowfabric.contracts.states import LifecyclePhase, TerminalOutcome
from flowfabric.core.inline_graphs import spill
from flowfabric.core.records import (
    Edge,
    EdgeGroup,
    Execution,
    Flow,
    FlowMember,
    FlowNode,
    FlowProgress,
    Key,
    Link,
    Message,
    flow_identity,
    key_for,
)
from flowfabric.core.rules.executions.cancel import cancel
from flowfabric.core.rules.flows.graph import (
    DROPPED,
    SUCCESSFUL_OUTCOMES,
    edges_of,
    flow_of,
    get_record,
    get_records,
    progress_of,
    restart_retention,
)
from flowfabric.core.rules.rollback.compensations import roll_back_first
from flowfabric.core.rules.shared.transitions import (
    CHANGED,
    add_blocker,
    dependency_blocker,
    end_execution,
    mark_due,
    mark_transition,
    remove_blocker,
)
from flowfabric.core.rules.suspensions.resume import abandon_suspension
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.core.work import Work

PENDING: Final = "pending"
SATISFIED: Final = "satisfied"
IMPOSSIBLE: Final = "impossible"

STAGED_GRACE_MS: Final = 15_000
"""How long a staged edge waits to be applied.

After this time, an edge whose upstream member has ended is resolved even though it was never applied.
"""

JOIN_DECIDED: Final = "join_decided"
"""The source that is recorded when an upstream member is cancelled because no join needs it any more."""

DEPENDENCY_IMPOSSIBLE: Final = "dependency_impossible"


# Deciding a join


def required_successes(policy: EdgeDependencyPolicy, total: int) -> int:
    """Return how many of ``total`` upstream members must succeed under a join policy."""
    if isinstance(policy, AllOfEdges):
        return total
    return policy.k if isinstance(policy, QuorumOfEdges) else 1


def verdict_of(group: EdgeGroup) -> EdgeGroupState:
    """Return the state that a join's counts imply: satisfied, impossible or pending.

    A join whose quorum exceeds its current number of edges stays pending, regardless of failures.
    """
    required = required_successes(group.policy, group.total)
    if group.satisfied >= required:
        return EdgeGroupState.SATISFIED
    if required <= group.total and group.failed + group.skipped > group.total - required:
        return EdgeGroupState.IMPOSSIBLE
    return EdgeGroupState.PENDING


def is_short(group: EdgeGroup) -> bool:
    """Return whether the join requires more successes than it has edges so far."""
    return group.total > 0 and required_successes(group.policy, group.total) > group.total


def open_dependencies(group: EdgeGroup) -> int:
    """Return how many more successes the join needs: 0 if it is decided or has no edges."""
    if group.state is not EdgeGroupState.PENDING or group.total == 0:
        return 0
    return required_successes(group.policy, group.total) - group.satisfied


def settle_edge(work: Work, edge: Edge, upstream: Execution) -> None:
    """Record the upstream member's outcome in a pending edge and in the counts of the edge's join."""
    edge = work.edit(edge)
    group = work.edit(get_record(work, EdgeGroup, edge.downstream_execution_id))
    edge.upstream_outcome = upstream.outcome
    edge.upstream_generation = upstream.replay_count
    edge.state = SATISFIED if upstream.outcome is TerminalOutcome.SUCCESS else IMPOSSIBLE
    if edge.state == SATISFIED:
        group.satisfied += 1
    elif upstream.outcome is TerminalOutcome.SKIPPED:
        group.skipped += 1
    else:
        group.failed += 1


def evaluate_join(work: Work, execution_id: str) -> None:
    """Evaluate a member's join, and unblock or skip the member."""
    group = work.edit(get_record(work, EdgeGroup, execution_id))
    if group.state is EdgeGroupState.PENDING:
        group.state = verdict_of(group)
        if group.state is not EdgeGroupState.PENDING:
            group.decided_at = work.now
            _release_upstreams(work, group)
    child = get_record(work, Execution, execution_id)
    still_open = open_dependencies(group)
    if group.state is EdgeGroupState.IMPOSSIBLE and not is_terminal(child):
        _skip(work, work.edit(child))
    elif child.unresolved_dependencies != still_open:
        wait_for(work, work.edit(child), still_open)


def wait_for(work: Work, child: Execution, successes: int) -> None:
    """Set how many upstream successes a member still needs, and update its blocker if it is runnable."""
    child.unresolved_dependencies = successes
    if child.phase is not LifecyclePhase.RUNNABLE:
        return
    blocker = dependency_blocker(child)
    if blocker is None:
        remove_blocker(child, BlockerKind.DEPENDENCIES)
        mark_due(child, work.now)
    else:
        add_blocker(child, blocker)
    mark_transition(work, child)


def _skip(work: Work, child: Execution) -> None:
    if child.phase is LifecyclePhase.SUSPENDED and child.rollback is None:
        abandon_suspension(work, child, DEPENDENCY_IMPOSSIBLE)
    child.unresolved_dependencies = 0
    if roll_back_first(work, child, TerminalOutcome.SKIPPED, DEPENDENCY_IMPOSSIBLE):
        return
    end_execution(
        work,
        child,
        TerminalOutcome.SKIPPED,
        release_reason=DEPENDENCY_IMPOSSIBLE,
        failure_reason=DEPENDENCY_IMPOSSIBLE,
    )


def _release_upstreams(work: Work, group: EdgeGroup) -> None:
    """Queue an outbox message for each unfinished upstream member that a decided join no longer needs.

    The message cancels the member unless another join still needs it.
    """
    if not isinstance(group.policy, AllOfEdges):
        _queue_unneeded(work, group)


def _queue_unneeded(work: Work, group: EdgeGroup) -> None:
    if _lets_run(group.policy):
        return
    cause = f"unneeded/{group.execution_id}"
    messages = [
        Message(execution_id=edge.upstream_execution_id, about="unneeded", cause=cause, due_at=work.now)
        for edge in _incoming(work, group, PENDING)
    ]
    work.read_all(Message, [message.identity for message in messages])
    for message in messages:
        work.add(message)


def _incoming(work: Work, group: EdgeGroup, state: str) -> list[Edge]:
    """Return the join's incoming edges that are in the given state."""
    links = get_record(work, FlowNode, group.execution_id).incoming
    return [edge for edge in edges_at(work, group.flow_id, links) if edge.state == state]


def edges_at(work: Work, flow_id: str, links: Iterable[Link]) -> list[Edge]:
    """Load the edges that a node's links refer to, in the same order.

    Raises:
        StoreCorrupt: an edge record is missing.
    """
    return get_records(work, Edge, [f"{flow_identity(flow_id)}/{link.edge_id}" for link in links])


def follow_upstream(work: Work, upstream: Execution, links: tuple[Link, ...]) -> None:
    """Resolve the given outgoing edges of a member that has ended, or reopen them if it was replayed."""
    if upstream.flow_id is None:
        return
    flow = flow_identity(upstream.flow_id)
    work.load(*[key for link in links for key in _downstream_keys(flow, link)])
    has_ended, downstreams = is_terminal(upstream), []
    for stored_edge in edges_at(work, upstream.flow_id, links):
        edge, was_satisfied = stored_edge, stored_edge.state == SATISFIED
        if _is_outdated(edge, upstream):
            group = get_record(work, EdgeGroup, edge.downstream_execution_id)
            # The upstream member was replayed. Reopen its edge only if the join is still undecided.
            if group.state is EdgeGroupState.PENDING:
                edge = _reopen_edge(work, edge, work.edit(group))
                if was_satisfied:
                    evaluate_join(work, edge.downstream_execution_id)
        if not has_ended or edge.state != PENDING:
            continue
        if edge.applied_at is None and work.now < edge.created_at + STAGED_GRACE_MS:
            resolve_later(work, upstream)
        else:
            settle_edge(work, edge, upstream)
            downstreams.append(edge.downstream_execution_id)
    for execution_id in dict.fromkeys(downstreams):
        evaluate_join(work, execution_id)


def _downstream_keys(flow: str, link: Link) -> tuple[Key, ...]:
    edge = key_for(Edge, f"{flow}/{link.edge_id}")
    return edge, key_for(EdgeGroup, link.execution_id), key_for(Execution, link.execution_id)


def resolve_later(work: Work, upstream: Execution) -> None:
    """Queue a delayed outbox message that resolves the outgoing edges of a finished member.

    The message is a fallback for edges that were staged but are never applied.
    """
    message = Message(
        execution_id=upstream.execution_id,
        about=CHANGED,
        cause="staged",
        due_at=work.now + STAGED_GRACE_MS,
    )
    work.read(Message, message.identity)
    work.add(message)


# Counting members


def count_member(work: Work, member: Execution) -> None:
    """Update the flow's outcome counts to match this member's current state."""
    assert member.flow_id is not None
    identity = flow_identity(member.flow_id)
    work.load(*counting_keys(member))
    entry = get_record(work, FlowMember, f"{identity}/{member.flow_position}")
    progress = get_record(work, FlowProgress, identity)
    outcome = counted_as(member)
    lost_sink = outcome not in SUCCESSFUL_OUTCOMES and is_lost_sink(
        member, work.read(FlowNode, member.execution_id)
    )
    if (entry.counted, entry.lost_sink) == (outcome, lost_sink):
        return
    progress = work.edit(progress)
    progress.counted_at = work.now
    progress.lost_sinks += lost_sink - entry.lost_sink
    counts = dict(progress.outcomes)
    counts[entry.counted] = counts.get(entry.counted, 0) - 1
    counts[outcome] = counts.get(outcome, 0) + 1
    progress.outcomes = {name: count for name, count in counts.items() if name and count}
    restart_retention(work, get_record(work, Flow, identity))
    entry = work.edit(entry)
    entry.counted, entry.lost_sink = outcome, lost_sink


def counting_keys(member: Execution) -> tuple[Key, ...]:
    """Return the keys of the records that ``count_member`` reads."""
    identity = flow_identity(member.flow_id)
    member_key = key_for(FlowMember, f"{identity}/{member.flow_position}")
    flow_keys = key_for(Flow, identity), key_for(FlowProgress, identity)
    return member_key, *flow_keys, key_for(FlowNode, member.execution_id)


def counted_as(member: Execution) -> str:
    """Return the outcome under which the flow counts a member, or "" if the member has not ended."""
    if not is_terminal(member):
        return ""
    if member.outcome is TerminalOutcome.CANCELLED and member.cancelled_by == JOIN_DECIDED:
        return DROPPED
    return str(member.outcome)


def is_lost_sink(member: Execution, node: FlowNode | None) -> bool:
    """Return whether a flow member has ended unsuccessfully and has no outgoing edges.

    Such a member makes its flow fail.
    """
    outcome = counted_as(member)
    return bool(outcome) and outcome not in SUCCESSFUL_OUTCOMES and (node is None or not node.outgoing)


def cancel_if_unneeded(work: Work, member: Execution) -> None:
    """Cancel an unfinished member if none of its downstream joins needs it any more.

    A member that is cancelled in this way needs nothing either, so its upstreams are checked next.
    A replayed member is not cancelled: its edges are already resolved, and the replay was explicitly
    requested.
    """
    node = work.read(FlowNode, member.execution_id)
    if is_terminal(member) or node is None or member.flow_id is None:
        return
    pending = [edge for edge in edges_at(work, member.flow_id, node.outgoing) if edge.state == PENDING]
    ids = [edge.downstream_execution_id for edge in pending]
    work.load(*[key_for(record_type, name) for name in ids for record_type in (EdgeGroup, Execution)])
    joins = list(zip(get_records(work, EdgeGroup, ids), get_records(work, Execution, ids), strict=True))
    if not joins or any(
        _lets_run(group.policy)
        or (group.state is EdgeGroupState.PENDING and child.cancelled_by != JOIN_DECIDED)
        for group, child in joins
    ):
        return
    satisfied = any(
        group.state is EdgeGroupState.SATISFIED or child.cancellation_reason == SIBLING_QUORUM_SATISFIED
        for group, child in joins
    )
    reason = SIBLING_QUORUM_SATISFIED if satisfied else SIBLING_QUORUM_IMPOSSIBLE
    cancel(work, work.edit(member), reason, JOIN_DECIDED)
    if node.incoming:
        _queue_unneeded(work, get_record(work, EdgeGroup, member.execution_id))


def _lets_run(policy: EdgeDependencyPolicy) -> bool:
    return not isinstance(policy, AllOfEdges) and policy.on_satisfied is OnSatisfied.LET_RUN


# Commands


def edge_subject(command: ResolveDependencyArgs | ApplyDependencyToChildArgs) -> Key:
    """Return the record key of the edge that a command targets."""
    return key_for(Edge, f"{flow_identity(command.flow_id)}/{command.edge_id}")


# Replays


def reopen_join(work: Work, child: Execution) -> None:
    """Re-evaluate the join of a finished member that is about to be replayed.

    The join waits for an upstream that is running again, and counts an upstream that has since succeeded.

    Raises:
        FlowAlreadyTerminal: the flow was cancelled.
        DepsNotSatisfied: the failed upstreams have not been replayed, so the member would be skipped again.
    """
    flow = flow_of(work, child)
    if flow is None:
        return
    if flow.cancelled_at is not None:
        raise errors.FlowAlreadyTerminal(flow_id=child.flow_id)
    edges = edges_of(work, flow, child.execution_id, outgoing=False)
    upstreams = work.read_all(Execution, [edge.upstream_execution_id for edge in edges])
    # A journal of an earlier format reads its inputs from the satisfied edges, so those must not change.
    kept = SATISFIED if child.version and child.journal_format < FORMAT_4 else None
    outdated = [
        (edge, upstream)
        for edge, upstream in zip(edges, upstreams, strict=True)
        if upstream is not None and edge.state != kept and _is_outdated(edge, upstream)
    ]
    if outdated:
        spill(work, flow, progress_of(work, flow))
    # Inline graphs have no stored join records, but their joins are never impossible either.
    group = work.read(EdgeGroup, child.execution_id)
    if group is None or not (outdated or group.state is EdgeGroupState.IMPOSSIBLE):
        return
    was_satisfied = group.state is EdgeGroupState.SATISFIED
    group = work.edit(group)
    for edge, upstream in outdated:
        reopened = _reopen_edge(work, get_record(work, Edge, edge.identity), group)
        if is_terminal(upstream):
            settle_edge(work, reopened, upstream)
    group.state, group.decided_at = verdict_of(group), None
    if group.state is EdgeGroupState.IMPOSSIBLE:
        failed_ids = [
            member.execution_id
            for member in upstreams
            if member is not None and _ended_unsuccessfully(member)
        ]
        raise errors.DepsNotSatisfied(
            "The member's join cannot be satisfied. First replay its upstream members that did not succeed, "
            "including those that the join cancelled, or replay the whole flow.",
            execution_id=child.execution_id,
            upstream_execution_id=failed_ids[0],
        )
    if group.state is EdgeGroupState.SATISFIED:
        group.decided_at = work.now
        if not was_satisfied:
            _release_upstreams(work, group)
    child.unresolved_dependencies = open_dependencies(group)


def _is_outdated(edge: Edge, upstream: Execution) -> bool:
    """Return whether a replay of the upstream member has withdrawn the outcome that resolved the edge."""
    if edge.state == SATISFIED:
        return not is_terminal(upstream)
    return edge.state == IMPOSSIBLE and not _ended_unsuccessfully(upstream)


def _ended_unsuccessfully(upstream: Execution) -> bool:
    return is_terminal(upstream) and upstream.outcome is not TerminalOutcome.SUCCESS


def _reopen_edge(work: Work, edge: Edge, group: EdgeGroup) -> Edge:
    """Reset a resolved edge to pending, and subtract it from its join's counts."""
    if edge.state == SATISFIED:
        group.satisfied -= 1
    elif edge.upstream_outcome == TerminalOutcome.SKIPPED:
        group.skipped -= 1
    else:
        group.failed -= 1
    edge = work.edit(edge)
    edge.state, edge.upstream_outcome = PENDING, ""
    return edge
