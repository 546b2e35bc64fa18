"""Invariants of the stored data, as pure checks without I/O.

Each invariant is a function that takes the records of one execution or flow and yields a description of each
violation. The checks depend only on the stored records, not on how they were written, so they detect both
bugs in rules and data lost by a store.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from flowfabric.contracts.budgets import EnforcementMode
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.states import LifecyclePhase, TerminalOutcome, WaitpointState
from flowfabric.core import indexes
from flowfabric.core.events import Event, Family
from flowfabric.core.indexes import IndexRow
from flowfabric.core.records import (
    Admission,
    Budget,
    BudgetLedger,
    BudgetUsage,
    Bulk,
    Dedup,
    Edge,
    EdgeGroup,
    EscrowShare,
    Execution,
    FailingMarker,
    Flow,
    FlowMember,
    FlowNode,
    FlowProgress,
    JournalRecord,
    Key,
    KeyReservation,
    Keyring,
    KindDeclarations,
    Lane,
    Lock,
    LockWaiter,
    MailboxPage,
    Message,
    Notes,
    PastAttempt,
    Payload,
    PendingRelease,
    QuotaPolicy,
    QuotaWindow,
    Record,
    Reply,
    Schedule,
    Sharing,
    StreamMeta,
    Suspension,
    Tally,
    Waitpoint,
    WorkerDeath,
    WorkerRegistration,
    execution_of_ticket,
    failing_identity,
    key_for,
)
from flowfabric.core.rules.budgets.manage import exhausted_dimension
from flowfabric.core.rules.flows.graph import cancels
from flowfabric.core.rules.flows.joins import (
    IMPOSSIBLE,
    PENDING,
    SATISFIED,
    counted_as,
    is_lost_sink,
    is_short,
    open_dependencies,
    verdict_of,
)
from flowfabric.core.rules.overlap import ALIASES
from flowfabric.core.rules.replays import replay_cap
from flowfabric.core.rules.rollback.compensations import CHILDREN_FIRST
from flowfabric.core.rules.shared.mailbox_pages import summary_of
from flowfabric.core.rules.submissions import key_reservation_identity
from flowfabric.core.state import situation_of
from flowfabric.core.topics import NOTES
from flowfabric.core.vocabulary import BlockerKind, GrantKind, LeaseState, LockPhase

Finding = tuple[str, str]
"""A violated invariant's name and a description of the violation."""

PAUSABLE: Final = (LifecyclePhase.ACTIVE, LifecyclePhase.SUSPENDED)
"""The phases in which a pause can be pending. The pause takes effect when the execution is runnable."""

STARTED: Final = "started"
INITIAL: Final = "initial"


class Violation(msgspec.Struct, frozen=True, kw_only=True):
    """A violation of an invariant."""

    invariant: str
    subject: str
    """The record key or index row that violates the invariant."""
    detail: str

    def __str__(self) -> str:
        return f"{self.invariant}: {self.subject}: {self.detail}"


class ExecutionRecords(msgspec.Struct, frozen=True, kw_only=True):
    """All stored data of one execution, except its index rows and stream frames."""

    execution: Execution
    payload: Payload | None
    has_result: bool
    """Whether the result of the current generation is stored."""
    past_attempts: tuple[PastAttempt, ...]
    suspension: Suspension | None
    """The execution's open suspension or, if none is open, the suspension from which it last resumed."""
    waitpoints: tuple[Waitpoint, ...]
    signal_sequences: frozenset[int]
    """The sequence numbers of the stored signals."""
    events: tuple[Event, ...]
    """The execution's events that are still in the log, in order, starting at its last ``created`` event."""
    history_is_whole: bool = True
    """Whether ``events`` is complete. False if the log may have been trimmed."""
    has_compensating_children: bool = False


def latest_life(events: list[Event]) -> tuple[Event, ...]:
    """Return the events from the last ``created`` event onwards.

    Earlier events belong to a deleted execution that had the same id.
    """
    created = [
        index
        for index, event in enumerate(events)
        if event.family is Family.EXECUTION and event.name == "created"
    ]
    return tuple(events[created[-1] :] if created else events)


def check_all[H](invariants: Mapping[str, Callable[[H], Iterable[str]]], records: H) -> list[Finding]:
    """Check one execution or flow against the given invariants, and return all violations."""
    return [(name, detail) for name, check in invariants.items() for detail in check(records)]


# State


def _legal_situation(records: ExecutionRecords) -> Iterator[str]:
    execution = records.execution
    if situation_of(execution) is None:
        yield f"no legal state has the phase {execution.phase} and the outcome {execution.outcome}"
    if execution.blockers and execution.phase is not LifecyclePhase.RUNNABLE:
        yield f"the run is blocked although its phase is {execution.phase}"
    if execution.hold_back is not None and execution.phase is not LifecyclePhase.RUNNABLE:
        yield f"the run is held back although its phase is {execution.phase}"
    kinds = [blocker.kind for blocker in execution.blockers]
    if len(set(kinds)) < len(kinds):
        yield "the run has two blockers of the same kind"
    for blocker in execution.blockers:
        ends = blocker.until_ms is not None
        may_end = blocker.kind in (BlockerKind.ROUTE, BlockerKind.CHILDREN, BlockerKind.BUDGET)
        if not may_end and ends is not (blocker.kind is BlockerKind.TIME):
            yield f"the {blocker.kind} blocker has an invalid end time: {blocker.until_ms}"
    if execution.pause_reason is not None and execution.phase not in PAUSABLE:
        yield f"a pause is pending although the run's phase is {execution.phase}"
    if execution.admitted_round is not None and execution.lease is None:
        yield "the run holds a quota admission but has no lease"
    if execution.suspension_id is not None and execution.phase is not LifecyclePhase.SUSPENDED:
        yield f"the run has an open suspension although its phase is {execution.phase}"


def _terminal_is_clean(records: ExecutionRecords) -> Iterator[str]:
    execution = records.execution
    if execution.phase is not LifecyclePhase.TERMINAL:
        if execution.outcome is not TerminalOutcome.NONE or execution.completed_at is not None:
            yield (
                f"its phase is {execution.phase}, but it has an outcome or end time: {execution.outcome} "
                f"at {execution.completed_at}"
            )
        return
    if execution.completed_at is None:
        yield "the run has ended but has no end time"
    left = [
        name
        for name in ("lease", "grant", "blockers", "suspension_id", "waitpoint_id", "open_waitpoint_ids")
        if getattr(execution, name)
    ]
    if left:
        yield f"the run has ended but still has {', '.join(left)}"
    attempt = execution.attempt
    if attempt is not None and (attempt.ended_at is None or attempt.timeout_at is not None):
        yield f"its last attempt has not ended: {attempt.state}"


def _input_is_immutable(records: ExecutionRecords) -> Iterator[str]:
    if records.payload is None:
        yield "its input is missing"
    elif hashlib.sha256(records.payload.data).digest() != records.execution.input_sha256:
        yield "its input has changed since it was created"


def _result_is_kept(records: ExecutionRecords) -> Iterator[str]:
    if records.execution.has_result and not records.has_result:
        yield "its result is missing"


# Leases


def _active_means_running(records: ExecutionRecords) -> Iterator[str]:
    execution, attempt = records.execution, records.execution.attempt
    running = attempt is not None and attempt.state == STARTED
    facts = {
        "active": execution.phase is LifecyclePhase.ACTIVE,
        "leased": execution.lease is not None,
        "running": running,
    }
    if len(set(facts.values())) > 1:
        yield "these flags must agree: " + ", ".join(f"{name}={value}" for name, value in facts.items())
    lease = execution.lease
    if lease is not None and lease.epoch != execution.lease_epoch:
        yield f"the lease has epoch {lease.epoch}, but the latest epoch is {execution.lease_epoch}"
    timed = attempt is not None and attempt.timeout_at is not None
    if timed and (lease is None or lease.state is not LeaseState.HELD):
        yield "its attempt timeout is running although the lease is not held"


def _grant_fits(records: ExecutionRecords) -> Iterator[str]:
    execution, grant = records.execution, records.execution.grant
    if grant is None:
        return
    lapsed = execution.lease is not None and execution.lease.state is not LeaseState.HELD
    fits = lapsed if grant.kind is GrantKind.RECLAIM else execution.phase is LifecyclePhase.RUNNABLE
    if not fits:
        yield f"the run has a {grant.kind} grant that its phase ({execution.phase}) does not allow"


def _one_lease(records: ExecutionRecords) -> Iterator[str]:
    """Check that leases never overlap: each is released, expired or revoked before the next is acquired."""
    if not records.history_is_whole:
        return
    open_epoch, epoch = 0, 0
    for event in _family(records, Family.LEASE):
        event_epoch = int(event.data.get("lease_epoch") or 0)
        if event.name in ("acquired", "reclaimed"):
            if event_epoch <= epoch:
                yield f"lease epoch {event_epoch} was granted after epoch {epoch}"
            if open_epoch:
                yield f"lease epoch {event_epoch} was granted while epoch {open_epoch} was still held"
            open_epoch = epoch = event_epoch
        elif event.name in ("released", "expired", "revoked") and event_epoch == open_epoch:
            open_epoch = 0
        elif event.name == "renewed" and event_epoch == epoch:
            # An expired lease is held again if its holder renews it before another worker reclaims it.
            open_epoch = epoch
    lease = records.execution.lease
    if lease is not None and lease.state is LeaseState.HELD and open_epoch != lease.epoch:
        yield f"lease epoch {lease.epoch} is held, but the event log shows {open_epoch or 'none'}"


def _no_early_reclaim(records: ExecutionRecords) -> Iterator[str]:
    """Check that no lease was marked as expired before the expiry time set by its latest renewal."""
    expires_at: dict[int, int] = {}
    for event in _family(records, Family.LEASE):
        epoch = int(event.data.get("lease_epoch") or 0)
        if event.name == "renewed":
            expires_at[epoch] = int(event.data.get("expires_at") or 0)
        elif event.name == "expired" and event.at_ms < expires_at.get(epoch, 0):
            yield (
                f"lease epoch {epoch} was marked as expired at {event.at_ms}, but was valid until "
                f"{expires_at[epoch]}"
            )


# Attempts


def _attempts_without_gaps(records: ExecutionRecords) -> Iterator[str]:
    execution, attempt = records.execution, records.execution.attempt
    latest = -1 if attempt is None else attempt.attempt_index
    if latest != execution.attempt_count - 1:
        yield f"the latest attempt has index {latest}, but the attempt count is {execution.attempt_count}"
    indices = [past.attempt.attempt_index for past in records.past_attempts]
    first = execution.first_attempt
    if sorted(index for index in indices if index >= first) != list(
        range(first, execution.attempt_count - 1)
    ):
        yield f"the past indexes are {sorted(indices)}, but the attempt count is {execution.attempt_count}"
    for past in records.past_attempts:
        if past.attempt.ended_at is None:
            yield f"the attempt with index {past.attempt.attempt_index} was superseded before it ended"
    if attempt is None:
        return
    # The first attempt can be a replay, if the execution ended before it was ever claimed.
    is_first = latest == 0 and attempt.generation == 0
    if (attempt.attempt_type == INITIAL) is not is_first:
        yield f"the attempt with index {latest} has the wrong type: {attempt.attempt_type}"


def _limits_hold(records: ExecutionRecords) -> Iterator[str]:
    execution, policy = records.execution, records.execution.policy
    counts = {name: getattr(execution, name) for name in ("retry_count", "reclaim_count", "replay_count")}
    for name, count in counts.items():
        if count < 0:
            yield f"{name} is negative: {count}"
    if execution.replay_count > replay_cap(execution):
        yield f"it was replayed {execution.replay_count} times, but the limit is {replay_cap(execution)}"
    if policy is None:
        return
    retries = policy.retry_policy
    if retries is not None and execution.retry_count > retries.max_retries:
        yield f"it was retried {execution.retry_count} times, but the limit is {retries.max_retries}"
    if policy.max_reclaim_count is not None and execution.reclaim_count > policy.reclaim_cap:
        yield f"it was reclaimed {execution.reclaim_count} times, but the limit is {policy.reclaim_cap}"


def _one_completion(records: ExecutionRecords) -> Iterator[str]:
    """Check that each finished replay generation has exactly one completion event.

    A generation that is still unfinished must have no completion event.
    """
    if not records.history_is_whole:
        return
    execution = records.execution
    recorded = [
        (int(event.data.get("generation") or 0), event.name) for event in _family(records, Family.COMPLETION)
    ]
    generations = sorted(generation for generation, _ in recorded)
    terminal = execution.phase is LifecyclePhase.TERMINAL
    expected = list(range(execution.replay_count + terminal))
    if generations != expected:
        yield f"expected completion events for the generations {expected}, found {generations}"
    elif terminal and dict(recorded)[execution.replay_count] != execution.outcome:
        yield (
            f"the completion event is {dict(recorded)[execution.replay_count]}, but the outcome is "
            f"{execution.outcome}"
        )


# Waiting


def _suspension_matches(records: ExecutionRecords) -> Iterator[str]:
    execution, suspension = records.execution, records.suspension
    if execution.phase is not LifecyclePhase.SUSPENDED:
        return
    if suspension is None or suspension.suspension_id != execution.suspension_id:
        yield f"its suspension {execution.suspension_id} is missing"
        return
    if suspension.closed_at is not None:
        yield "the run is suspended, but its suspension is closed"
    index = None if execution.attempt is None else execution.attempt.attempt_index
    if suspension.attempt_index != index:
        yield f"the suspension has the attempt index {suspension.attempt_index}, but the latest is {index}"
    active = {point.waitpoint_id for point in records.waitpoints if point.state == WaitpointState.ACTIVE}
    closed = {point.waitpoint_id for point in records.waitpoints if point.state == WaitpointState.CLOSED}
    missing = set(suspension.waitpoint_ids) - active - closed
    if missing:
        yield f"its waitpoints {sorted(missing)} are neither active nor closed"


def _waitpoints_match(records: ExecutionRecords) -> Iterator[str]:
    execution = records.execution
    opened = {point.waitpoint_id for point in records.waitpoints if point.state != WaitpointState.CLOSED}
    if opened != set(execution.open_waitpoint_ids):
        yield (
            f"the open waitpoints are {sorted(opened)}, but the run lists "
            f"{sorted(execution.open_waitpoint_ids)}"
        )
    for waitpoint in records.waitpoints:
        if (waitpoint.state == WaitpointState.CLOSED) is (waitpoint.closed_at is None):
            yield (
                f"waitpoint {waitpoint.waitpoint_id} is {waitpoint.state}, but its closing time is "
                f"{waitpoint.closed_at}"
            )
        active = waitpoint.state == WaitpointState.ACTIVE
        if active and waitpoint.suspension_id != execution.suspension_id:
            yield f"waitpoint {waitpoint.waitpoint_id} is active for a suspension that has ended"


def _resume_has_a_cause(records: ExecutionRecords) -> Iterator[str]:
    """Check that each suspension is resumed at most once, and that the signals that resumed it are stored."""
    history = _family(records, Family.EXECUTION)
    ended = [event.data.get("suspension_id") for event in history if event.name == "resumed"]
    if len(set(ended)) < len(ended):
        yield "one suspension was resumed twice"
    execution, suspension = records.execution, records.suspension
    if execution.resumed_suspension_id is not None and execution.suspension_id is None:
        if suspension is None:
            yield f"it resumed from suspension {execution.resumed_suspension_id}, which is missing"
        elif suspension.closed_at is None:
            yield f"it resumed from suspension {suspension.suspension_id}, which is still open"
    if suspension is not None:
        unknown = set(suspension.satisfier_signals) - records.signal_sequences
        if unknown:
            yield f"it was resumed by the signals {sorted(unknown)}, which are missing"


def _signals_without_gaps(records: ExecutionRecords) -> Iterator[str]:
    earlier = 0 if records.execution.round is None else records.execution.round.earlier_signals
    expected = frozenset(range(earlier + 1, records.execution.signal_count + 1))
    if wrong := {one for one in records.signal_sequences if not 0 < one <= earlier} ^ expected:
        yield (
            f"the signal count is {records.execution.signal_count}, but these signals are missing or "
            f"unexpected: {sorted(wrong)[:10]}"
        )


def _waiters_are_listed(records: ExecutionRecords) -> Iterator[str]:
    """Check the records that are used to wake waiting executions.

    Every execution that this execution awaits must be indexed, and only a finished execution may be due to
    wake the executions that await it.
    """
    execution = records.execution
    if unlisted := set(execution.awaited_executions) - set(execution.retained_executions):
        yield f"it awaits {sorted(unlisted)[:3]}, but will not be woken when they end"
    if execution.waiters_due_at is not None and execution.phase is not LifecyclePhase.TERMINAL:
        yield f"the runs that await it are due to be woken although its phase is {execution.phase}"


def _rollback_goes_on(records: ExecutionRecords) -> Iterator[str]:
    if CHILDREN_FIRST in records.execution.blockers and not records.has_compensating_children:
        yield "it is waiting for its children to roll back, but none of them has compensations"


def _namespaces_agree(records: ExecutionRecords) -> Iterator[str]:
    namespace = records.execution.namespace
    if records.suspension is not None and records.suspension.namespace != namespace:
        yield f"it is in namespace {namespace!r}, but its suspension is in {records.suspension.namespace!r}"
    foreign = {event.namespace for event in records.events} - {namespace}
    if foreign:
        yield f"it is in namespace {namespace!r}, but has events in {sorted(foreign)}"


INVARIANTS: Final[dict[str, Callable[[ExecutionRecords], Iterable[str]]]] = {
    "legal_situation": _legal_situation,
    "terminal_is_clean": _terminal_is_clean,
    "input_is_immutable": _input_is_immutable,
    "result_is_kept": _result_is_kept,
    "active_means_running": _active_means_running,
    "grant_fits": _grant_fits,
    "one_lease": _one_lease,
    "no_early_reclaim": _no_early_reclaim,
    "attempts_without_gaps": _attempts_without_gaps,
    "limits_hold": _limits_hold,
    "one_completion": _one_completion,
    "suspension_matches": _suspension_matches,
    "waitpoints_match": _waitpoints_match,
    "resume_has_a_cause": _resume_has_a_cause,
    "signals_without_gaps": _signals_without_gaps,
    "waiters_are_listed": _waiters_are_listed,
    "rollback_goes_on": _rollback_goes_on,
    "namespaces_agree": _namespaces_agree,
}
"""The invariants of an execution, by name."""


def _family(records: ExecutionRecords, family: Family) -> Iterator[Event]:
    return (event for event in records.events if event.family is family)


# Flows


class FlowRecords(msgspec.Struct, frozen=True, kw_only=True):
    """All stored data of one flow."""

    flow: Flow
    progress: FlowProgress | None
    members: tuple[FlowMember | None, ...]
    """The flow's members by position, with None for a missing record."""
    executions: dict[str, Execution]
    nodes: dict[str, FlowNode]
    groups: dict[str, EdgeGroup]
    edges: dict[str, Edge]
    with_messages: frozenset[str]
    """The ids of the flow members that have an undelivered outbox message.

    The set also contains the flow's identity if such a message concerns the whole flow.
    """


def _members_without_gaps(records: FlowRecords) -> Iterator[str]:
    for position, member in enumerate(records.members):
        execution = None if member is None else records.executions.get(member.execution_id)
        if member is None or execution is None:
            yield f"member {position} of {records.flow.node_count} is missing"
        elif (execution.flow_id, execution.flow_position) != (records.flow.flow_id, position):
            yield (
                f"member {position} is {execution.execution_id}, which is recorded in flow "
                f"{execution.flow_id} at position {execution.flow_position}"
            )


def _graph_is_mirrored(records: FlowRecords) -> Iterator[str]:
    """Check that the edge records match the links stored at both ends of each edge."""
    nodes = records.nodes.items()
    outgoing = {(link.edge_id, name, link.execution_id) for name, node in nodes for link in node.outgoing}
    incoming = {(link.edge_id, link.execution_id, name) for name, node in nodes for link in node.incoming}
    edges = {
        (edge.edge_id, edge.upstream_execution_id, edge.downstream_execution_id)
        for edge in records.edges.values()
    }
    for edge_id, *_ in sorted((outgoing ^ incoming) | (outgoing ^ edges)):
        yield f"the record of edge {edge_id} does not match the links stored at its two ends"
    if len(edges) != records.flow.edge_count:
        yield f"expected {records.flow.edge_count} edges, found {len(edges)}"


def _graph_is_acyclic(records: FlowRecords) -> Iterator[str]:
    """Check for cycles by repeatedly removing nodes without incoming edges (Kahn's algorithm)."""
    in_degree = {name: len(node.incoming) for name, node in records.nodes.items()}
    ready = [name for name, count in in_degree.items() if count == 0]
    while ready:
        node = records.nodes[ready.pop()]
        del in_degree[node.execution_id]
        for link in node.outgoing:
            if link.execution_id in in_degree:
                in_degree[link.execution_id] -= 1
                if in_degree[link.execution_id] == 0:
                    ready.append(link.execution_id)
    if in_degree:
        yield f"the graph has a cycle among {sorted(in_degree)[:5]}"


def _edges_counted_once(records: FlowRecords) -> Iterator[str]:
    """Check that each join's edge counts match the edge records.

    Also check ``Flow.short_joins``, the number of joins that have too few incoming edges.
    """
    short = sum(is_short(group) for group in records.groups.values())
    if records.flow.short_joins != short:
        yield f"the flow counts {records.flow.short_joins} joins with too few edges, but has {short}"
    for name, group in records.groups.items():
        edges = [edge for edge in records.edges.values() if edge.downstream_execution_id == name]
        states = [edge.state for edge in edges]
        skipped = sum(edge.upstream_outcome == TerminalOutcome.SKIPPED for edge in edges)
        counted = (len(edges), states.count(SATISFIED), states.count(IMPOSSIBLE) - skipped, skipped)
        recorded = (group.total, group.satisfied, group.failed, group.skipped)
        if counted != recorded:
            yield f"the join of {name} has the counts {recorded}, but its edges add up to {counted}"


def _ends_are_passed_on(records: FlowRecords) -> Iterator[str]:
    """Check that when an upstream execution ends, its outcome is propagated to its outgoing edges.

    Each such edge must either be resolved already, or be covered by an undelivered outbox message.
    """
    for edge in records.edges.values():
        upstream = records.executions.get(edge.upstream_execution_id)
        ended = upstream is not None and upstream.phase is LifecyclePhase.TERMINAL
        if ended and edge.state == PENDING and edge.upstream_execution_id not in records.with_messages:
            yield f"edge {edge.edge_id} is pending although its upstream has ended"


def _one_verdict(records: FlowRecords) -> Iterator[str]:
    """Check that each join's state matches its edge counts and the state of its downstream execution."""
    for name, group in records.groups.items():
        child = records.executions.get(name)
        decided = group.decided_at is not None
        if decided is (group.state == PENDING) or (
            group.total and not decided and verdict_of(group) != group.state
        ):
            yield (
                f"the join of {name} is {group.state}, which contradicts its edge counts or its decision "
                f"time ({group.decided_at})"
            )
        if child is None:
            continue
        ended = child.phase is LifecyclePhase.TERMINAL
        if group.state == IMPOSSIBLE and not ended and child.rollback is None:
            yield f"{name} is in the phase {child.phase} although its join can no longer be satisfied"
        if not ended and child.unresolved_dependencies != open_dependencies(group):
            yield (
                f"{name} is waiting for {child.unresolved_dependencies} dependencies, but its join has "
                f"{open_dependencies(group)} open"
            )
        # An execution that is rolling back never waits for its dependencies.
        must_wait = bool(child.unresolved_dependencies) and child.rollback is None
        waits = any(blocker.kind is BlockerKind.DEPENDENCIES for blocker in child.blockers)
        if child.phase is LifecyclePhase.RUNNABLE and waits is not must_wait:
            yield (
                f"{name} has {child.unresolved_dependencies} open dependencies, but its blockers are "
                f"{child.blockers}"
            )


def _cancelled_with_its_members(records: FlowRecords) -> Iterator[str]:
    """Check that a flow's cancellation has reached every member that it applies to.

    Each such member must have ended or have a pending cancellation.
    """
    for member in records.members:
        execution = None if member is None else records.executions.get(member.execution_id)
        if records.flow.cancelled_at is None or member is None or execution is None:
            continue
        waits = member.cancel_requested_at is not None or records.flow.identity in records.with_messages
        ended = execution.phase is LifecyclePhase.TERMINAL
        if not ended and not waits and cancels(records.flow, execution):
            yield f"{execution.execution_id} has the phase {execution.phase} and no pending cancellation"


def _members_counted_once(records: FlowRecords) -> Iterator[str]:
    """Check that the flow's progress counts match the outcomes of its members."""
    counted = [member.counted for member in records.members if member is not None and member.counted]
    outcomes = {outcome: counted.count(outcome) for outcome in counted}
    lost_sinks = sum(member.lost_sink for member in records.members if member is not None)
    if records.progress is None or (records.progress.outcomes, records.progress.lost_sinks) != (
        outcomes,
        lost_sinks,
    ):
        yield (
            f"its progress record does not match its members: expected {outcomes} and lost_sinks={lost_sinks}"
        )
    for member in records.members:
        execution = None if member is None else records.executions.get(member.execution_id)
        if member is None or execution is None or member.execution_id in records.with_messages:
            continue
        if member.counted != counted_as(execution):
            yield f"{member.execution_id} is counted as {member.counted!r}, not {counted_as(execution)!r}"
        if member.lost_sink != is_lost_sink(execution, records.nodes.get(member.execution_id)):
            yield f"{member.execution_id} has the wrong lost_sink flag: {member.lost_sink}"


def _closed_graph_stays(records: FlowRecords) -> Iterator[str]:
    """Check that no edge was added after the flow was sealed or cancelled."""
    ends = [instant for instant in (records.flow.sealed_at, records.flow.cancelled_at) if instant is not None]
    for edge in records.edges.values():
        if ends and edge.created_at > min(ends):
            yield (
                f"edge {edge.edge_id} was added at {edge.created_at}, after the graph was closed at "
                f"{min(ends)}"
            )


def _one_namespace(records: FlowRecords) -> Iterator[str]:
    """Check that a flow, its members and its edges are all in one namespace."""
    namespace = records.flow.namespace
    parts: tuple[Any, ...] = (
        *records.executions.values(),
        *records.edges.values(),
        *([records.progress] if records.progress else ()),
    )
    for part in parts:
        if part.namespace != namespace:
            yield f"the flow is in namespace {namespace!r}, but {part.key} is in {part.namespace!r}"


FLOW_INVARIANTS: Final[dict[str, Callable[[FlowRecords], Iterable[str]]]] = {
    "members_without_gaps": _members_without_gaps,
    "graph_is_mirrored": _graph_is_mirrored,
    "graph_is_acyclic": _graph_is_acyclic,
    "edges_counted_once": _edges_counted_once,
    "ends_are_passed_on": _ends_are_passed_on,
    "one_verdict": _one_verdict,
    "cancelled_with_its_members": _cancelled_with_its_members,
    "members_counted_once": _members_counted_once,
    "closed_graph_stays": _closed_graph_stays,
    "one_namespace": _one_namespace,
}
"""The invariants of a flow, by name."""


# Other records


def check_key_reservation(
    reservation: KeyReservation, execution: Execution | None, now: int
) -> Iterator[Finding]:
    """Check that an idempotency key has the right identity and refers to an execution in its namespace."""
    if reservation.identity != key_reservation_identity(reservation.namespace, reservation.idempotency_key):
        yield "create_once", "the idempotency key is stored under the wrong identity"
    is_due = reservation.outlived or reservation.expires_at <= now
    if reservation.confirmed and execution is None and not is_due:
        yield "create_once", f"its run {reservation.execution_id} is missing"
    # Check only confirmed reservations. The execution id of an unconfirmed reservation may since have been
    # taken by another namespace.
    if reservation.confirmed and execution is not None and execution.namespace != reservation.namespace:
        yield "namespaces_agree", f"its run is in another namespace, {execution.namespace!r}"


def check_mailbox(mailbox: Waitpoint, pages: Iterable[MailboxPage]) -> Iterator[Finding]:
    """Check that a mailbox's summaries describe exactly its stored pages."""
    if differing := set(mailbox.pages) ^ set(map(summary_of, pages)):
        numbers = sorted({summary.number for summary in differing})
        yield "mailbox_matches", f"its pages {numbers} differ from their summaries"


def check_lock(lock: Lock, waiters: Iterable[LockWaiter], *, has_state: bool) -> Iterator[Finding]:
    """Check that a lock's queue links all its waiters, and that its places are used but not exceeded."""
    by_ticket, count = {waiter.ticket: waiter for waiter in waiters}, 0
    holders, first = lock.holders, by_ticket.get(lock.first)
    if len(holders) > lock.fewest_places:
        yield (
            "locks",
            f"the lock has {len(holders)} holders, but one of them allows only {lock.fewest_places}",
        )
    if holders and first is not None and lock.has_room(first.places) and holders[-1].granting_at is None:
        yield "locks", "the lock has a free place for its first waiter"
    previous, ticket = "", lock.first
    while (waiter := by_ticket.pop(ticket, None)) is not None and waiter.previous == previous:
        previous, ticket, count = ticket, waiter.next, count + 1
    if ticket or by_ticket or (previous, count) != (lock.last, lock.waiting):
        yield "locks", f"the queue links {count} of {lock.waiting} waiters, and {len(by_ticket)} are unlinked"
    if not lock.holder and (lock.waiting or not lock.revision):
        yield "locks", "the lock has no holder, although it has waiters or no state"
    if has_state is not bool(lock.revision):
        yield "locks", "the lock's state does not match its revision"


def check_lock_use(execution: Execution, lock: Lock | None, *, is_waiter: bool) -> Iterator[Finding]:
    """Check that an unfinished execution agrees with its lock, and runs only while it holds it."""
    assert execution.lock is not None
    phase, is_holder = execution.lock.phase, lock is not None and lock.holding(execution.ticket) is not None
    is_blocked = any(blocker.kind is BlockerKind.LOCK for blocker in execution.blockers)
    if is_blocked is (phase is LockPhase.HELD):
        yield "locks", f"its lock is {phase}, which does not match its blockers"
    if phase is not LockPhase.NEW and not (is_holder or (is_waiter and phase is LockPhase.QUEUED)):
        yield "locks", f"its lock is {phase}, but the lock does not list it"


def check_keyring(ring: Keyring) -> Iterator[Finding]:
    """Check that key ids are unique, and that every key except the current signing key has an expiry."""
    kids = [key.kid for key in ring.keys]
    if len(set(kids)) < len(kids) or ring.current_kid not in kids:
        yield (
            "kid_ring",
            (f"the key ids {kids} must be unique and include the current key {ring.current_kid!r}"),
        )
    for key in ring.keys:
        if (key.kid == ring.current_kid) is (key.expires_at is not None):
            yield "kid_ring", f"key {key.kid!r} has an invalid expiry time: {key.expires_at}"


def check_worker(worker: WorkerRegistration) -> Iterator[Finding]:
    """Check a worker registration's timestamps, lanes and capabilities for consistency."""
    if worker.expires_at != min(worker.last_heartbeat_at + worker.ttl_ms, SAFE_INTEGER_MAX):
        detail = (
            f"its expiry time {worker.expires_at} does not match its last heartbeat at "
            f"{worker.last_heartbeat_at}"
        )
        yield "worker_is_sound", detail
    if not worker.registered_at <= worker.last_heartbeat_at:
        yield "worker_is_sound", f"it registered at {worker.registered_at}, after its last heartbeat"
    if not worker.lanes or list(worker.capabilities) != sorted(set(worker.capabilities)):
        yield (
            "worker_is_sound",
            (
                f"expected at least one lane and sorted, unique capabilities, found {worker.lanes} and "
                f"{worker.capabilities}"
            ),
        )


def check_stream(
    stream: StreamMeta, owner: Execution, counts: dict[str, int], *, in_order: bool
) -> Iterator[Finding]:
    """Check that the stored frames are in order and match the counts in the stream's record."""
    if stream.attempt_index >= owner.attempt_count:
        yield "frames_match", "the stream belongs to an attempt that does not exist"
    for part, count in counts.items():
        recorded = getattr(stream, f"{part}_retained")
        if count != recorded:
            yield "frames_match", f"expected {recorded} {part} frames, found {count}"
    if not in_order:
        yield "frames_match", "the frames are out of order, or newer than the stream's last recorded entry"


# Budgets and quota policies


def check_budget(
    budget: Budget, usage: BudgetUsage | None, ledgers: Iterable[BudgetLedger]
) -> Iterator[Finding]:
    """Check that a budget's usage equals the sum of its ledgers.

    Also check that the budget is closed if its usage has reached a hard limit, or with ``per``, that its
    settled usage will expire.
    """
    if usage is None:
        yield "conservation", "the budget's usage record is missing"
        return
    total: Counter[str] = Counter()
    reserved: Counter[str] = Counter()
    stalled: Counter[str] = Counter()
    for ledger in ledgers:
        total.update(ledger.spent)
        reserved.update(ledger.reserved)
        for reservation in ledger.open_reservations:
            stalled += Counter(reservation.amounts if reservation.waiter_ids else {})
    if dict(stalled) != usage.stalled:
        yield "conservation", f"{usage.stalled} is stalled, but the ledgers add up to {dict(stalled)}"
    if dict(reserved) != usage.reserved:
        yield "conservation", f"{usage.reserved} is reserved, but the ledgers add up to {dict(reserved)}"
    for name in sorted(total.keys() | usage.usage.keys()):
        if usage.usage.get(name, 0) != total[name]:
            yield (
                "conservation",
                (
                    f"the usage of {name} is {usage.usage.get(name, 0)}, but the ledgers add up to "
                    f"{total[name]}"
                ),
            )
    if budget.per_ms and usage.expiring and (budget.next_reset_at or math.inf) > usage.expiring[0][0]:
        yield "hard_limit", f"the amounts {usage.expiring[0][1]} are not due to be removed when they expire"
    exhausted = exhausted_dimension(budget, usage.usage)
    if exhausted and budget.closed_at is None:
        yield "hard_limit", f"the limit on {exhausted} has been reached, but the budget is still open"
    if budget.enforcement_mode is EnforcementMode.ADVISORY and budget.closed_at is not None:
        yield "hard_limit", "the budget is closed although its limits are not enforced"


def check_quota(quota: QuotaPolicy, admissions: int, windows: Iterable[QuotaWindow]) -> Iterator[Finding]:
    """Check that a quota's count of active admissions is correct, and that its limits are respected."""
    if quota.active != admissions:
        yield "quota", f"expected {quota.active} active admissions, found {admissions}"
    if quota.concurrent_max and admissions > quota.concurrent_max + quota.excess:
        yield "quota", f"there are {admissions} admissions, but the limit is {quota.concurrent_max}"
    if not quota.requests_max:
        return
    instants = [at for window in sorted(windows, key=lambda segment: segment.piece) for at in window.instants]
    if len(instants) != min(quota.window_position, quota.requests_max):
        yield (
            "quota",
            (f"the rate window has {len(instants)} timestamps for {quota.window_position} admissions"),
        )
        return
    start = quota.window_position % quota.requests_max
    in_order = [*instants[start:], *instants[:start]]
    if in_order != sorted(in_order):
        yield "quota", "the timestamps in the window are not in order"


# Shares


def check_split(sharing: Sharing | None, room: Mapping[str, int]) -> Iterator[Finding]:
    """Check that the allowances of a record's shares together fit into the room that the record has left."""
    if sharing is None:
        return
    for name, amount in room.items():
        if (allowed := sharing.shares * sharing.allowance.get(name, 0)) > amount:
            yield "shares", f"the shares may count {allowed} of {name}, but there is room for {amount}"


def check_share(share: EscrowShare, sharing: Sharing | None) -> Iterator[Finding]:
    """Check that a share belongs to a split record, and that it is within its allowance."""
    if sharing is None or share.number >= sharing.shares:
        yield "no_orphans", f"{share.owner} is missing or has no such share"
        return
    for name, amount in share.counts.items():
        if amount > (allowed := sharing.allowance.get(name, 0)):
            yield "shares", f"the share has counted {amount} of {name}, but its allowance is {allowed}"


# Index rows


def owner_key(row: IndexRow) -> Key:
    """Return the key of the record that an index row is derived from.

    For a row derived from a suspension, return the execution's key instead. Such a row contains only the
    execution id, and the execution record refers to the suspension.
    """
    index, scope, _, member = row
    if index in (indexes.SCHEDULES, indexes.QUOTAS, indexes.DECLARATIONS, indexes.LOCKS):
        member = member.rpartition(" ")[2]
    if index in (indexes.ELIGIBLE_BY_KEY, indexes.TURNS):
        member = member.partition(" ")[0]
    if index in (indexes.DUE_LOCK, indexes.DUE_LOCK_CHECK, indexes.DEFERRED_LOCKS):
        kind, ticket, lock_id = member.split(" ")
        kind = kind.partition("/")[0]
        identities = {Lock.KIND: lock_id, Execution.KIND: execution_of_ticket(ticket)}
        return f"{kind}/{identities.get(kind, ticket)}"
    if index == indexes.DUE_WAITERS and "/" in member:
        owner, _, value = member.partition("/")
        return key_for(Notes, owner) if value == NOTES else key_for(Reply, member)
    if index == indexes.WAITPOINTS:
        return key_for(Waitpoint, f"{scope}/{member}")
    if index in (indexes.FAILING, indexes.DUE_FAILING):
        return key_for(FailingMarker, failing_identity(member))
    if index in _OF_KEYS:
        return member
    return key_for(_OWNERS.get(index, Execution), member)


SUSPENSION_INDEXES: Final = frozenset({indexes.SUSPENDED, indexes.DUE_SUSPENSION})
"""The indexes whose rows contain an execution id but are derived from that execution's open suspension."""

_OF_KEYS: Final = (
    indexes.DUE_HEADROOM,
    indexes.DUE_DELETION,
    indexes.RETENTION_RECHECK,
    indexes.ROUND_RECORDS,
    indexes.DUE_ROUND,
)
"""The indexes that store full record keys, because each lists several kinds of records."""

_OWNERS: Final[dict[str, type[Record]]] = {
    indexes.DUE_WAITPOINT: Waitpoint,
    indexes.QUESTIONS: Waitpoint,
    indexes.ASKED: Waitpoint,
    indexes.DUE_KEY_RESERVATION: KeyReservation,
    indexes.DUE_DEDUP: Dedup,
    indexes.JOURNAL: JournalRecord,
    indexes.DUE_LIVE_FRAMES: StreamMeta,
    indexes.DUE_MESSAGE: Message,
    indexes.DUE_MEMBER_CANCEL: FlowMember,
    indexes.DUE_BUDGET_RESET: Budget,
    indexes.DUE_LEDGER: Budget,
    indexes.DUE_RESERVED_USAGE: BudgetLedger,
    indexes.SPENDERS: BudgetLedger,
    indexes.QUOTA_KEYS: QuotaPolicy,
    indexes.DUE_QUOTA_KEY: QuotaPolicy,
    indexes.DUE_QUOTA_LIMITS: QuotaPolicy,
    indexes.QUOTAS: QuotaPolicy,
    indexes.DUE_ADMISSION: Admission,
    indexes.DUE_PENDING_RELEASE: PendingRelease,
    indexes.DECLARATIONS: KindDeclarations,
    indexes.LANES: Lane,
    indexes.LOCKS: Lock,
    indexes.FLOWS: Flow,
    indexes.FLOW_RETENTION: FlowProgress,
    indexes.SCHEDULES: Schedule,
    indexes.DUE_SCHEDULE: Schedule,
    indexes.SCHEDULE_CLOCK: Schedule,
    indexes.FLOWS_CREATED: Flow,
    indexes.BULKS: Bulk,
    indexes.DUE_BULK: Bulk,
    indexes.TALLIES: Tally,
    indexes.DUE_TALLY: Tally,
    indexes.WORKERS: WorkerRegistration,
    indexes.WORKER_LANES: WorkerRegistration,
    indexes.DUTY_WORKERS: WorkerRegistration,
    indexes.DUE_WORKER: WorkerRegistration,
    indexes.DUE_WORKER_DEATH: WorkerDeath,
}


def missing_row(row: IndexRow) -> Finding:
    """Return the violation to report when an expected index row is missing."""
    index, detail = row[0], f"the row {row[:3]} is missing from the index {row[0]}"
    if index in indexes.PRIMARY:
        return "one_primary_index", detail
    if index == indexes.WORKER_LEASES:
        return "worker_leases", detail
    return "timers_match" if index.startswith("due_") else "rows_match", detail


def in_namespace(row: IndexRow, namespace: str) -> bool:
    """Return whether an index row belongs to the namespace, judging by the start of its scope field."""
    scope = row[1]
    return scope == namespace or scope.startswith(namespace + indexes.SEPARATOR)


def owner_id(record: Record) -> str | None:
    """Return the id of the execution that a record belongs to, or None for a standalone record."""
    if isinstance(record, Dedup):
        is_owned = record.scope.startswith("{fp:") and not record.scope.endswith(ALIASES)
        return record.scope.partition("/")[0] if is_owned else None
    if isinstance(record, (Execution, KeyReservation)):
        return None
    if isinstance(record, Message) and record.about == "cancelled":
        return None
    execution_id: Any = getattr(record, "execution_id", None)
    return execution_id if isinstance(execution_id, str) else None
