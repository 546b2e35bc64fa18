"""Lane states, and their effect on claims, submissions and the displayed state of executions.

Invariants:

- Executions do not store their lane's state, so changing a lane writes one record however long its queue is.
  Claims and submissions check that record's version, and queries read it to display an execution.
- A lane without a record is active, so lanes need not be declared.
"""

import copy
from collections.abc import Iterable
from typing import Any, Final

from flowfabric import errors
from flowfabric.contracts.lanes import (
    DescribeLaneArgs,
    LaneInfo,
    LaneStateSet,
    LaneStateUnchanged,
    SetLaneStateArgs,
    SetLaneStateResult,
)
from flowfabric.contracts.states import BlockingReason, LaneState, LifecyclePhase
from flowfabric.core.projection import project
from flowfabric.core.records import Blocker, Execution, Key, Lane, key_for, lane_identity
from flowfabric.core.registry import rule
from flowfabric.core.vocabulary import BlockerKind
lazy from flowfabric.core.rules.shared.operator_log import log_action
lazy from flowfabric.core.rules.shared.transitions import add_blocker
lazy from flowfabric.core.work import Work

GIVES_NO_WORK: Final = frozenset({LaneState.PAUSED, LaneState.DISABLED})
TAKES_NO_WORK: Final = frozenset({LaneState.DRAINING, LaneState.DISABLED})


def lane_subject(args: Any) -> Key:
    """Return the record key of the lane that a command targets."""
    return key_for(Lane, lane_identity(args.namespace, args.lane_id))


@rule(SetLaneStateArgs, subject=lane_subject, idempotent=False)
def set_lane_state(work: Work, args: SetLaneStateArgs) -> SetLaneStateResult:
    """Set a lane's state, which determines whether it allows claims and submissions.

    Every claim and submission commits only if the lane record is unchanged. Once this command has returned,
    no claim or submission that the new state forbids can succeed.
    """
    work.require_namespace(args.namespace)
    lane = find_lane(work, args.namespace, args.lane_id)
    previous = LaneState.ACTIVE if lane is None else lane.state
    if args.state is previous:
        return LaneStateUnchanged(namespace=args.namespace, lane_id=args.lane_id, state=previous)
    changed = Lane(
        namespace=args.namespace,
        lane_id=args.lane_id,
        state=args.state,
        changed_at=work.now,
        changed_by=work.envelope.actor,
        reason=args.reason,
    )
    # Carry over the stored results of earlier requests, so that retries of those requests stay idempotent.
    if lane is not None:
        changed.last_request, changed.earlier_requests = lane.last_request, lane.earlier_requests
    work.add(changed)
    log_action(
        work,
        "lane_state_set",
        namespace=args.namespace,
        lane_id=args.lane_id,
        old=previous,
        new=args.state,
        reason=args.reason,
    )
    return LaneStateSet(namespace=args.namespace, lane_id=args.lane_id, state=args.state, previous=previous)


@rule(DescribeLaneArgs, subject=lane_subject, query=True)
def describe_lane(work: Work, args: DescribeLaneArgs) -> LaneInfo:
    """Return a lane's state. A lane whose state was never set is active."""
    work.require_namespace(args.namespace)
    return lane_info(args.namespace, args.lane_id, find_lane(work, args.namespace, args.lane_id))


def lane_info(namespace: str, lane_id: str, lane: Lane | None) -> LaneInfo:
    """Build the public view of a lane. A lane without a record is shown as active."""
    if lane is None:
        return LaneInfo(namespace=namespace, lane_id=lane_id, state=LaneState.ACTIVE)
    return project(LaneInfo, lane)


def find_lane(work: Work, namespace: str, lane_id: str) -> Lane | None:
    """Return the lane's record, or None if its state was never set."""
    return work.read(Lane, lane_identity(namespace, lane_id))


def refuse_claim_in_lane(work: Work, execution: Execution) -> None:
    """Raise ``ExecutionNotEligible`` if the execution's lane is paused or disabled."""
    lane = find_lane(work, execution.namespace, execution.lane_id)
    if lane is not None and lane.state in GIVES_NO_WORK:
        raise errors.ExecutionNotEligible(
            execution_id=execution.execution_id, lane_id=execution.lane_id, lane_state=lane.state
        )


def refuse_submission_in_lane(lane: Lane | None) -> None:
    """Raise ``LaneClosed`` if the lane is draining or disabled."""
    if lane is not None and lane.state in TAKES_NO_WORK:
        raise errors.LaneClosed(lane_id=lane.lane_id, lane_state=lane.state, reason=lane.reason)


def with_lane_blocker(work: Work, execution: Execution) -> Execution:
    """Return the execution as it should be displayed: blocked, if its lane is paused or disabled.

    Only runnable executions are affected, so the lane is not read for other phases.
    """
    if execution.phase is not LifecyclePhase.RUNNABLE:
        return execution
    return under_lane(execution, find_lane(work, execution.namespace, execution.lane_id))


def with_lane_blockers(work: Work, executions: Iterable[Execution | None]) -> list[Execution | None]:
    """Apply ``with_lane_blocker`` to several executions, loading all their lanes together."""
    records = list(executions)
    waiting = [
        execution
        for execution in records
        if execution is not None and execution.phase is LifecyclePhase.RUNNABLE
    ]
    work.read_all(Lane, {lane_identity(execution.namespace, execution.lane_id) for execution in waiting})
    return [None if execution is None else with_lane_blocker(work, execution) for execution in records]


def under_lane(execution: Execution, lane: Lane | None) -> Execution:
    """Return the execution, or a copy with a lane blocker if it is runnable and its lane forbids claims.

    The copy is meant only for display.
    """
    if lane is None or lane.state not in GIVES_NO_WORK or execution.phase is not LifecyclePhase.RUNNABLE:
        return execution
    shown = copy.copy(execution)
    detail = f"lane {lane.lane_id} is {lane.state}" + (f": {lane.reason}" if lane.reason else "")
    add_blocker(
        shown,
        Blocker(kind=BlockerKind.LANE, reason=BlockingReason.PAUSED_BY_POLICY, detail=detail),
    )
    return shown
