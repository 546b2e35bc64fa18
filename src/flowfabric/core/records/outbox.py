"""Records of the outbox, which defers a commit's effects on other records."""

import msgspec

from flowfabric.core.records.base import Record


class ChildCancellation(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A request to cancel a range of child executions.

    The range covers the child numbers from ``Message.position`` up to, but not including, the ``behind``
    field.
    """

    behind: int
    reason: str
    lease_epoch: int
    spares_detached: bool
    rollback: bool = True
    is_reverted: bool = False
    """Whether the request is the opposite one: to continue the children that an ancestor's end cancelled."""


class Ending(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """An unsuccessful end of an execution, which its failure hook gets even if a replay comes first."""

    hook_id: str
    state: str
    reason: str
    category: str
    step: str
    generation: int | None = None
    ended_at: int | None = None
    superseded_by: str | None = None


class Message(Record):
    """An outbox message, which describes a follow-up change to be applied after a commit.

    The change affects records in the same partition. The message is deleted when it is delivered.
    """

    KIND = "message"

    execution_id: str
    """The execution that the message concerns, or the flow's identity if it concerns a whole flow."""
    about: str
    """The message type.

    - ``changed``: the execution ended or is running again.
    - ``unneeded``: a join no longer needs the execution.
    - ``cancelled``: the flow's members must be cancelled.
    - ``children``: the children described by ``cancellation`` must be cancelled.
    - ``headroom``: the execution began to wait for a budget reservation, which may already fit.
    - ``executions``: the execution began to wait for another execution, which may already have ended.
    - ``failed``: the failure hook must be submitted for ``ending``.
    """
    cause: str
    """A string that identifies the change that caused the message. It makes the message's identity unique."""
    due_at: int
    position: int = 0
    """The number of outgoing edges or flow members that earlier deliveries have already processed."""
    cancellation: ChildCancellation | None = None
    ending: Ending | None = None

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.cause}/{self.position}"
