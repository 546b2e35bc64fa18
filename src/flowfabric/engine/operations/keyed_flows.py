"""Submitting a flow with an idempotency key, which may replace a failed flow whose key has expired.

The ids of a flow and its members derive from the key, so the old flow is deleted first. Every submitter that
finds that deletion in progress helps to finish it, and then the submission's rule lets one create the flow.

Holding the key for as long as a failed flow is kept would drop a month of submissions.
"""

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.flows import FlowExists, SubmitFlowArgs, SubmitFlowResult
from flowfabric.core.commands import CheckFlowArgs, RemoveFlowArgs
from flowfabric.core.records import Flow, FlowProgress, flow_identity, key_for
from flowfabric.core.retention import RetentionPolicy, derives_from_key, has_expired_key
from flowfabric.core.work import Envelope
from flowfabric.engine.ids import new_execution_id, new_flow_id
from flowfabric.engine.operations.lists import load_records
from flowfabric.engine.operations.registry import decide_one, operation, unwrap
from flowfabric.engine.operations.retention import members_hold, remove_flow_with_members
from flowfabric.engine.operations.retention_periods import stored_policy
lazy from flowfabric.engine.context import Context


def has_flow_key(args: SubmitFlowArgs) -> bool:
    """Return whether a flow is submitted with an idempotency key."""
    return derives_from_key(str(args.flow_id))


@operation(SubmitFlowArgs, applies=has_flow_key)
async def submit_keyed_flow(engine: Context, args: SubmitFlowArgs, envelope: Envelope) -> SubmitFlowResult:
    """Create a flow, unless its key still belongs to another."""
    results: list[SubmitFlowResult | Exception] = await engine.decide([(args, envelope)])
    if not isinstance(results[0], (FlowExists, errors.IdempotencyConflict, errors.Contention)):
        return unwrap(results[0])
    if replaceable := await _replaceable(engine, args):
        # A submission that would be refused must not delete anything.
        try:
            await decide_one(engine, _check_with_new_ids(args), envelope)
        except errors.LimitExceeded:
            if await _replaceable(engine, args):  # Otherwise another submitter's flow has filled the lane.
                raise
        else:
            await remove_flow_with_members(engine, *replaceable, envelope)
    # The first result is not final in any case, because another submitter may have replaced that flow.
    return await decide_one(engine, args, envelope)


@operation(CheckFlowArgs, applies=lambda args: has_flow_key(args.submission))
async def check_keyed_flow(engine: Context, args: CheckFlowArgs, envelope: Envelope) -> SubmitFlowResult:
    """Check a submission, ignoring a flow that it would replace."""
    is_free = await _replaceable(engine, args.submission) is not None
    return await decide_one(engine, _check_with_new_ids(args.submission) if is_free else args, envelope)


async def _replaceable(engine: Context, args: SubmitFlowArgs) -> tuple[Flow, RemoveFlowArgs] | None:
    """Return the flow with a submission's id and the command that deletes it, if only a failure keeps it."""
    identity = flow_identity(args.flow_id)
    keys = [key_for(Flow, identity), key_for(FlowProgress, identity)]
    flow, progress = await load_records(engine.store, keys)
    if not isinstance(flow, Flow) or not isinstance(progress, FlowProgress):
        return None
    if flow.key_expired_under is None or flow.is_deleted or flow.namespace != args.namespace:
        return None
    policy = await stored_policy(engine.store) or RetentionPolicy(*flow.key_expired_under)
    removal = RemoveFlowArgs(flow_identity=identity, is_replaced=True, **policy._asdict())
    if flow.removing_since is not None:
        return flow, removal
    if not has_expired_key(flow, progress):
        return None
    # A member may have been replayed, forked or awaited since the key expired.
    own, hold = (
        policy.flow_hold(flow, progress),
        await members_hold(engine, flow, policy, keeps_failures=False),
    )
    if policy.ends_at(policy.longest(own, hold)) > await engine.store.now():
        return None
    return flow, replace(removal, members_checked_for=own, members_hold=hold)


def _check_with_new_ids(args: SubmitFlowArgs) -> CheckFlowArgs:
    """Build the check of a copy of a submission whose ids are not in use."""
    flow_id = new_flow_id()
    ids = {member.execution_id: new_execution_id(flow_id=flow_id) for member in args.executions}

    def renamed(execution_id: str) -> str:
        return ids.get(execution_id, execution_id)

    executions = tuple(replace(one, execution_id=renamed(one.execution_id)) for one in args.executions)
    edges = tuple(
        replace(
            edge,
            upstream_execution_id=renamed(edge.upstream_execution_id),
            downstream_execution_id=renamed(edge.downstream_execution_id),
        )
        for edge in args.edges
    )
    groups = tuple(
        replace(one, downstream_execution_id=renamed(one.downstream_execution_id)) for one in args.groups
    )
    copy = replace(args, flow_id=flow_id, executions=executions, edges=edges, groups=groups)
    return CheckFlowArgs(submission=copy)
