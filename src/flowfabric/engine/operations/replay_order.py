"""The order of a bulk replay: that of submission, with each flow member after its upstream members."""

from typing import Final

from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core import filters
from flowfabric.core.records import Bulk, Execution, Flow, FlowNode, flow_identity
from flowfabric.core.rules.shared.debounce import submission_order
from flowfabric.core.state import is_terminal
from flowfabric.engine.operations.lists import load_all, load_executions
lazy from flowfabric.engine.context import Context

UPSTREAMS_MAX: Final = 1_024
"""The number of upstream members that a batch takes from later batches. Further ones keep their place."""


async def in_replay_order(engine: Context, bulk: Bulk, matches: list[Execution]) -> list[Execution]:
    """Sort a batch, and add the upstream members that the action would otherwise replay in a later batch.

    A join waits only for an upstream member that was replayed before the join's own member.
    """
    criteria = bulk.action.filter.at(bulk.started_at)
    refused = {refusal.execution_id for refusal in bulk.progress.refusals}
    skips_completed = bulk.action.preview().skips_completed

    def is_left(execution: Execution) -> bool:
        if skips_completed and execution.outcome is TerminalOutcome.SUCCESS:
            return False
        return execution.replayed_by_bulk != bulk.request.bulk_id and execution.execution_id not in refused

    added = list(filter(is_left, matches))
    batch = {execution.execution_id: execution for execution in added}
    upstreams: dict[str, list[str]] = {}
    while members := [execution for execution in added if execution.flow_id is not None]:
        found = await _upstream_ids(engine, members)
        upstreams |= found
        ids = dict.fromkeys(one for each in found.values() for one in each if one not in batch)
        added = [
            upstream
            for upstream in await load_executions(engine, ids, bulk.namespace)
            if is_terminal(upstream) and is_left(upstream) and filters.matches(upstream, criteria)
        ][: len(matches) + UPSTREAMS_MAX - len(batch)]
        batch |= {upstream.execution_id: upstream for upstream in added}

    def submitted(execution_id: str) -> tuple[int, int, str]:
        execution = batch[execution_id]
        at, suffix = submission_order(execution.created_at, execution_id)
        return at, execution.flow_position, suffix

    ordered: dict[str, Execution] = {}
    stack = sorted(batch, key=submitted, reverse=True)
    while stack:
        if earlier := [one for one in upstreams.pop(stack[-1], ()) if one in batch]:
            stack += sorted(earlier, key=submitted, reverse=True)
        else:
            execution_id = stack.pop()
            ordered.setdefault(execution_id, batch[execution_id])
    return list(ordered.values())


async def _upstream_ids(engine: Context, members: list[Execution]) -> dict[str, list[str]]:
    """Return the ids of each member's direct upstream members."""
    upstreams: dict[str, list[str]] = {member.execution_id: [] for member in members}
    for flow in await load_all(engine.store, Flow, {flow_identity(member.flow_id) for member in members}):
        if (graph := flow.graph) is not None:
            for edge in graph.edges:
                upstreams.get(graph.members[edge.downstream], []).append(graph.members[edge.upstream])
    for node in await load_all(engine.store, FlowNode, list(upstreams)):
        upstreams[node.execution_id] = [link.execution_id for link in node.incoming]
    return upstreams
