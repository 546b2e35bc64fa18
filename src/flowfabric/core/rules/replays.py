"""Replays: running a finished execution again.

A ``datetime`` deadline or a delayed start that is still in the future stays, but the wait of ``Debounce`` or
``Batch`` is not repeated.
"""

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import (
    FROM_START,
    JOURNAL_CHOICE,
    CreateExecutionArgs,
    ExecutionReplayed,
    ReplayExecutionArgs,
    ReplayExecutionResult,
)
from flowfabric.contracts.ids import OPERATOR_OVERRIDE
from flowfabric.contracts.journal import FORMAT_4
from flowfabric.contracts.limits import REPLAY_COUNT_MAX
from flowfabric.contracts.states import LifecyclePhase, TerminalOutcome
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.payloads.celery_messages import is_celery_run
from flowfabric.core.records import ChildSuccess, Execution
from flowfabric.core.registry import rule
from flowfabric.core.rules.budgets.costs import change_limits
from flowfabric.core.rules.rollback.compensations import has_compensating_children
from flowfabric.core.rules.suspensions.waitpoints import reopen_published
from flowfabric.core.state import is_terminal, public_state
from flowfabric.core.vocabulary import BlockerKind, LockPhase
from flowfabric.core.work import Work
lazy from flowfabric.core.rules.attributes import attach_tags
lazy from flowfabric.core.rules.corrections import (
    apply_submission,
    corrected_submission,
    is_new_input,
    refuse_journal,
)
lazy from flowfabric.core.rules.flows.joins import reopen_join
lazy from flowfabric.core.rules.originals import refuse_replay_without_original
lazy from flowfabric.core.rules.schedules.replays import queue_in_schedule
lazy from flowfabric.core.rules.shared.locks import (
    refuse_lock_of_ancestor,
    refuse_second_state_change,
    relied_revision,
)
lazy from flowfabric.core.rules.shared.operator_log import format_amounts, log_action
lazy from flowfabric.core.rules.shared.transitions import (
    mark_transition,
    remove_blocker,
    reopen_execution,
    resume_children,
)


@rule(ReplayExecutionArgs, idempotent=False)
def replay_execution(work: Work, args: ReplayExecutionArgs) -> ReplayExecutionResult:
    """Make a finished execution runnable again, or correct one that is held back for its input.

    Raises:
        ExecutionNotFound, ExecutionNotTerminal, ExecutionNotEligible, MaxReplaysExhausted: checked in this
        order.
        ReplayNotAllowed: the journal cannot be kept, or a new input needs a lock or a choice of the journal.
        InvalidInput: see ``corrected_submission``.
        FlowAlreadyTerminal, DepsNotSatisfied: the execution's flow was cancelled, or its join would skip it
        again.
    """
    execution = work.execution(args.execution_id)
    is_held_back = execution.has_unfit_input and execution.phase is LifecyclePhase.RUNNABLE
    is_remedy = args.input_payload is not None or args.trust_journal
    if not (is_terminal(execution) or (is_held_back and is_remedy)):
        raise errors.ExecutionNotTerminal(execution_id=args.execution_id, lifecycle_phase=execution.phase)
    if args.generation not in (None, execution.replay_count):
        raise errors.ExecutionNotEligible(
            "The run has already been replayed. Check its latest outcome before replaying it again.",
            execution_id=args.execution_id,
        )
    submission = None if args.input_payload is None else corrected_submission(work, execution, args)
    if submission is not None and submission.lock is not None and execution.parent_id is not None:
        refuse_lock_of_ancestor(work, work.read_unchecked(Execution, execution.parent_id), submission.lock)
    keep_journal = _keeps_journal(execution, args, submission)
    args = replace(args, keep_journal=keep_journal)
    execution = (replay if is_terminal(execution) else _continue)(work, execution, args, submission)
    return ExecutionReplayed(public_state=public_state(execution), keeps_journal=keep_journal)


def _keeps_journal(
    execution: Execution, args: ReplayExecutionArgs, submission: CreateExecutionArgs | None
) -> bool:
    """Return whether a replay is to keep the journal: by default, unless its work is complete or undone.

    The default never falls back to the first step if the journal is then refused, because that would repeat
    effects which are still in place. ``on_end`` functions alone free resources, but undo no step.
    """
    if args.trust_journal or args.keep_journal is not None:
        return args.trust_journal or bool(args.keep_journal)
    if is_celery_run(execution):
        return not is_terminal(execution)
    is_completed = execution.outcome is TerminalOutcome.SUCCESS
    if not is_completed and execution.rollback is not None and execution.rollback.is_finished:
        return execution.compensations == execution.on_end_count
    if submission is not None and is_new_input(execution, submission):
        if execution.version:
            raise errors.ReplayNotAllowed(JOURNAL_CHOICE, execution_id=execution.execution_id)
        return False
    return not is_completed


def replay(
    work: Work, execution: Execution, args: ReplayExecutionArgs, submission: CreateExecutionArgs | None
) -> Execution:
    """Replay a finished execution, optionally with a corrected submission, and return its editable copy.

    ``args.keep_journal`` must be decided. Nothing is changed if ``MaxReplaysExhausted`` or
    ``ReplayNotAllowed`` is raised.
    """
    assert args.keep_journal is not None
    _refuse_replay(execution, args)
    repeats_end = args.keep_journal and is_undone(execution)
    if submission is not None and args.keep_journal and not repeats_end:
        _refuse_unfinished_rollback(work, execution, submission)
    # An unfinished rollback may always continue: it writes no state, and its journal has the state it read.
    if args.keep_journal and execution.rollback is None and not args.trust_journal:
        _refuse_journal(work, execution, submission)
    execution = work.edit(execution)
    refuse_replay_without_original(work, execution, keep_journal=args.keep_journal)
    if repeats_end:
        execution.rollback, execution.earlier_ends = None, execution.earlier_ends + 1
    outcome = execution.outcome
    execution.undoes_cancellation = execution.cancelled_by == OPERATOR_OVERRIDE
    _keep_success_for_parent(execution)
    # A rollback continues regardless of the flow's state.
    if execution.rollback is None or not args.keep_journal:
        reopen_join(work, execution)
    _correct(work, execution, args, submission)
    reopen_execution(work, execution, keep_journal=args.keep_journal)
    queue_in_schedule(work, execution)
    if execution.rollback is None:
        reopen_published(work, execution)
        if args.keep_journal:
            resume_children(work, execution)
    log_action(
        work,
        "replayed",
        execution=execution,
        old=outcome,
        replay_count=execution.replay_count,
        keeps_journal=int(args.keep_journal),
        trusts_journal=1 if args.trust_journal else None,
        reason=args.reason,
        limits=format_amounts(args.limits) if args.limits else None,
        replaces_input=None if submission is None else 1,
        tenant=args.tenant,
    )
    return execution


def _continue(
    work: Work, execution: Execution, args: ReplayExecutionArgs, submission: CreateExecutionArgs | None
) -> Execution:
    """Let an execution that is held back for its input continue its attempt at once."""
    # A rollback may get another input only to take an earlier correction back.
    is_stuck = execution.rollback is not None and not execution.input_revision
    if is_stuck or (execution.version and not args.keep_journal):
        raise errors.ReplayNotAllowed(
            "The run had started before it was held back. Keep its journal to continue with the new input, "
            "or cancel it first to start again.",
            execution_id=args.execution_id,
        )
    if not args.trust_journal:
        _refuse_journal(work, execution, submission)
    execution = work.edit(execution)
    _correct(work, execution, args, submission)
    remove_blocker(execution, BlockerKind.ROUTE)
    execution.hold_back = None
    mark_transition(work, execution)
    trusts_journal = 1 if args.trust_journal else None
    log_action(work, "input_replaced", execution=execution, reason=args.reason, trusts_journal=trusts_journal)
    return execution


def _refuse_replay(execution: Execution, args: ReplayExecutionArgs) -> None:
    cap = replay_cap(execution)
    if execution.replay_count >= cap:
        raise errors.MaxReplaysExhausted(execution_id=args.execution_id, max_replay_count=cap)
    if not (args.keep_journal and is_undone(execution)):
        return
    rollback = execution.rollback
    reason = f"A rollback or on_end has undone the run's recorded steps. {FROM_START}."
    if rollback is not None and (count := rollback.received_signals):
        reason += f" That drops the {count} signal{'s' * (count > 1)} that its round has received."
        if rollback.repeatable == rollback.done and not (rollback.left or execution.is_undone_elsewhere):
            if args.trust_journal:
                return
            reason += (
                " To drop none, pass trust_journal: its on_end functions then run again at the next end."
            )
    raise errors.ReplayNotAllowed(reason, execution_id=args.execution_id)


def _refuse_unfinished_rollback(work: Work, execution: Execution, submission: CreateExecutionArgs) -> None:
    # An earlier correction may be taken back. The worker compares each compensation before it runs it.
    if execution.rollback is not None and not (
        execution.input_revision and execution.journal_format >= FORMAT_4
    ):
        raise errors.ReplayNotAllowed(
            "The run's rollback is unfinished, and needs the input that its steps ran with. Replay it "
            "with its journal and its old input first.",
            execution_id=execution.execution_id,
        )
    if is_new_input(execution, submission) and has_compensating_children(work, execution):
        raise errors.ReplayNotAllowed(
            "Children of the run have compensations for the old input, and have not ended. Wait until "
            "they have ended, or cancel them, and then correct the input.",
            execution_id=execution.execution_id,
        )


def _refuse_journal(work: Work, execution: Execution, submission: CreateExecutionArgs | None) -> None:
    use = execution.lock or execution.forked_lock
    is_relied_on = use is not None and relied_revision(execution, use) is not None
    refuse_journal(
        work,
        execution,
        submission,
        relied=use if is_relied_on and execution.rollback is None else None,
        has_compensations=execution.compensations > 0,
        advice=FROM_START if is_terminal(execution) else "Cancel it to start again",
    )
    refuse_second_state_change(execution, None if submission is None else submission.lock)


def _correct(
    work: Work, execution: Execution, args: ReplayExecutionArgs, submission: CreateExecutionArgs | None
) -> None:
    """Apply a replay's trust, tenant, submission and limits. ``execution`` must be an editable copy."""
    execution.trusts_journal, execution.has_unfit_input = args.trust_journal, False
    if args.tenant is not None:
        attach_tags(work, execution, {TENANT_TAG: args.tenant})
    if submission is not None:
        execution.has_unchecked_input |= is_new_input(execution, submission)
        apply_submission(work, execution, submission, computes_quota_key=args.quota_key is None)
    if args.trust_journal:
        execution.trusted_revision = execution.input_revision
        execution.rollback = execution.rollback and replace(execution.rollback, is_trusted=True)
    # The lock that the execution gets next must have the state of its journal only if that relies on it.
    use = execution.lock or execution.forked_lock
    if use is not None and (
        execution.lock is None or is_terminal(execution) or use.phase is not LockPhase.HELD
    ):
        is_trusted = args.trust_journal and execution.rollback is None
        use = replace(use, revision=None if is_trusted else relied_revision(execution, use))
        execution.lock, execution.forked_lock = (None, use) if execution.lock is None else (use, None)
    if args.limits:
        # Only a claim adds the handler's limits.
        if not execution.lease_epoch and (execution.policy is None or execution.policy.limits is None):
            execution.adopts_limits = True
        change_limits(work, execution, args.limits)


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
