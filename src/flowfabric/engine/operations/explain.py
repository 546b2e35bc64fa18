"""Gathering the facts that explain an execution's state.

The number of reads does not depend on the size of the store.
"""

import itertools
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.explaining import ExplainExecutionArgs, Explanation
from flowfabric.contracts.flows import EdgeSnapshot, IncomingEdges, ListEdgesArgs
from flowfabric.contracts.quotas import QuotaPolicyLimits, ReadQuotaPolicyLimitsArgs
from flowfabric.contracts.states import LifecyclePhase, TerminalOutcome
from flowfabric.core import indexes
from flowfabric.core.explain import explain, named_executions
from flowfabric.core.explain.facts import Facts
from flowfabric.core.indexes import index_scope
from flowfabric.core.journal.left_steps import LEFT_STEPS_NAME, LeftStep, decode_left_steps, with_lost_steps
from flowfabric.core.journal.roles import PAUSE_NAME, SUFFIXES, JournalKey, Role, step_title
from flowfabric.core.records import (
    ChildGroup,
    CompensatingChildren,
    Execution,
    Flow,
    JournalRecord,
    KindDeclarations,
    Lane,
    Lock,
    Suspension,
    Waitpoint,
    flow_identity,
    journal_identity,
    kind_identity,
    lane_identity,
)
from flowfabric.core.rules.lanes import under_lane
from flowfabric.core.rules.rollback.compensations import CHILDREN_FIRST
from flowfabric.core.rules.shared.mailbox import mailbox_identity
from flowfabric.core.state import is_eligible, is_terminal
from flowfabric.core.vocabulary import BlockerKind, Continuation
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.budgets import load_awaited_budget
from flowfabric.engine.operations.lists import load_all, load_executions, load_one, members
from flowfabric.engine.operations.positions import competing_queues, position_of
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.slots import WORKERS_MAX, live_workers, with_slots
from flowfabric.engine.operations.wait_repairs import lost_wait
from flowfabric.engine.shares import add_shares
lazy from flowfabric.core.rules.flows.joins import IMPOSSIBLE, PENDING
lazy from flowfabric.engine.context import Context
lazy from flowfabric.engine.operations.locks import find_deadlock

CHAIN_MAX: Final = 20
"""The maximum length of the chain of skipped executions that is followed to find the original failure."""
ENTRIES_MAX: Final = 256
"""The number of recent journal entries that are searched for a step that is waiting to be retried."""
LISTS_PER_LOAD: Final = 32
"""The number of a journal's lists of left steps that are loaded at once, in search of the latest."""


@operation(ExplainExecutionArgs)
async def explain_execution(
    engine: Context, args: ExplainExecutionArgs, envelope: Envelope
) -> Explanation | None:
    """Return the single reason why an execution is in its current state, or None if it does not exist."""
    executions = await load_executions(engine, [args.execution_id], envelope.namespace)
    if not executions:
        return None
    [execution] = executions
    now = await engine.store.now()
    workers = await live_workers(engine, execution, now)
    blocked = any(blocker.kind is BlockerKind.DEPENDENCIES for blocker in execution.blockers)
    edges = await _incoming_edges(engine, execution) if blocked else ()
    store, execution_id = engine.store, execution.execution_id
    lane = await load_one(store, Lane, lane_identity(execution.namespace, execution.lane_id))
    flow = await load_one(store, Flow, flow_identity(execution.flow_id)) if execution.flow_id else None
    suspension = mailbox = None
    if execution.suspension_id is not None:
        suspension = await load_one(store, Suspension, f"{execution_id}/{execution.suspension_id}")
    if execution.signal_count:
        mailbox = await load_one(
            store, Waitpoint, mailbox_identity(execution_id, execution.mailbox_generation)
        )
    waitpoints = await load_all(
        store, Waitpoint, [f"{execution_id}/{waitpoint_id}" for waitpoint_id in execution.open_waitpoint_ids]
    )
    child_groups = await load_all(
        store, ChildGroup, [f"{execution_id}/{group}" for group in execution.awaited_groups]
    )
    child_groups = await add_shares(store, child_groups)
    waits_for_children = CHILDREN_FIRST in execution.blockers
    uses_lock = execution.lock is not None and execution.phase is not LifecyclePhase.TERMINAL
    awaited = await _awaited_tries(engine, execution, suspension)
    facts = Facts(
        execution=under_lane(await with_declared_capabilities(engine, execution), lane),
        now=now,
        lane=lane,
        flow=flow,
        suspension=suspension,
        mailbox=mailbox,
        waitpoints=tuple(waitpoints),
        open_edges=tuple(edge for edge in edges if edge.edge_state == PENDING),
        cause=await _cause(engine, execution),
        child_groups=tuple(child_groups),
        compensating_children=await load_one(store, CompensatingChildren, execution_id)
        if waits_for_children
        else None,
        quota=await _quota_of_key(engine, execution),
        budget=await load_awaited_budget(engine, execution),
        next_try=next((entry for entry in awaited if entry.failed_try), None),
        pause_ends_at=next((entry.wake_at for entry in awaited if not entry.failed_try), None),
        left_steps=with_lost_steps(
            await _left_steps(engine, execution),
            execution.interrupted_steps if is_terminal(execution) else (),
        ),
        lock=await load_one(store, Lock, execution.lock_id) if uses_lock else None,
        deadlock=await find_deadlock(store, execution) if uses_lock else (),
        lost_wait=await lost_wait(store, execution),
        workers=workers,
        position=await position_of(engine, execution),
    )
    if is_eligible(execution) and 0 < len(workers) < WORKERS_MAX:
        queues, _ = await competing_queues(engine, execution)
        facts = await with_slots(engine, facts, queues)
    others = await load_executions(engine, named_executions(facts), execution.namespace)
    return explain(replace(facts, kinds={other.execution_id: other.execution_kind for other in others}))


async def with_declared_capabilities(engine: Context, execution: Execution) -> Execution:
    """Return the execution with its handler declaration's required capabilities added.

    An execution that was submitted before the declaration was published does not list those capabilities.
    """
    if execution.capabilities or execution.attempt_count or execution.phase is not LifecyclePhase.RUNNABLE:
        return execution
    identity = kind_identity(execution.namespace, execution.execution_kind)
    declared = await load_one(engine.store, KindDeclarations, identity)
    if declared is None or (policy := declared.in_force[0].policy) is None:
        return execution
    return replace(
        execution, required_capabilities=execution.required_capabilities + policy.required_capabilities
    )


async def _quota_of_key(engine: Context, execution: Execution) -> QuotaPolicyLimits | None:
    quota_id = execution.quota_id if execution.quota_key else None
    if quota_id is None or all(blocker.waits_for != quota_id for blocker in execution.blockers):
        return None
    return await engine.execute(
        ReadQuotaPolicyLimitsArgs(quota_policy_id=quota_id), namespace=execution.namespace
    )


async def _awaited_tries(
    engine: Context, execution: Execution, suspension: Suspension | None
) -> list[JournalRecord]:
    """Return the entries of the failed tries and the providers' pauses that an execution waits for."""
    instants = [blocker.until_ms for blocker in execution.blockers]
    if suspension is not None:
        instants.append(suspension.timeout_at)
    if execution.continuation is not Continuation.RESUME or not any(instants):
        return []
    scope = index_scope(execution.execution_id, str(execution.journal_generation))
    rows = await engine.store.read_index(indexes.JOURNAL, scope, limit=ENTRIES_MAX, descending=True)
    tries = await load_all(
        engine.store,
        JournalRecord,
        [member for member in members(rows) if member.endswith((SUFFIXES[Role.TRY], PAUSE_NAME))],
    )
    return [
        entry
        for entry in tries
        if entry.wake_at
        and entry.wake_at in instants
        and (entry.failed_try or step_title(entry.name) == PAUSE_NAME)
    ]


async def _left_steps(engine: Context, execution: Execution) -> tuple[LeftStep, ...]:
    """Return the shielded steps that an execution has left at its end. A success leaves only lost ones."""
    if not execution.has_shielded or execution.outcome is TerminalOutcome.NONE:
        return ()

    async def load(keys: Iterable[JournalKey]) -> Sequence[JournalRecord]:
        journal = execution.execution_id, execution.journal_generation
        return await load_all(engine.store, JournalRecord, [journal_identity(*journal, *key) for key in keys])

    latest = None
    for first in itertools.count(step=LISTS_PER_LOAD):
        lists = await load((LEFT_STEPS_NAME, first + offset) for offset in range(LISTS_PER_LOAD))
        latest = max(lists, key=attrgetter("ordinal"), default=latest)
        if len(lists) < LISTS_PER_LOAD:
            break
    if latest is None:
        return with_lost_steps((), execution.lost_steps)
    has_completed = execution.outcome is TerminalOutcome.SUCCESS
    steps = [step for step in decode_left_steps(latest.value) if step.is_lost or not has_completed]
    # A worker of an earlier release may have repeated an interrupted step without correcting the list.
    entries = await load((step.name, step.ordinal) for step in steps if step.is_interrupted)
    repeated = {(entry.name, entry.ordinal) for entry in entries if entry.recorded_at > latest.recorded_at}
    left = [step for step in steps if (step.name, step.ordinal) not in repeated]
    return with_lost_steps(left, execution.lost_steps)


async def _cause(engine: Context, execution: Execution) -> Execution | None:
    """Return the cause of a skip: the nearest upstream execution that was not itself skipped."""
    upstream: Execution | None = execution
    for _ in range(CHAIN_MAX):
        if upstream is None or upstream.outcome is not TerminalOutcome.SKIPPED:
            break
        edges = await _incoming_edges(engine, upstream)
        lost = [edge.upstream_execution_id for edge in edges if edge.edge_state == IMPOSSIBLE]
        upstream = await load_one(engine.store, Execution, lost[0]) if lost else None
    return None if upstream is execution else upstream


async def _incoming_edges(engine: Context, execution: Execution) -> tuple[EdgeSnapshot, ...]:
    if execution.flow_id is None:
        return ()
    query = ListEdgesArgs(flow_id=execution.flow_id, direction=IncomingEdges(to_node=execution.execution_id))
    return (await engine.execute(query, namespace=execution.namespace)).edges
