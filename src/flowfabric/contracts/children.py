"""Children: executions that a handler submits, waits for, and takes along when it is cancelled.

The children that one call of a handler submits are a *group*. A parent numbers its children from 0, and a
group is known by the number of its first child.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.ids import Amount, AttemptIndex, ExecutionId, LeaseFence, Name, Text, TimestampMs
from flowfabric.contracts.journal import Ordinal
from flowfabric.contracts.limits import CHILD_DEPTH_MAX, CHILDREN_MAX, CHILDREN_PER_COMMIT, SUBMIT_BYTES_MAX
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.states import PublicState
from flowfabric.errors import InvalidInput

ChildCount: TypeAlias = Annotated[int, Meta(ge=1, le=CHILDREN_MAX)]


class ChildGroupEntry(Value):
    """What the journal has about a group."""

    parent_id: ExecutionId
    """Who has submitted it. In the journal of a fork that is the original."""
    group: Ordinal
    size: ChildCount
    first_child_id: ExecutionId
    attempt_index: AttemptIndex
    lineage: tuple[str, ...] = ()

    @staticmethod
    def read(value: bytes | None) -> ChildGroupEntry | None:
        """The group that a journal entry with this value stands for; None if it is something else."""
        try:
            data, _ = msgspec.msgpack.decode(value or b"", type=tuple[bytes, str])
            return msgspec.json.decode(data, type=ChildGroupEntry)
        except msgspec.MsgspecError:
            return None


class ChildrenSubmitted(Outcome, tag="Submitted"):
    """The children exist, and their group is in the journal."""

    entry: ChildGroupEntry
    submit_from: Ordinal | None = None
    """The position of the child to send next; None if no more are wanted."""


SubmitChildrenResult: TypeAlias = ChildrenSubmitted


class SubmitChildrenArgs(Command[SubmitChildrenResult]):
    """Submit some children of the group at one place of the journal, under the parent's fence."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    name: Name
    ordinal: Ordinal
    size: ChildCount
    """How many the whole group has."""
    children: Annotated[tuple[CreateExecutionArgs, ...], Meta(min_length=1, max_length=CHILDREN_PER_COMMIT)]
    """The engine replaces their ids."""
    offset: Ordinal = 0
    """The position of the first of them in the group."""
    concurrency: ChildCount | None = None
    waits_for_all: bool = False
    """Otherwise the first failure decides the group, and its other children are cancelled."""
    detach: bool = False
    resumes: bool = False
    """Let children go on even if this very attempt has cancelled them."""
    result_name: Name | None = None
    """Where the journal is to keep the result of an only child, if it is small."""
    lineage: Annotated[tuple[Text, ...], Meta(max_length=CHILD_DEPTH_MAX)] = ()
    """The branches of the handler that the group is cancelled with."""
    fingerprint: Amount = 0
    """A digest of the inputs, for the group's journal entry."""

    def validate(self) -> None:
        """Check the children, and that the group has room for them."""
        if self.offset + len(self.children) > self.size:
            raise InvalidInput(field="offset", value=self.offset, rule=f"within a group of {self.size}")
        if (total := sum(len(child.input_payload) for child in self.children)) > SUBMIT_BYTES_MAX:
            raise InvalidInput(field="children", value=total, rule=f"at most {SUBMIT_BYTES_MAX} bytes")
        for child in self.children:
            child.validate()
            if child.idempotency_key:
                raise InvalidInput(field="idempotency_key", value=child.idempotency_key, rule="absent")


class ChildrenCancelled(Outcome, tag="Cancelled"):
    """Those that had not ended are cancelled, or soon will be."""


CancelChildrenResult: TypeAlias = ChildrenCancelled


class CancelChildrenArgs(Command[CancelChildrenResult]):
    """Cancel the children of a group, under the parent's fence."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    group: Ordinal
    reason: Text
    for_good: bool = False
    """Otherwise they go on if a later attempt of the parent asks for them."""
    rollback: bool = True
    """As in ``CancelExecutionArgs``."""


class ChildGroupView(Value):
    """How a group stands."""

    submit_from: Ordinal | None = None
    """The position of the child that the parent has to send next, because it is missing or may run again."""
    is_lost: bool = False
    """Without results: whether it cannot succeed unless the parent sends it again."""
    failure: RunView | None = None
    """The child whose failure has decided the group."""
    ended: tuple[RunView, ...] = ()
    """A page of the children, once all have ended."""


class ReadChildGroupArgs(Command[ChildGroupView]):
    """Read what has become of the children of a group."""

    execution_id: ExecutionId
    group: Ordinal
    offset: Ordinal = 0
    with_results: bool = True
    with_open: bool = False
    """Give a page of the children whether or not they have ended."""
    resumes: bool = False
    """As in ``SubmitChildrenArgs``."""


class ChildInfo(Value):
    """One child in a list."""

    execution_id: ExecutionId
    execution_kind: str
    public_state: PublicState
    created_at: TimestampMs
    started_at: TimestampMs | None = None
    completed_at: TimestampMs | None = None
    child_count: Amount = 0
    spent: dict[str, int] = msgspec.field(default_factory=dict)
    """By the child and its descendants."""


class ChildrenPage(Value):
    """Some children of an execution, the oldest first, and its own parent."""

    parent_id: ExecutionId | None = None
    total: Amount = 0
    children: tuple[ChildInfo, ...] = ()
    next_after: ExecutionId | None = None


class ListChildrenArgs(Command[ChildrenPage]):
    """List the children of an execution."""

    execution_id: ExecutionId
    after: ExecutionId | None = None
    limit: Annotated[int, Meta(ge=1, le=500)] = 100
