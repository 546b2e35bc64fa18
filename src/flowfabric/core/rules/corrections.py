"""Corrections: giving an execution, or its fork, a new input together with everything derived from it.

A correction has three steps. ``corrected_submission`` rebuilds the submission, ``refuse_journal`` checks that
a kept journal can go on with it, and ``apply_submission`` stores it. Only the last one changes anything.

The engine cannot run a handler's ``lock`` and ``quota_key`` functions. Unless the caller sends their results,
it marks them as out of date, and the worker that claims the execution computes them before it calls the
handler. That worker also compares the compensations; see ``task.calls.registrations``.

A new input of a started execution needs a choice of ``keep_journal``, because a rule cannot scan the journal.
``trust_journal`` covers the compensations until the next correction, but a lock's state only for one replay
or fork, because that state changes by itself.

With a kept journal, children that have not completed get their new input, a changed question is asked again,
and an unfinished sleep gets its new duration. Such a correction is refused while a child with compensations
is unfinished. During an unfinished rollback, only an already corrected run accepts one, so that its old input
can be restored.
"""

import hashlib

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.forks import ForkExecutionArgs
from flowfabric.contracts.journal import FORMAT_4
from flowfabric.contracts.quotas import ChangeQuotaKeyArgs, QuotaKeyChanged
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.payloads.celery_messages import corrected_message, is_celery_run
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.declared_inputs import declared_signature, input_of, require_fitting_input
from flowfabric.core.payloads.input_bindings import corrected_binding, fill_alike
from flowfabric.core.payloads.key_templates import fill_declared
from flowfabric.core.policies import merged_limits
from flowfabric.core.records import Execution, LockUse, Payload
from flowfabric.core.registry import rule
from flowfabric.core.rules.attributes import merge_tags
from flowfabric.core.rules.budgets.costs import change_limits
from flowfabric.core.rules.declarations import declarations_in_force
from flowfabric.core.rules.executions.delay import yield_unstarted
from flowfabric.core.rules.shared.fencing import fenced, store_release_result, stored_release_result
from flowfabric.core.rules.shared.inputs import set_input
from flowfabric.core.rules.shared.locks import (
    lock_blocker,
    release_lock,
    request_after,
    state_revision,
    suits_any_empty_lock,
)
from flowfabric.core.rules.shared.transitions import add_blocker, remove_blocker
from flowfabric.core.rules.submissions import checked_execution
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.core.work import Work


def submission_of(execution: Execution, data: bytes) -> CreateExecutionArgs:
    """Return the submission that gives an execution its present options. ``data`` is its input."""
    use = execution.lock
    return CreateExecutionArgs(
        execution_id=execution.execution_id,
        namespace=execution.namespace,
        lane_id=execution.lane_id,
        execution_kind=execution.execution_kind,
        input_payload=data,
        payload_encoding=execution.payload_encoding,
        input_name=execution.input_name,
        input_binding=execution.input_binding,
        priority=execution.priority,
        creator_identity=execution.creator_identity,
        tags=execution.tags,
        policy=execution.policy,
        quota_key=execution.quota_key or None,
        declared_parts=(),
        lock=None if use is None else use.name,
        is_handler_lock=use is not None and use.is_handler_lock,
        has_computed_lock=execution.has_computed_lock,
        places=execution.places,
    )


def corrected_submission(
    work: Work, execution: Execution, args: ReplayExecutionArgs | ForkExecutionArgs
) -> CreateExecutionArgs:
    """Return an execution's submission with a new input. It has no lock if a worker has to compute that.

    Raises:
        InvalidInput: no published declaration accepts the input, or there is a quota key but no quota.
        ReplayNotAllowed: the submitter has derived the lock from the old input, and no other is given.
    """
    assert args.input_payload is not None
    data = args.input_payload
    if is_celery_run(execution) and coded_header(data, args.payload_encoding) is None:
        stored = work.read(Payload, execution.execution_id)
        data = corrected_message(None if stored is None else stored.data, data, args.payload_encoding)
    submission = replace(
        submission_of(execution, data),
        payload_encoding=args.payload_encoding,
        input_name=args.input_name,
        input_binding=args.input_binding,
    )
    declarations = declarations_in_force(work, execution.namespace, execution.execution_kind)
    if args.input_binding is None and execution.input_binding is not None:
        signatures = [declared_signature(declaration) for declaration in declarations]
        kept = corrected_binding(signatures, execution.input_binding, input_of(submission))
        submission = replace(submission, input_binding=kept)
    submission = replace(submission, input_binding=require_fitting_input(declarations, submission))
    if args.quota_key and execution.quota_id is None:
        raise errors.InvalidInput(
            field="quota_key", value=args.quota_key, rule="only for a run with a quota", rule_is="condition"
        )
    if args.quota_key is not None:
        submission = replace(submission, quota_key=args.quota_key or None)

    if args.lock:
        is_computed = args.has_computed_lock or execution.has_computed_lock
        return replace(submission, lock=args.lock, is_handler_lock=False, has_computed_lock=is_computed)
    is_own_lock = submission.lock is not None and not submission.is_handler_lock
    replaces_function = is_own_lock and any(declaration.computes_lock for declaration in declarations)
    if args.lock is None and (execution.has_computed_lock or replaces_function):
        if not is_new_input(execution, submission):
            return submission
        chosen = f"the lock {submission.lock!r}" if is_own_lock else "no lock"
        raise errors.ReplayNotAllowed(
            f"The submitter chose {chosen} for the old input. Give the lock for the new input with lock= "
            "(--lock), or an empty name to let the handler choose it.",
            execution_id=execution.execution_id,
        )
    if args.lock is None and is_own_lock:
        return submission
    lock = args.handler_lock or (declarations[0].lock if declarations else None)
    lock = lock or fill_declared(declarations, "lock_template", submission, may_refuse=True)
    return replace(
        submission, lock=lock, is_handler_lock=lock is not None, has_computed_lock=args.has_computed_lock
    )


def is_new_input(execution: Execution, submission: CreateExecutionArgs) -> bool:
    """Return whether a submission's input may differ from the execution's. Encrypted inputs always may."""
    given = (
        hashlib.sha256(submission.input_payload).digest(),
        submission.payload_encoding,
        submission.input_name,
    )
    if given != (execution.input_sha256, execution.payload_encoding, execution.input_name):
        return True
    return not fill_alike(execution.input_binding, submission.input_binding, input_of(submission))


def next_revision(execution: Execution) -> int:
    """Return the revision of the input that replaces the execution's."""
    return max(execution.input_revision, execution.replay_count) + 1


def refuse_journal(
    work: Work,
    execution: Execution,
    submission: CreateExecutionArgs | None,
    *,
    relied: LockUse | None,
    has_compensations: bool,
    advice: str,
) -> None:
    """Refuse to continue a journal whose results may be wrong by now.

    Args:
        work: the rule's view of the store.
        execution: the execution that has written the journal.
        submission: the corrected submission, or None if it stays as it is.
        relied: the lock and the revision of the state on which the kept entries rely, if any.
        has_compensations: whether the kept entries register compensations.
        advice: the other way to run the work again, as the start of a sentence.

    Raises:
        ReplayNotAllowed: the lock or its state has changed, or compensations cannot be compared.
    """
    is_corrected = submission is not None and is_new_input(execution, submission)
    lock = None if submission is None else submission.lock
    if is_corrected and has_compensations and execution.journal_format < FORMAT_4:
        cause = (
            "An earlier release has registered the run's compensations, so it cannot be checked that "
            "the new input leaves their arguments as they were."
        )
    elif relied is None:
        return
    elif submission is not None and lock != relied.name and (lock or _has_no_lock(work, execution)):
        is_empty = lock is None or not state_revision(work, execution.namespace, lock)
        if is_empty and suits_any_empty_lock(execution, relied):
            return
        other = "and the new input needs no lock" if lock is None else f"not from {lock!r}"
        cause = f"The journal has results from the state of the lock {relied.name!r}, {other}."
    elif state_revision(work, execution.namespace, relied.name) != relied.revision:
        cause = f"The state of the lock {relied.name!r} has changed since the run read it."
    else:
        return
    raise errors.ReplayNotAllowed(
        f"{cause} {advice}, or pass trust_journal (--trust-journal) if the journal is still right.",
        execution_id=execution.execution_id,
    )


def _has_no_lock(work: Work, execution: Execution) -> bool:
    """Return whether the published declarations show that no worker will give the execution a lock."""
    declarations = declarations_in_force(work, execution.namespace, execution.execution_kind)
    return bool(declarations) and not any(one.lock or one.computes_lock for one in declarations)


def apply_submission(
    work: Work, execution: Execution, submission: CreateExecutionArgs, *, computes_quota_key: bool
) -> None:
    """Store a corrected submission's input, quota key and lock. ``execution`` must be an editable copy."""
    if is_new_input(execution, submission):
        execution.input_revision = next_revision(execution)
    set_input(work, execution, submission.input_payload, submission.payload_encoding, submission.input_name)
    execution.input_binding = submission.input_binding
    execution.quota_key, execution.owes_admission = submission.quota_key or "", False
    execution.key_indexed = bool(execution.quota_key)
    execution.has_stale_quota_key = computes_quota_key and execution.quota_id is not None
    execution.has_computed_lock, execution.places = submission.has_computed_lock, submission.places
    use, name = execution.lock, submission.lock
    if use is not None and use.name == name:
        execution.lock = replace(use, is_handler_lock=submission.is_handler_lock)
        return
    if use is not None and not is_terminal(execution):
        release_lock(work, execution)
        remove_blocker(execution, BlockerKind.LOCK)
    execution.lock, execution.forked_lock = None, use or execution.forked_lock
    if name is not None:
        use = request_after(work, execution.forked_lock, name, is_handler_lock=submission.is_handler_lock)
        execution.lock, execution.forked_lock = use, None
    if not is_terminal(execution) and (blocker := lock_blocker(execution)) is not None:
        add_blocker(execution, blocker)


def apply_options(work: Work, execution: Execution, submission: CreateExecutionArgs) -> None:
    """Give a replayed execution the remaining options of a new submission, and add the submission's tags.

    The tenant is an option, so it is replaced even by none. ``execution`` must be an editable copy.

    Raises:
        BudgetNotFound, QuotaPolicyNotFound: see ``add_execution``.
        InvalidInput: the execution would have too many tags.
    """
    new = checked_execution(work, submission)
    had_limits, version = bool(execution.limits), execution.version
    execution.lane_id, execution.priority, execution.policy = new.lane_id, new.priority, new.policy
    execution.shared_budget_ids, execution.adopts_budgets = new.shared_budget_ids, False
    execution.adopts_limits = new.adopts_limits
    execution.required_capabilities, execution.requirement = new.required_capabilities, new.requirement
    execution.set_version(version)
    execution.deadline_at, execution.submitted_deadline_at = new.deadline_at, new.submitted_deadline_at
    execution.submitted_deadline_ms = new.submitted_deadline_ms
    execution.has_stale_quota_key = submission.quota_key is None and execution.quota_id is not None
    if had_limits or execution.limits:
        # The cost record needs the handler's limits now, because a claim adds them only to the policy.
        declarations = declarations_in_force(work, execution.namespace, execution.execution_kind)
        declared = declarations[0].policy if declarations else None
        change_limits(work, execution, merged_limits(new.limits, declared))
    remove_blocker(execution, BlockerKind.TIME)
    for blocker in () if version else new.blockers:
        add_blocker(execution, blocker)
    execution.tags = {key: value for key, value in execution.tags.items() if key != TENANT_TAG}
    merge_tags(work, execution, new.tags)


@rule(ChangeQuotaKeyArgs)
def change_quota_key(work: Work, args: ChangeQuotaKeyArgs) -> QuotaKeyChanged:
    """Give a claimed execution another quota key, and release its lease so that this key admits it.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: checked in this order.
    """
    execution = work.execution(args.execution_id)
    if (stored_result := stored_release_result(execution, args.fence, args)) is not None:
        return stored_result
    lease, attempt = fenced(work, execution, args.fence, attempt_index=args.attempt_index)
    execution = work.edit(execution)
    yield_unstarted(work, execution, "quota_key")
    execution.quota_key = "" if execution.quota_id is None else args.quota_key
    execution.key_indexed = bool(execution.quota_key)
    execution.has_stale_quota_key = False
    store_release_result(execution, lease, attempt, args, QuotaKeyChanged())
    return QuotaKeyChanged()
