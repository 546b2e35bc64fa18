"""An execution's steps as an operator sees them: the running ones, and the recorded ones with durations."""

from typing import Annotated, Final

from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import Amount, ExecutionId, Name, OptionalName, TimestampMs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.words import Word

RUNNING_STEPS_MAX: Final = 8
"""The maximum number of running steps that a lease renewal reports."""
STREAM_STEP_SUFFIX: Final = "__event_stream_handler"
SIGNALS_STEP_SUFFIX: Final = "__signals"
INTERRUPTED_STEP_SUFFIX: Final = "__interrupted"
PLUMBING_SUFFIXES: Final = (STREAM_STEP_SUFFIX, SIGNALS_STEP_SUFFIX, INTERRUPTED_STEP_SUFFIX)
"""The ends of the names of the steps that only pass on an agent's events and signals. Lists omit them."""


class StepInProgress(Value):
    """A running step, as its worker reports it. A duration does not depend on the worker's clock."""

    journal_name: Name
    running_ms: Amount


class RunningStep(Value):
    """A step whose function is running."""

    name: str
    started_at: TimestampMs
    """The time at which the current try started."""
    branch: str = ""
    """The path of the branches and steps that contain the step, such as ``map[0]/3``."""


class StepOrder(Word):
    """The order in which recorded steps are listed."""

    RECORDED = "recorded"
    LATEST = "latest"
    SLOWEST = "slowest"


class RecordedStep(Value):
    """A step that has returned."""

    number: Amount
    """The step's position in the order in which the steps were recorded, starting at 1."""
    name: str
    branch: str = ""
    started_at: TimestampMs | None = None
    """The start of the step's last try. None for a step that an earlier release recorded without it."""
    duration_ms: Amount | None = None
    result: bytes = b""
    result_encoding: str | None = None


class RecordedSteps(Value):
    """A page of recorded steps. Large results make a page shorter than its limit."""

    steps: tuple[RecordedStep, ...]
    next_cursor: str | None = None


class ReadStepsArgs(Command[RecordedSteps]):
    """Read the steps in a run's current journal, with their durations and results."""

    execution_id: ExecutionId
    order: StepOrder = StepOrder.RECORDED
    cursor: OptionalName | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = PAGE_ROWS_MAX
    with_plumbing: bool = False
    """Whether to include the steps that only pass on an agent's events and signals."""
