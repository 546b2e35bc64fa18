"""The descriptions of an execution's end: the input of a failure hook, and ``task.ending``."""

from dataclasses import dataclass
from datetime import datetime
from typing import Literal


@dataclass(frozen=True, kw_only=True)
class Failure[T]:
    """How a run ended without success. It is the input of the handler that ``on_failure=`` names.

    Attributes:
        execution_id: the id of the run that ended.
        kind: its handler name.
        state: its final state.
        reason: why it failed or was cancelled.
        category: the failure's category, such as ``timeout``, or an empty string.
        step: the name of the step that failed, or an empty string.
        input: its input. The arguments of a bound call are a dict, by name.
        generation: the number of replays before this ending. If ``RunView.generation`` is higher, the run has
            been replayed since.
        ended_at: when it ended. This and ``generation`` are None if they were not recorded.
        superseded_by: the id of the run whose ``overlap="cancel"`` cancelled this one, or None.
    """

    execution_id: str
    kind: str
    state: Literal["failed", "expired", "cancelled", "skipped"]
    reason: str = ""
    category: str = ""
    step: str = ""
    input: T
    generation: int | None = None
    ended_at: datetime | None = None
    superseded_by: str | None = None


@dataclass(frozen=True, kw_only=True)
class Ending:
    """How a run is about to end. Compensations and ``on_end`` functions read it as ``task.ending``.

    Attributes:
        state: the state that the run will have.
        reason: why it failed or was cancelled, or an empty string.
        category: the failure's category, such as ``timeout``, or an empty string.
        step: the name of the step that failed, or an empty string.
        restarts: whether only a round ends, because of ``task.restart``. The state is then ``completed``.
    """

    state: Literal["completed", "failed", "expired", "cancelled", "skipped"]
    reason: str = ""
    category: str = ""
    step: str = ""
    restarts: bool = False
