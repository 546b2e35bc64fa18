"""Outbox messages."""

from __future__ import annotations

import msgspec

from flowfabric.core.records.base import Record


class ChildCancellation(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The order to cancel children, from the number in ``Message.position`` to before ``behind``."""

    behind: int
    reason: str
    lease_epoch: int
    spares_detached: bool
    rollback: bool = True


class Message(Record):
    """An outbox message: a commit's effect on other records of its partition. Delivery removes it."""

    KIND = "message"

    execution_id: str
    """The member it is about; the identity of the flow if it is about a whole flow."""
    about: str
    """``changed``: it ended, or runs again. ``unneeded``: a join does not wait for it any more.
    ``cancelled``: the members of the flow are to be cancelled. ``children``: see ``cancellation``.
    ``headroom``: what the execution has begun to wait for may fit already.
    ``executions``: an execution that it has begun to wait for may have ended already."""
    cause: str
    """Makes the identity unique."""
    due_at: int
    position: int = 0
    """How many of the outgoing edges, or of the flow's members, were seen to before."""
    cancellation: ChildCancellation | None = None

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.cause}/{self.position}"
