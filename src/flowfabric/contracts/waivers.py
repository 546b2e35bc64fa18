"""Waivers: letting an execution that only strictness holds back continue as with ``strict=False``."""

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import Amount, ExecutionId, Text
from flowfabric.contracts.states import PublicState


class ExecutionWaived(Outcome, tag="Waived"):
    """The run is no longer held back, or would not be. Other reasons may still block it."""

    execution_id: ExecutionId
    public_state: PublicState
    if_waived: str
    """The waiver's effect, as the worker has described it: a clause without a final period."""


class WaiveExecutionArgs(Command[ExecutionWaived]):
    """Let a run that only strictness holds back continue at once, as with ``strict=False``.

    The waiver lasts as long as the run's journal.
    """

    execution_id: ExecutionId
    reason: Text = ""
    dry_run: bool = False
    """Whether to only check the execution and return the waiver's effect."""


class WaiverEffect(Value):
    """One effect of a bulk waiver, and the number of runs that it applies to."""

    if_waived: str
    count: Amount
