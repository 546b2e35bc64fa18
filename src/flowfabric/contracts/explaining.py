"""Explanations of why an execution is not running and how it can proceed."""

from typing import TypeAlias

import msgspec

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import ExecutionId, LaneId, Namespace
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.words import Word

Detail: TypeAlias = str | int | bool | tuple[str, ...] | None


class WaitingReason(Word):
    """The primary reason for a run's current state."""

    RUNNING = "running"
    ENDED = "ended"
    PAUSED_BY_OPERATOR = "paused_by_operator"
    LANE_NOT_OPEN = "lane_not_open"
    UPSTREAMS_OPEN = "upstreams_open"
    CHILDREN_OPEN = "children_open"
    EXECUTIONS_OPEN = "executions_open"
    SIBLINGS_FIRST = "siblings_first"
    NOT_DUE = "not_due"
    BUDGET_EXHAUSTED = "budget_exhausted"
    QUOTA_EXHAUSTED = "quota_exhausted"
    NO_CAPABLE_WORKER = "no_capable_worker"
    FLOW_CANCELLED = "flow_cancelled"
    WAITING_ITS_TURN = "waiting_its_turn"
    GRANTED = "granted"
    CLAIMABLE = "claimable"
    SUSPENDED = "suspended"
    LEASE_LAPSED = "lease_lapsed"
    LOCK_HELD = "lock_held"


class Explanation(Value):
    """The reason for a run's current state, and how that state can change."""

    execution_id: ExecutionId
    public_state: PublicState
    code: WaitingReason
    sentence: str
    """What the execution waits for and until when, in sentences for people. Their wording may change."""
    would_change_it: str
    """What the reader can do, in the imperative. Empty if the execution is running."""
    details: dict[str, Detail] = msgspec.field(default_factory=dict)
    """The facts in ``sentence``, in machine-readable form. The keys depend on ``code``."""
    names: tuple[str, ...] = ()
    """The names that ``sentence`` quotes, such as those of the awaited signals. A page may stress them."""
    command: str = ""
    """The commands or HTTP requests, one per line, for advice that the web page has no button for."""
    position: int | None = None
    """The estimated number of runs that wait before this one, as ``Run.position`` returns it."""

    def __str__(self) -> str:
        return f"{self.sentence}\n{self.would_change_it}".rstrip()


class ExplainExecutionArgs(Command[Explanation | None]):
    """Explain why a run is not running; ``None`` if it does not exist.

    The command is read-only. Counts, such as the number of runs ahead in the queue, are capped.
    """

    execution_id: ExecutionId


class ReadPositionArgs(Command[int | None]):
    """Estimate how many runs wait before a run, up to 1,000; ``None`` if it waits in no queue.

    If the run has a tenant, only that tenant's runs count.
    """

    execution_id: ExecutionId


class WaitingCause(Value):
    """One cause that keeps some of a lane's runs waiting."""

    subject: str
    """What the runs wait for, such as a budget's id. With the code, it identifies the cause in its lane."""
    example: Explanation
    """The cause as it applies to one of these runs, which may have other causes too."""


class WaitingLane(Value):
    """A lane in which runs wait for more than their turn."""

    namespace: Namespace
    lane_id: LaneId
    states: tuple[PublicState, ...]
    """The states of the runs that have these causes."""
    causes: tuple[WaitingCause, ...]


class WaitingLanes(Value):
    """The lanes in which runs are kept waiting. Those that need an operator come first."""

    lanes: tuple[WaitingLane, ...]
    exact: bool = True
    """False if the store has more queues than were examined."""


class ExplainLanesArgs(Command[WaitingLanes]):
    """List the causes that keep each lane's runs waiting, from a sample of each queue.

    Full workers, ``per_worker``, locks and limits of siblings are listed once a run has waited for a minute.
    """
