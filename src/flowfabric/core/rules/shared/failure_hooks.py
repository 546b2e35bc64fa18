"""Requesting the failure hook of an execution that ends. See ``core.rules.failure_hooks``."""

import uuid
from collections.abc import Sequence
from typing import Final

from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.filters import failure_step_of, successor_of
from flowfabric.core.policies import REPORTED
from flowfabric.core.records import Ending, Execution, Message
from flowfabric.core.state import PUBLIC_OF_OUTCOME
lazy from flowfabric.core.work import Work

FAILED: Final = "failed"
"""The type of the outbox message that submits a failure hook."""
HOOKS_LISTED_MAX: Final = 16


def queue_failure_hook(work: Work, execution: Execution) -> None:
    """Queue the hook of an execution that has just ended without success, unless it is a hook itself.

    ``execution`` must be an editable copy. A generation ends once, so the message and the hook's id are new.
    """
    if execution.policy is None or execution.policy.on_failure is None or execution.hook_of:
        return
    if execution.outcome is TerminalOutcome.FAILED and execution.failure_category in REPORTED:
        return
    cause = f"{FAILED}/{execution.replay_count}"
    ending = Ending(
        hook_id=_hook_id(execution, execution.replay_count),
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


def possible_hook_ids(execution: Execution) -> Sequence[str]:
    """Return ids that include those of all an execution's hooks. Its record lists only the latest."""
    if len(execution.hook_ids) < HOOKS_LISTED_MAX:
        return execution.hook_ids
    derived = (_hook_id(execution, generation) for generation in range(execution.replay_count + 1))
    return list(dict.fromkeys((*derived, *execution.hook_ids)))


def _hook_id(execution: Execution, generation: int) -> str:
    partition, _, own = execution.execution_id.rpartition(":")
    return f"{partition}:{uuid.uuid5(uuid.UUID(own), f'{FAILED}/{generation}/{execution.created_at}')}"
