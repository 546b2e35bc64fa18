"""Replacing the input of an execution that has ended, or that is held back because of its input.

The engine cannot run a handler's ``lock`` and ``quota_key`` functions. So it marks their results as out of
date, and the worker that claims the execution computes them before it calls the handler.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.quotas import ChangeQuotaKeyArgs, QuotaKeyChanged
from flowfabric.core.records import Execution, Payload
from flowfabric.core.registry import rule
from flowfabric.core.rules.declarations import declarations_in_force, require_fitting_input
from flowfabric.core.rules.executions.delay import yield_lease
from flowfabric.core.rules.shared.fencing import fenced, store_release_result, stored_release_result
from flowfabric.core.rules.shared.locks import release_lock
from flowfabric.core.rules.shared.transitions import remove_blocker
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import BlockerKind

if TYPE_CHECKING:
    from flowfabric.core.work import Work


def replace_input(work: Work, execution: Execution, args: ReplayExecutionArgs) -> None:
    """Check a replay's input as that of a submission, and store it. ``execution`` must be an editable copy.

    Raises:
        InvalidInput: no published declaration of the kind accepts the input.
        ReplayNotAllowed: the replay would continue a rollback.
    """
    assert args.input_payload is not None
    if args.keep_journal and execution.rollback is not None:
        raise errors.ReplayNotAllowed(
            "The execution's rollback is unfinished, and needs the input that its steps ran with. Replay it "
            "with its journal and its old input first.",
            execution_id=execution.execution_id,
        )
    declarations = declarations_in_force(work, execution.namespace, execution.execution_kind)
    if declarations:
        submission = CreateExecutionArgs(
            execution_id=execution.execution_id,
            namespace=execution.namespace,
            lane_id=execution.lane_id,
            execution_kind=execution.execution_kind,
            input_payload=args.input_payload,
            payload_encoding=args.payload_encoding,
            priority=0,
            creator_identity="",
        )
        require_fitting_input(declarations, submission)
    work.read(Payload, execution.execution_id)
    work.add(Payload(execution_id=execution.execution_id, data=args.input_payload))
    execution.input_sha256 = hashlib.sha256(args.input_payload).digest()
    execution.payload_encoding, execution.has_unfit_input = args.payload_encoding, False
    execution.has_stale_quota_key, execution.owes_admission = execution.quota_id is not None, False
    execution.input_generation = execution.replay_count + is_terminal(execution)
    use = execution.lock
    if use is None or not use.is_handler_lock or (declarations and declarations[0].lock == use.name):
        return
    if not is_terminal(execution):
        release_lock(work, execution)
        remove_blocker(execution, BlockerKind.LOCK)
    execution.lock, execution.forked_lock = None, use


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
    yield_lease(work, execution, "quota_key")
    execution.quota_key = "" if execution.quota_id is None else args.quota_key
    execution.has_stale_quota_key = False
    store_release_result(execution, lease, attempt, args, QuotaKeyChanged())
    return QuotaKeyChanged()
