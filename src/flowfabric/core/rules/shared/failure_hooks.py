"""Requesting the failure hook of an execution that ends. See ``core.rules.failure_hooks``."""

from __future__ import annotations

import uuid
from typing import TYPE_CHECKING, Final

from flowfabric.core.filters import failure_step_of, successor_of
from flowfabric.core.records import Ending, Execution, Message
from flowfabric.core.state import PUBLIC_OF_OUTCOME

if TYPE_CHECKING:
    from flowfabric.core.work import Work

FAILED: Final = "failed"
"""The type of the outbox message that submits a failure hook."""
HOOKS_LISTED_MAX: Final = 16


def queue_failure_hook(work: Work, execution: Execution) -> None:
    """Queue the hook of an execution that has just ended without success, unless it is a hook itself.

    ``execution`` must be an editable copy. A generation ends once, so the message and the hook's id are new.
    """
    if execution.policy is None or execution.policy.on_failure is None or execution.hook_of:
        return
    partition, _, own = execution.execution_id.rpartition(":")
    cause = f"{FAILED}/{execution.replay_count}"
    ending = Ending(
        hook_id=f"{partition}:{uuid.uuid5(uuid.UUID(own), f'{cause}/{execution.created_at}')}",
        state=PUBLIC_OF_OUTCOME[execution.outcome].value,
        reason=execution.failure_reason or execution.cancellation_reason,
        category=execution.failure_category,
        step=failure_step_of(execution),
        generation=execution.replay_count,
        ended_at=work.now,
        superseded_by=successor_of(execution),
    )
    execution.hook_ids = (*execution.hook_ids, ending.hook_id)[-HOOKS_LISTED_MAX:]
    work.add(
        Message(
            execution_id=execution.execution_id, about=FAILED, cause=cause, due_at=work.now, ending=ending
        )
    )
