"""Failing runs, and ending the delay before a run's next try."""

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import ExecutionId, Text, TimestampMs
from flowfabric.contracts.states import PublicState


class FailingTry(Value):
    """The latest failed try of a call that will be tried again. Of several calls, this has failed longest."""

    step: str
    """The name of the step or the compensation. Empty if the whole handler is tried again."""
    error: str
    since: TimestampMs
    """The time of the call's first failed try."""
    next_try_at: TimestampMs
    """The time at which the next try is due. It has passed if that try is running or waits for a worker."""
    reason_id: str
    """The id of the group of similar failures, as ``list_failure_reasons`` returns it."""
    paused: bool = False
    """Whether an operator has paused the run, so that no try starts until it is unpaused."""


class RunNowResult(Value):
    """The effect of ``run_now``. A pause, a lock, a quota or a budget may still block the run."""

    execution_id: ExecutionId
    changed: bool
    """Whether the run had a delay to end."""
    public_state: PublicState
    paused: bool = False
    """Whether an operator has paused the run, so that it does not start until it is unpaused."""


class RunNowArgs(Command[RunNowResult]):
    """End the delay before a run's start or its next try. A running or ended run is left unchanged."""

    execution_id: ExecutionId
    skip_sleep: bool = False
    """Whether to end the run's current sleeps too."""
    reason: Text = ""
