"""What someone who waits for an execution wants to know: is it over, and how did it end."""

from __future__ import annotations

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import Amount, AttemptIndex, ExecutionId, Name, Namespace, TimestampMs
from flowfabric.contracts.rollback import RollbackInfo
from flowfabric.contracts.states import PublicState


class RunView(Value):
    """One execution as its submitter sees it."""

    execution_id: ExecutionId
    execution_kind: str
    public_state: PublicState
    current_attempt_index: AttemptIndex
    total_attempt_count: Amount
    generation: Amount
    """How often the execution was replayed."""
    result: bytes | None = None
    result_encoding: str | None = None
    failure_reason: str = ""
    failure_category: str = ""
    cancellation_reason: str = ""
    rollback: RollbackInfo | None = None
    progress_pct: int | None = None
    progress_message: str | None = None
    notes_version: Amount = 0
    """How often its notes were written."""
    completed_at: TimestampMs | None = None
    failure_step: str = ""
    """The step that raised the error, if one did."""
    failure_traceback: str = ""
    input: bytes | None = None
    """As it is stored; only of what has failed or expired."""


class ReadRunArgs(Command[RunView]):
    """Read how an execution stands and, once it has ended, how it ended."""

    execution_id: ExecutionId


class FindRunArgs(Command[str]):
    """Find the id of the execution that an idempotency key is bound to."""

    namespace: Namespace
    idempotency_key: Name
