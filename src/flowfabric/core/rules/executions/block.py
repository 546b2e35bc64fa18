"""Keeping executions from being claimed by hand, and letting them go again.

The rule this module keeps: each reason is a blocker of its own. Adding one never replaces a
dependency or a delay, and taking one away never takes another.

A route blocker also ends when a capable worker is registered. A worker that registers later looks for
blocked work; one that registered earlier is found by a single check, ``ROUTE_CHECK_MS`` after the block
or when the last of the other blockers is gone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.blocking import (
    BlockExecutionArgs,
    BlockExecutionResult,
    ExecutionBlocked,
    ExecutionPaused,
    ExecutionUnblocked,
    ExecutionUnpaused,
    PauseExecutionArgs,
    PauseExecutionResult,
    UnblockExecutionArgs,
    UnblockExecutionResult,
    UnpauseExecutionArgs,
    UnpauseExecutionResult,
)
from flowfabric.contracts.states import BlockingReason, LifecyclePhase
from flowfabric.core.commands import Settled, UnblockRouteArgs
from flowfabric.core.records import Blocker
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.read import find
from flowfabric.core.rules.shared.fencing import not_active
from flowfabric.core.rules.shared.operator_log import log_act
from flowfabric.core.rules.shared.transitions import (
    add_blocker,
    mark_transition,
    pause_blocker,
    remove_blocker,
)
from flowfabric.core.state import BLOCKER_ORDER, is_terminal, public_state
from flowfabric.core.vocabulary import BlockerKind

if TYPE_CHECKING:
    from flowfabric.core.records import Execution
    from flowfabric.core.work import Work

KIND_OF_REASON: Final[dict[str, BlockerKind]] = {
    BlockingReason.WAITING_FOR_BUDGET: BlockerKind.BUDGET,
    BlockingReason.WAITING_FOR_QUOTA: BlockerKind.QUOTA,
    BlockingReason.WAITING_FOR_CAPABLE_WORKER: BlockerKind.ROUTE,
    BlockingReason.PAUSED_BY_OPERATOR: BlockerKind.OPERATOR,
    BlockingReason.PAUSED_BY_POLICY: BlockerKind.LANE,
}
"""The reasons that may be set and taken away by hand."""

ROUTE_CHECK_MS: Final = 5_000
"""Long enough that a scheduler which disagrees with the registry does not block and unblock in a loop."""


@rule(BlockExecutionArgs, idempotent=False)
def block_execution(work: Work, args: BlockExecutionArgs) -> BlockExecutionResult:
    """Block a runnable execution for one more reason.

    Raises:
        ExecutionNotFound, ExecutionNotActive (it has ended), ExecutionNotEligible (it is not
        runnable), InvalidBlockingReason: in this order.
    """
    before = public_state(work.execution(args.execution_id))
    execution = block_for_reason(work, args.execution_id, args.blocking_reason, args.blocking_detail or "")
    log_act(
        work,
        "blocked",
        execution=execution,
        old=before,
        new=public_state(execution),
        blocking_reason=args.blocking_reason,
        reason=args.blocking_detail,
    )
    return ExecutionBlocked()


def block_for_reason(work: Work, execution_id: str, reason: str, detail: str, code: str = "") -> Execution:
    """Add the blocker of a reason that may be set by hand, with the caller's own code for it, if any."""
    execution = work.execution(execution_id)
    if is_terminal(execution):
        raise not_active(execution)
    if execution.phase is not LifecyclePhase.RUNNABLE:
        raise errors.ExecutionNotEligible(execution_id=execution_id, lifecycle_phase=execution.phase)
    kind = _kind_of(reason)
    execution = work.edit(execution)
    same = [blocker for blocker in execution.blockers if blocker.kind is kind]
    waits_for = same[0].waits_for if same else ""
    blocker = Blocker(
        kind=kind,
        reason=BlockingReason(reason),
        detail=detail,
        waits_for=waits_for,
        code=code,
        check_at=work.now + ROUTE_CHECK_MS if kind is BlockerKind.ROUTE else None,
    )
    add_blocker(execution, blocker)
    execution.grant = None
    mark_transition(work, execution)
    return execution


def _kind_of(reason: str) -> BlockerKind:
    if reason in KIND_OF_REASON:
        return KIND_OF_REASON[reason]
    rule_text = f"one of {', '.join(KIND_OF_REASON)}"
    raise errors.InvalidBlockingReason(field="blocking_reason", value=repr(reason[:64]), rule=rule_text)


@rule(UnblockExecutionArgs, idempotent=False)
def unblock_execution(work: Work, args: UnblockExecutionArgs) -> UnblockExecutionResult:
    """Take one reason away. What was held back for lack of headroom is held back again at its claim.

    Raises:
        ExecutionNotFound: there is no such execution.
        ExecutionNotEligible: it is not runnable, or this reason does not block it.
        InvalidBlockingReason: this reason cannot be taken away.
    """
    execution = work.execution(args.execution_id)
    if execution.phase is not LifecyclePhase.RUNNABLE:
        raise errors.ExecutionNotEligible(execution_id=args.execution_id, lifecycle_phase=execution.phase)
    expected = args.expected_blocking_reason
    if expected is None:
        wanted = set(KIND_OF_REASON.values())
    else:
        wanted = {one.kind for one in execution.blockers if one.code and one.code == expected}
        wanted = wanted or {_kind_of(expected)}
    found = [blocker for blocker in execution.blockers if blocker.kind in wanted]
    if not found:
        raise errors.ExecutionNotEligible(
            execution_id=args.execution_id, blocked_by=",".join(b.reason for b in execution.blockers)
        )
    execution, before = work.edit(execution), public_state(execution)
    gone = min(found, key=lambda blocker: BLOCKER_ORDER[blocker.kind])
    remove_blocker(execution, gone.kind)
    mark_transition(work, execution)
    log_act(
        work,
        "unblocked",
        execution=execution,
        old=before,
        new=public_state(execution),
        blocking_reason=gone.reason,
    )
    return ExecutionUnblocked()


@rule(UnblockRouteArgs)
def unblock_route(work: Work, args: UnblockRouteArgs) -> Settled:
    """Remove a route blocker if a capable worker is registered. Otherwise record that its check is done."""
    execution = find(work, args)
    blocker = None if execution is None else route_blocker(execution)
    if execution is None or blocker is None:
        return Settled(action="gone")
    if args.has_worker:
        execution = work.edit(execution)
        remove_blocker(execution, BlockerKind.ROUTE)
        mark_transition(work, execution)
        return Settled(action="unblocked")
    if len(execution.blockers) == 1 and blocker.check_at is not None and blocker.check_at <= work.now:
        add_blocker(work.edit(execution), replace(blocker, check_at=None))
    return Settled(action="kept")


def route_blocker(execution: Execution) -> Blocker | None:
    """The blocker that waits for a capable worker. Work that a worker held back waits for a time instead."""
    found = (one for one in execution.blockers if one.kind is BlockerKind.ROUTE and one.until_ms is None)
    return next(found, None)


# Pausing


@rule(PauseExecutionArgs, idempotent=False)
def pause_execution(work: Work, args: PauseExecutionArgs) -> PauseExecutionResult:
    """Keep an execution from being claimed, now or as soon as it is runnable again.

    Raises:
        ExecutionNotFound, ExecutionNotActive (it has ended): in this order.
    """
    execution = work.execution(args.execution_id)
    if is_terminal(execution):
        raise not_active(execution)
    execution, before = work.edit(execution), public_state(execution)
    if execution.phase is LifecyclePhase.RUNNABLE:
        add_blocker(execution, pause_blocker(args.reason))
        execution.grant = None
        mark_transition(work, execution)
    else:
        execution.pause_reason = args.reason
        execution.last_mutation_at = work.now
    after = public_state(execution)
    log_act(work, "paused", execution=execution, old=before, new=after, reason=args.reason)
    return ExecutionPaused(execution_id=args.execution_id, public_state=public_state(execution))


@rule(UnpauseExecutionArgs, idempotent=False)
def unpause_execution(work: Work, args: UnpauseExecutionArgs) -> UnpauseExecutionResult:
    """End a pause. An execution that is not paused stays as it is."""
    execution = work.execution(args.execution_id)
    paused = any(blocker.kind is BlockerKind.OPERATOR for blocker in execution.blockers)
    if paused or execution.pause_reason is not None:
        execution, before = work.edit(execution), public_state(execution)
        execution.pause_reason = None
        if paused:
            remove_blocker(execution, BlockerKind.OPERATOR)
            mark_transition(work, execution)
        log_act(work, "unpaused", execution=execution, old=before, new=public_state(execution))
    return ExecutionUnpaused(execution_id=args.execution_id, public_state=public_state(execution))
