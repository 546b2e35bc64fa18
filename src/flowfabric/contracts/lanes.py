"""Lanes: queues whose names are unique within a namespace. Lanes need not be declared before use."""

from typing import TypeAlias

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import LaneId, Namespace, Text, TimestampMs
from flowfabric.contracts.states import LaneState


class LaneStateSet(Outcome, tag="Set"):
    """The lane's state was changed, and the new state's restrictions already apply."""

    namespace: Namespace
    lane_id: LaneId
    state: LaneState
    previous: LaneState


class LaneStateUnchanged(Outcome, tag="AlreadySatisfied"):
    """The lane was in this state already; nothing was changed."""

    namespace: Namespace
    lane_id: LaneId
    state: LaneState


SetLaneStateResult: TypeAlias = LaneStateSet | LaneStateUnchanged


class SetLaneStateArgs(Command[SetLaneStateResult]):
    """Set a lane's state. The lane need not contain any runs yet.

    A ``paused`` lane gives no work to workers, a ``draining`` lane accepts no new work, and a ``disabled``
    lane has both restrictions. In every state, running handlers continue and waiting runs stay in the queue.
    """

    namespace: Namespace
    lane_id: LaneId
    state: LaneState
    reason: Text = ""


class LaneInfo(Value):
    """A lane's state and its latest change. A lane whose state was never set is active."""

    namespace: Namespace
    lane_id: LaneId
    state: LaneState
    reason: str = ""
    changed_at: TimestampMs | None = None
    changed_by: str = ""


class DescribeLaneArgs(Command[LaneInfo]):
    """Read the state of one lane."""

    namespace: Namespace
    lane_id: LaneId
