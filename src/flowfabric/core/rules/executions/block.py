"""Manual blocking, unblocking and pausing of executions.

Each reason is a separate blocker. Adding a blocker never replaces a dependency or a delay, and removing a
blocker leaves the others in place.

A route blocker is also removed when a capable worker is registered. A worker that registers after the block
searches for blocked executions. A worker that registered earlier is found by a single check, which runs
``ROUTE_CHECK_MS`` after the block or when the last other blocker is removed.
"""

from typing import Final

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
from flowfabric.core.records import Blocker, Execution
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.read import find_execution
from flowfabric.core.rules.shared.fencing import not_active
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.transitions import (
    add_blocker,
    mark_due,
    mark_transition,
    pause_blocker,
    remove_blocker,
)
from flowfabric.core.state import BLOCKER_ORDER, is_terminal, public_state
from flowfabric.core.vocabulary import BlockerKind
lazy from flowfabric.core.work import Work

KIND_OF_REASON: Final[dict[str, BlockerKind]] = {
    BlockingReason.WAITING_FOR_BUDGET: BlockerKind.BUDGET,
    BlockingReason.WAITING_FOR_QUOTA: BlockerKind.QUOTA,
    BlockingReason.WAITING_FOR_CAPABLE_WORKER: BlockerKind.ROUTE,
    BlockingReason.PAUSED_BY_OPERATOR: BlockerKind.OPERATOR,
    BlockingReason.PAUSED_BY_POLICY: BlockerKind.LANE,
}
"""The blocker kind for each blocking reason that callers may set and remove manually."""

ROUTE_CHECK_MS: Final = 5_000
"""The delay before the worker registry is searched for a worker that can run a route-blocked execution.

If a scheduler and the registry disagree, the delay keeps the execution from being blocked and unblocked in a
tight loop.
"""


@rule(BlockExecutionArgs, idempotent=False)
def block_execution(work: Work, args: BlockExecutionArgs) -> BlockExecutionResult:
    """Add a blocker to a runnable execution.

    Raises:
        ExecutionNotFound, ExecutionNotActive (already ended), ExecutionNotEligible (not runnable),
        InvalidBlockingReason: checked in this order.
    """
    before = public_state(work.execution(args.execution_id))
    execution = block_for_reason(work, args.execution_id, args.blocking_reason, args.blocking_detail or "")
    log_action(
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
    """Block a runnable execution for a reason that callers may set manually.

    ``code`` is an optional reason code of the caller's choice.
    """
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
    """Remove one blocker from an execution.

    If the execution's budget or quota is still exhausted, the next attempt to claim it blocks it again.

    Raises:
        ExecutionNotFound: the execution does not exist.
        ExecutionNotEligible: the execution is not runnable, or is not blocked for the expected reason.
        InvalidBlockingReason: the expected reason cannot be removed manually.
    """
    execution = work.execution(args.execution_id)
    if execution.phase is not LifecyclePhase.RUNNABLE:
        raise errors.ExecutionNotEligible(execution_id=args.execution_id, lifecycle_phase=execution.phase)
    expected = args.expected_blocking_reason
    if expected is None:
        kinds = set(KIND_OF_REASON.values())
    else:
        kinds = {blocker.kind for blocker in execution.blockers if blocker.code and blocker.code == expected}
        kinds = kinds or {_kind_of(expected)}
    matching = [blocker for blocker in execution.blockers if blocker.kind in kinds]
    if not matching:
        raise errors.ExecutionNotEligible(
            execution_id=args.execution_id, blocked_by=",".join(b.reason for b in execution.blockers)
        )
    execution, before = work.edit(execution), public_state(execution)
    removed = min(matching, key=lambda blocker: BLOCKER_ORDER[blocker.kind])
    remove_blocker(execution, removed.kind)
    if removed.kind is BlockerKind.TIME:
        mark_due(execution, work.now)
    mark_transition(work, execution)
    log_action(
        work,
        "unblocked",
        execution=execution,
        old=before,
        new=public_state(execution),
        blocking_reason=removed.reason,
    )
    return ExecutionUnblocked()


@rule(UnblockRouteArgs)
def unblock_route(work: Work, args: UnblockRouteArgs) -> Settled:
    """Unblock an execution that is waiting for a capable worker, if such a worker is registered.

    If there is no such worker, record that the worker registry has been checked, so that the check is not
    repeated.
    """
    execution = find_execution(work, args)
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
    """Return the blocker that makes the execution wait for a capable worker, or None.

    Return None for a held-back execution too, because its blocker is removed at a set time, not when a worker
    registers.
    """
    blockers = (
        blocker
        for blocker in execution.blockers
        if blocker.kind is BlockerKind.ROUTE and blocker.until_ms is None
    )
    return next(blockers, None)


# Pausing


@rule(PauseExecutionArgs, idempotent=False)
def pause_execution(work: Work, args: PauseExecutionArgs) -> PauseExecutionResult:
    """Pause an execution so that it is not claimed.

    If the execution is running or suspended, the pause takes effect when it next becomes runnable.

    Raises:
        ExecutionNotFound, ExecutionNotActive (already ended): checked in this order.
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
    log_action(work, "paused", execution=execution, old=before, new=after, reason=args.reason)
    return ExecutionPaused(execution_id=args.execution_id, public_state=public_state(execution))


@rule(UnpauseExecutionArgs, idempotent=False)
def unpause_execution(work: Work, args: UnpauseExecutionArgs) -> UnpauseExecutionResult:
    """Unpause an execution. Do nothing if it is not paused."""
    execution = work.execution(args.execution_id)
    paused = any(blocker.kind is BlockerKind.OPERATOR for blocker in execution.blockers)
    if paused or execution.pause_reason is not None:
        execution, before = work.edit(execution), public_state(execution)
        execution.pause_reason = None
        if paused:
            remove_blocker(execution, BlockerKind.OPERATOR)
            mark_transition(work, execution)
        log_action(work, "unpaused", execution=execution, old=before, new=public_state(execution))
    return ExecutionUnpaused(execution_id=args.execution_id, public_state=public_state(execution))
