"""Commands with which a client finds an execution and reads its status and outcome."""

import msgspec

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.failing import FailingTry
from flowfabric.contracts.filters import ExecutionFilter, refuse_contains
from flowfabric.contracts.ids import Amount, AttemptIndex, ExecutionId, Name, Namespace, TimestampMs
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.rollback import RollbackInfo
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.steps import RunningStep
from flowfabric.contracts.tenants import tenant_of


class RunView(Value):
    """A run's status, progress and outcome, as shown to its submitter."""

    execution_id: ExecutionId
    execution_kind: str
    public_state: PublicState
    current_attempt_index: AttemptIndex
    total_attempt_count: Amount
    generation: Amount
    """The number of times that the run has been replayed."""
    result: bytes | None = None
    result_encoding: str | None = None
    failure_reason: str = ""
    failure_category: str = ""
    cancellation_reason: str = ""
    rollback: RollbackInfo | None = None
    progress_pct: int | None = None
    progress_message: str | None = None
    notes_version: Amount = 0
    """The number of times that the run's notes have been written."""
    completed_at: TimestampMs | None = None
    failure_step: str = ""
    """The step that raised the error, if one did."""
    failure_traceback: str = ""
    input: bytes | None = None
    """The input as it is stored. Returned for failed and expired runs, or if it was requested."""
    input_encoding: str | None = None
    idempotency_key: str | None = None
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    created_at: TimestampMs = 0
    running_steps: tuple[RunningStep, ...] = ()
    """Up to eight steps that were running at the latest lease renewal and have not ended, oldest first."""
    progress_position: tuple[int, ...] = ()
    """A key that sorts the progress among the frames and the notes, or empty if that is unknown."""
    input_name: str = ""
    """The parameter that a plain input was given for, if it was given by name."""
    superseded_by: ExecutionId | None = None
    """The run whose overlap policy ``cancel`` has cancelled this one."""
    needed_lock: str | None = None
    """The lock without which the run cannot proceed, until it has ended."""
    input_binding: InputBinding | None = None
    """The parameters for which the input was accepted. None if they were not recorded."""
    failing: FailingTry | None = None
    """The error and the next try, while a step, a compensation or the handler is being retried."""
    open_waitpoint_ids: tuple[str, ...] = ()
    """The ids of the run's open waitpoints, which include those of its approvals."""

    @property
    def tenant(self) -> str | None:
        """The tenant that the run belongs to, or None."""
        return tenant_of(self.tags)


class ReadRunArgs(Command[RunView]):
    """Read a run's status and, once it has ended, its outcome."""

    execution_id: ExecutionId
    with_input: bool = False
    filter: ExecutionFilter | None = None
    """If set, an execution that does not match is reported as not found."""

    def validate(self) -> None:
        """Reject a filter with ``contains``."""
        refuse_contains(self.filter)


class FindRunArgs(Command[str]):
    """Find the id of the run that was submitted with a given idempotency key."""

    namespace: Namespace
    idempotency_key: Name
