"""Finding the causes that keep each lane's executions waiting.

The indexes already separate a lane's executions by what they need of a worker and by their first blocker, so
a sample of each scope shows the causes. Sleeping and suspended executions are not read.
"""

from collections import defaultdict
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.explaining import ExplainLanesArgs, WaitingCause, WaitingLane, WaitingLanes
from flowfabric.contracts.states import LifecyclePhase, PublicState
from flowfabric.core import indexes
from flowfabric.core.explain.facts import Facts, KindSince, WorkerLoad
from flowfabric.core.indexes import SEPARATOR, index_scope
from flowfabric.core.records import Execution, Lane
from flowfabric.core.rules.lanes import under_lane
from flowfabric.core.state import is_eligible, public_state
from flowfabric.core.vocabulary import BlockerKind, LeaseState
from flowfabric.core.waiting_causes import causes_of, has_waited_long, likeness, needs_operator
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.budgets import load_awaited_budget
from flowfabric.engine.operations.explain import (
    with_declared_capabilities,
)
from flowfabric.engine.operations.lists import (
    Group,
    closed_lanes,
    lanes_set,
    load_executions,
    members,
)
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.slots import WORKERS_MAX, live_workers, read_loads
lazy from flowfabric.core.explain.workers import capable_workers
lazy from flowfabric.engine.context import Context

QUEUES_MAX: Final = 1_000
"""The number of scopes of each index that are examined."""
SAMPLED_MAX: Final = 500
"""The number of blocked executions that are sampled, in equal shares of the scopes that mix causes."""
LIMITS_MAX: Final = 200
"""The number of budgets, quotas and quota keys whose first waiter is added to an incomplete sample."""
_MIXED: Final = (BlockerKind.OPERATOR, BlockerKind.BUDGET, BlockerKind.QUOTA, BlockerKind.ROUTE)
"""The first blockers whose executions often differ in their causes."""

Loads = dict[tuple[object, ...], tuple[WorkerLoad, ...]]


@operation(ExplainLanesArgs)
async def explain_lanes(engine: Context, _args: ExplainLanesArgs, envelope: Envelope) -> WaitingLanes:
    """Return the lanes in which executions are kept waiting, each with its causes."""
    now, lanes = await engine.store.now(), await lanes_set(engine, envelope.namespace)
    ids, is_exact = await _sample(engine, envelope.namespace, closed_lanes(lanes))
    sampled = await load_executions(engine, ids, envelope.namespace)
    by_lane: dict[Group, dict[object, Execution]] = defaultdict(dict)
    for execution in sorted(sampled, key=lambda one: one.last_transition_at):
        # It may have been claimed since its row was read.
        is_lapsed = execution.lease is not None and execution.lease.state is not LeaseState.HELD
        if execution.phase is LifecyclePhase.RUNNABLE or is_lapsed:
            by_lane[execution.namespace, execution.lane_id].setdefault(likeness(execution), execution)
    loads: Loads = {}
    found = [
        await _explain_lane(engine, list(examples.values()), lanes.get(group), now, loads)
        for group, examples in by_lane.items()
    ]
    waiting = [lane for lane in found if lane.causes]
    waiting.sort(key=lambda lane: not any(needs_operator(cause.example) for cause in lane.causes))
    return WaitingLanes(lanes=tuple(waiting), exact=is_exact)


async def _sample(engine: Context, namespace: str | None, closed: frozenset[Group]) -> tuple[list[str], bool]:
    """Return the ids of some executions of each queue, and whether no queue was left out."""
    store, prefix = engine.store, "" if namespace is None else namespace + SEPARATOR
    eligible = await store.index_scopes(indexes.ELIGIBLE, prefix, limit=QUEUES_MAX)
    blocked = await store.index_scopes(indexes.BLOCKED, prefix, limit=QUEUES_MAX)
    mixed = {scope for scope in blocked if scope.split(SEPARATOR)[2] in _MIXED}
    uniform = [
        *((indexes.ELIGIBLE, scope) for scope in eligible),
        *((indexes.BLOCKED, scope) for scope in blocked if scope not in mixed),
        # A closed lane's delayed executions count as waiting.
        *((indexes.DELAYED, index_scope(*group)) for group in closed),
    ]
    rows = [row for index, scope in uniform for row in await store.read_index(index, scope, limit=1)]
    from_each_end, has_unread_waiters = max(1, SAMPLED_MAX // (2 * len(mixed) or 1)), False
    for scope in mixed:
        rows += (oldest := await store.read_index(indexes.BLOCKED, scope, limit=from_each_end))
        if len(oldest) == from_each_end:
            rows += await store.read_index(indexes.BLOCKED, scope, limit=from_each_end, descending=True)
            has_unread_waiters |= scope.split(SEPARATOR)[2] in (BlockerKind.BUDGET, BlockerKind.QUOTA)
    if has_unread_waiters:
        for scope in await store.index_scopes(indexes.WAITING, "", limit=LIMITS_MAX):
            rows += await store.read_index(indexes.WAITING, scope, limit=1)
    return sorted(set(members(rows))), max(len(eligible), len(blocked)) < QUEUES_MAX


async def _explain_lane(
    engine: Context, examples: list[Execution], lane: Lane | None, now: int, loads: Loads
) -> WaitingLane:
    """Collect the causes of a lane's executions. ``loads`` is a cache, because lanes share their workers."""
    workers = await live_workers(engine, examples[0], now)
    causes: dict[tuple[str, str], WaitingCause] = {}
    states = set[PublicState]()
    for example in examples:
        execution = under_lane(await with_declared_capabilities(engine, example), lane)
        budget = await load_awaited_budget(engine, execution)
        facts = Facts(execution=execution, now=now, lane=lane, workers=workers, budget=budget)
        capable, kind = capable_workers(facts), execution.execution_kind
        is_slow = has_waited_long(execution, now) or all(worker.stuck_slots for worker in capable)
        if is_eligible(execution) and is_slow and len(workers) < WORKERS_MAX:
            is_limited = all(kind in worker.per_worker for worker in capable)
            key = is_limited, *(worker.identity for worker in capable)
            if key not in loads:
                loads[key] = await read_loads(engine, capable, now, only_if_full=not is_limited)
            facts = replace(facts, loads=loads[key], heads=(KindSince(kind, execution.last_transition_at),))
        for cause in causes_of(facts):
            causes.setdefault((cause.example.code, cause.subject), cause)
            states.add(public_state(execution))
    return WaitingLane(
        namespace=examples[0].namespace,
        lane_id=examples[0].lane_id,
        states=tuple(state for state in PublicState if state in states),
        causes=tuple(sorted(causes.values(), key=lambda cause: not needs_operator(cause.example))),
    )
