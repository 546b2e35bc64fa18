"""Commands that block, unblock, pause and unpause executions, to control whether workers claim them."""

from typing import Final, TypeAlias

from flowfabric.contracts.base import Command, Outcome
from flowfabric.contracts.ids import ExecutionId, LaneId, OptionalName, Text, TimestampMs
from flowfabric.contracts.partitions import Partition
from flowfabric.contracts.states import PublicState

DEFAULT_PAUSE_REASON: Final = "paused by an operator"


class ExecutionBlocked(Outcome, tag="Blocked"):
    """The run is blocked: workers cannot claim it until it is unblocked."""


BlockExecutionResult: TypeAlias = ExecutionBlocked


class BlockExecutionArgs(Command[BlockExecutionResult]):
    """Add a blocking reason to a run in the phase ``runnable``. Its existing blocking reasons remain."""

    execution_id: ExecutionId
    blocking_reason: OptionalName
    blocking_detail: Text | None = None
    now: TimestampMs | None = None


class ExecutionUnblocked(Outcome, tag="Unblocked"):
    """The blocking reason was removed. Other reasons may still block the run."""


UnblockExecutionResult: TypeAlias = ExecutionUnblocked


class UnblockExecutionArgs(Command[UnblockExecutionResult]):
    """Remove one blocking reason from a run.

    This command cannot unblock a run that is waiting for its dependencies or for a delay to end.
    """

    execution_id: ExecutionId
    now: TimestampMs | None = None
    expected_blocking_reason: OptionalName | None = None
    """The blocking reason to remove. Defaults to the reason that the execution currently reports."""


class RouteBlocked(Outcome, tag="Blocked"):
    """The run is blocked until a worker that can handle it is available."""

    execution_id: ExecutionId


class RouteBlockRejected(Outcome, tag="LuaRejected"):
    """The run could not be blocked. The worker should look for other work."""

    message: str
    """The error code that explains why the execution could not be blocked."""


BlockRouteOutcome: TypeAlias = RouteBlocked | RouteBlockRejected


class BlockRouteArgs(Command[BlockRouteOutcome]):
    """Block a run until a registered worker of its lane can handle it."""

    execution_id: ExecutionId
    lane_id: LaneId
    partition: Partition
    reason_code: OptionalName
    """A free-form code that indicates why the execution is blocked.

    If the code is one of the blocking reasons that ``block_execution`` accepts, it has the same effect as it
    does in that command.
    """
    reason_detail: Text
    now: TimestampMs | None = None


class ExecutionPaused(Outcome, tag="Paused"):
    """The run cannot be claimed until it is unpaused. A running handler is not interrupted."""

    execution_id: ExecutionId
    public_state: PublicState


PauseExecutionResult: TypeAlias = ExecutionPaused


class PauseExecutionArgs(Command[PauseExecutionResult]):
    """Pause a run. If it is running or suspended, the pause applies once it is back in its queue."""

    execution_id: ExecutionId
    reason: Text = DEFAULT_PAUSE_REASON


class ExecutionUnpaused(Outcome, tag="Unpaused"):
    """The run is no longer paused. Other reasons may still block it."""

    execution_id: ExecutionId
    public_state: PublicState


UnpauseExecutionResult: TypeAlias = ExecutionUnpaused


class UnpauseExecutionArgs(Command[UnpauseExecutionResult]):
    """Unpause a run. This has no effect if the run is not paused."""

    execution_id: ExecutionId
