"""Replays: running a finished execution again."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import ExecutionReplayed, ReplayExecutionArgs, ReplayExecutionResult
from flowfabric.contracts.limits import REPLAY_COUNT_MAX
from flowfabric.contracts.states import LifecyclePhase, TerminalOutcome
from flowfabric.core.records import ChildSuccess, Execution
from flowfabric.core.registry import rule
from flowfabric.core.rules.budgets.costs import change_limits
from flowfabric.core.rules.flows.joins import reopen_join
from flowfabric.core.rules.inputs import replace_input
from flowfabric.core.rules.shared.locks import refuse_changed_state
from flowfabric.core.rules.shared.operator_log import format_amounts, log_action
from flowfabric.core.rules.shared.transitions import mark_transition, remove_blocker, reopen_execution
from flowfabric.core.rules.suspensions.waitpoints import reopen_published
from flowfabric.core.state import is_terminal, public_state
from flowfabric.core.vocabulary import BlockerKind

if TYPE_CHECKING:
    from flowfabric.core.work import Work


@rule(ReplayExecutionArgs, idempotent=False)
def replay_execution(work: Work, args: ReplayExecutionArgs) -> ReplayExecutionResult:
    """Make a finished execution runnable again. The next claim starts a new attempt.

    Raises:
        ExecutionNotFound, ExecutionNotTerminal, ExecutionNotEligible, MaxReplaysExhausted: checked in this
        order.
        ReplayNotAllowed: ``keep_journal`` is set, but a rollback has undone the journalled steps, or the
            state of the execution's lock has changed.
        InvalidInput: see ``replace_input``.
        FlowAlreadyTerminal, DepsNotSatisfied: the execution's flow was cancelled, or its join would skip it
        again.
    """
    execution = work.execution(args.execution_id)
    if (
        args.input_payload is not None
        and execution.has_unfit_input
        and execution.phase is LifecyclePhase.RUNNABLE
    ):
        return _correct_input(work, work.edit(execution), args)
    if not is_terminal(execution):
        raise errors.ExecutionNotTerminal(execution_id=args.execution_id, lifecycle_phase=execution.phase)
    if args.generation not in (None, execution.replay_count):
        raise errors.ExecutionNotEligible(
            "The execution has already been replayed. Check its latest outcome before replaying it again.",
            execution_id=args.execution_id,
        )
    cap = replay_cap(execution)
    if execution.replay_count >= cap:
        raise errors.MaxReplaysExhausted(execution_id=args.execution_id, max_replay_count=cap)
    if args.keep_journal and is_undone(execution):
        raise errors.ReplayNotAllowed(
            "A rollback has undone the execution's recorded steps. Replay it without the journal.",
            execution_id=args.execution_id,
        )
    # An unfinished rollback may always continue: it writes no state, and its journal has the state it read.
    if args.keep_journal and execution.rollback is None:
        refuse_changed_state(work, execution, "Replay it without the journal.")
    execution = work.edit(execution)
    outcome = execution.outcome
    _keep_success_for_parent(execution)
    # A rollback continues regardless of the flow's state.
    if execution.rollback is None or not args.keep_journal:
        reopen_join(work, execution)
    if args.input_payload is not None:
        replace_input(work, execution, args)
    former_lock = execution.forked_lock
    reopen_execution(work, execution, keep_journal=args.keep_journal)
    if args.input_payload is not None and former_lock is not None and not args.keep_journal:
        execution.forked_lock = replace(former_lock, revision=None)
    if execution.rollback is None:
        reopen_published(work, execution)
    if args.limits:
        change_limits(work, execution, args.limits)
    log_action(
        work,
        "replayed",
        execution=execution,
        old=outcome,
        replay_count=execution.replay_count,
        keeps_journal=int(args.keep_journal),
        reason=args.reason,
        limits=format_amounts(args.limits) if args.limits else None,
        replaces_input=None if args.input_payload is None else 1,
    )
    return ExecutionReplayed(public_state=public_state(execution))


def _correct_input(work: Work, execution: Execution, args: ReplayExecutionArgs) -> ReplayExecutionResult:
    """Replace the input for which an execution is held back, and let its attempt continue at once."""
    if execution.rollback is not None or (execution.version and not args.keep_journal):
        raise errors.ReplayNotAllowed(
            "The execution has run before it was held back. Keep its journal to continue with the new input, "
            "or cancel it first to start again.",
            execution_id=args.execution_id,
        )
    replace_input(work, execution, args)
    remove_blocker(execution, BlockerKind.ROUTE)
    mark_transition(work, execution)
    if args.limits:
        change_limits(work, execution, args.limits)
    log_action(work, "input_replaced", execution=execution, reason=args.reason)
    return ExecutionReplayed(public_state=public_state(execution))


def is_undone(execution: Execution) -> bool:
    """Return whether a rollback has undone the execution's journalled steps."""
    return execution.is_undone_elsewhere or (
        execution.rollback is not None and execution.rollback.is_finished
    )


def _keep_success_for_parent(child: Execution) -> None:
    """Store a child's first successful result before it is replayed. ``child`` must be an editable copy.

    The parent may already have acted on the first result, so it must never read a different result.
    """
    link = child.parent
    if link is not None and link.first_success is None and child.outcome is TerminalOutcome.SUCCESS:
        success = ChildSuccess(
            generation=child.replay_count, attempt_count=child.attempt_count, completed_at=child.completed_at
        )
        child.parent = replace(link, first_success=success)


def replay_cap(execution: Execution) -> int:
    """Return the maximum number of times that the execution may be replayed."""
    return REPLAY_COUNT_MAX if execution.policy is None else execution.policy.max_replay_count
