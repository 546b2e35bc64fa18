"""The inputs of a flow member: the results of its upstream members.

They are fixed once the member's journal relies on them, and are otherwise the current results. A fork of a
member has the member's inputs until it is replayed without its journal.
"""

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.flows import (
    FixParentResultsArgs,
    ParentResult,
    ParentResults,
    ReadParentResultsArgs,
)
from flowfabric.contracts.journal import FORMAT_4
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.records import Edge, Execution, ExecutionResult, Flow, flow_identity, key_for
from flowfabric.core.records.executions import FixedInputs
from flowfabric.core.registry import rule
from flowfabric.core.rules.flows.graph import edges_of, flow_of
from flowfabric.core.rules.flows.joins import IMPOSSIBLE, SATISFIED, counting_keys
from flowfabric.core.rules.originals import find_original
from flowfabric.core.rules.shared.fencing import check_lease
from flowfabric.core.state import is_terminal
from flowfabric.core.work import Work


@rule(ReadParentResultsArgs, query=True)
def read_parent_results(work: Work, args: ReadParentResultsArgs) -> ParentResults:
    """Return the upstream results that the execution has read, or else those that it would read now.

    Raises:
        ExecutionNotFound: the execution, or the member that it is a fork of, does not exist.
    """
    execution = work.execution(args.execution_id)
    return _read(work, execution, execution.fixed_inputs)[0]


@rule(FixParentResultsArgs)
def fix_parent_results(work: Work, args: FixParentResultsArgs) -> ParentResults:
    """Return the upstream results for a running handler, and store which ones they are.

    Raises:
        ExecutionNotFound: the execution, or the member that it is a fork of, does not exist.
        ExecutionNotActive, LeaseRevoked, StaleLease: the fence is not the current one.
    """
    execution = work.execution(args.execution_id)
    check_lease(work, execution, args.fence)
    fixed = execution.fixed_inputs
    if (
        fixed is not None
        and execution.flow_id is not None
        and fixed.attempt_count != execution.attempt_count
        and (args.last_recorded_at is None or args.last_recorded_at < fixed.read_at)
        and (execution.round is None or execution.round.began_at < fixed.read_at)
    ):
        # An earlier attempt has read the inputs, but recorded nothing afterwards.
        fixed = None
    results, generations = _read(work, execution, fixed)
    if fixed is None and generations:
        work.edit(execution).fixed_inputs = FixedInputs(generations, execution.attempt_count, work.now)
    elif fixed is not None and generations != fixed.generations:
        work.edit(execution).fixed_inputs = replace(fixed, generations=generations)
    return results


def _read(
    work: Work, execution: Execution, fixed: FixedInputs | None
) -> tuple[ParentResults, tuple[int | None, ...]]:
    """Return an execution's upstream results, and their generations as in ``FixedInputs``."""
    member: Execution | None = execution
    if execution.flow_id is None and execution.inputs_of is not None:
        member = find_original(work, execution, execution.inputs_of)
    if member is None:
        raise errors.ExecutionNotFound(execution_id=execution.inputs_of)
    if member.flow_id is not None:
        work.load(key_for(Flow, flow_identity(member.flow_id)), *counting_keys(member))
    flow = flow_of(work, member)
    edges = [] if flow is None else edges_of(work, flow, member.execution_id, outgoing=False)
    if execution.version and execution.journal_format < FORMAT_4:
        # Such a journal may rely on its inputs without saying so. It has read what satisfied each edge.
        generations = tuple(edge.upstream_generation if edge.state == SATISFIED else None for edge in edges)
    else:
        if fixed is None and member is not execution and not execution.journal_generation:
            fixed = member.fixed_inputs
        generations = () if fixed is None else fixed.generations
        # An open flow may have gained edges since the first read.
        unread = edges[len(generations) :]
        upstreams = work.read_all(Execution, [edge.upstream_execution_id for edge in unread])
        generations += tuple(_latest_success(work, *pair) for pair in zip(unread, upstreams, strict=True))
    passing = [
        (edge, f"{edge.upstream_execution_id}/{generation}")
        for edge, generation in zip(edges, generations, strict=False)
        if generation is not None and edge.data_passing_ref
    ]
    records = work.read_all(ExecutionResult, [identity for _, identity in passing])
    results = tuple(
        ParentResult(
            edge_id=edge.edge_id,
            upstream_execution_id=edge.upstream_execution_id,
            name=edge.data_passing_ref or "",
            result=None if record is None else record.data,
            encoding=None if record is None else record.encoding,
        )
        for (edge, _), record in zip(passing, records, strict=True)
    )
    return ParentResults(results=results), generations


def _latest_success(work: Work, edge: Edge, upstream: Execution | None) -> int | None:
    """Return the generation of the upstream member's latest result, or None if the edge passes none yet."""
    if upstream is not None and is_terminal(upstream) and upstream.outcome is TerminalOutcome.SUCCESS:
        return upstream.replay_count if edge.state in (SATISFIED, IMPOSSIBLE) else None
    if edge.state != SATISFIED:
        return None
    # The upstream member was replayed after the join was decided, and has not succeeded again.
    later = range(edge.upstream_generation + 1, 0 if upstream is None else upstream.replay_count)
    results = work.read_all(ExecutionResult, [f"{edge.upstream_execution_id}/{number}" for number in later])
    return max((result.generation for result in results if result), default=edge.upstream_generation)
