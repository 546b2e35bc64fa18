"""Child executions, which a handler submits and awaits, and which are cancelled with their parent.

The children submitted by one call in a handler form a *group*. A parent numbers its children from 0, and a
group is identified by the number of its first child.
"""

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.ids import (
    Amount,
    AttemptIndex,
    ExecutionId,
    LeaseFence,
    Name,
    OptionalName,
    Text,
    TimestampMs,
)
from flowfabric.contracts.journal import Ordinal
from flowfabric.contracts.limits import CHILD_DEPTH_MAX, CHILDREN_MAX, CHILDREN_PER_COMMIT, SUBMIT_BYTES_MAX
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.spending import BlockIds
from flowfabric.contracts.states import PublicState
from flowfabric.errors import InvalidInput

ChildCount: TypeAlias = Annotated[int, Meta(ge=1, le=CHILDREN_MAX)]


class ChildGroupEntry(Value):
    """The value stored in the journal for a child group."""

    parent_id: ExecutionId
    """The execution that submitted the group of children.

    If the entry was copied into a fork's journal, the id is still that of the original execution.
    """
    group: Ordinal
    size: ChildCount
    first_child_id: ExecutionId
    attempt_index: AttemptIndex
    lineage: tuple[str, ...] = ()

    @staticmethod
    def read(value: bytes | None) -> ChildGroupEntry | None:
        """Decode a journal entry's value as a child group. Return None if it is not a child group."""
        try:
            data, _ = msgspec.msgpack.decode(value or b"", type=tuple[bytes, str])
            return msgspec.json.decode(data, type=ChildGroupEntry)
        except msgspec.MsgspecError:
            return None


class ChildrenSubmitted(Outcome, tag="Submitted"):
    """The children were created and their group is recorded in the parent's journal."""

    entry: ChildGroupEntry
    submit_from: Ordinal | None = None
    """The index, within the group, of the next child to submit, or None if no more children are needed."""


SubmitChildrenResult: TypeAlias = ChildrenSubmitted


class SubmitChildrenArgs(Command[SubmitChildrenResult]):
    """Submit a batch of child runs that belong to one group. Requires the parent's lease.

    The group is recorded in the parent's journal under a key made of the fields ``name`` and ``ordinal``.
    """

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    name: Name
    ordinal: Ordinal
    size: ChildCount
    """The total number of children in the group."""
    children: Annotated[tuple[CreateExecutionArgs, ...], Meta(min_length=1, max_length=CHILDREN_PER_COMMIT)]
    """The children to submit. The engine replaces their execution ids."""
    offset: Ordinal = 0
    """The index, within the whole group, of this batch's first child."""
    concurrency: ChildCount | None = None
    waits_for_all: bool = False
    """Whether the group waits for all of its children even after a child has failed.

    If false, the first failure ends the group and cancels its other children.
    """
    detach: bool = False
    resumes: bool = False
    """Whether to restart the group's children even if the parent cancelled them in its current attempt.

    If false, only a later attempt of the parent restarts cancelled children.
    """
    result_name: Name | None = None
    """The name of the entry in the parent's journal that caches the child's result, if the result is small.

    It is used only for a group with exactly one child.
    """
    lineage: Annotated[tuple[Text, ...], Meta(max_length=CHILD_DEPTH_MAX)] = ()
    """The labels of the parent handler's concurrent branches inside which the children are submitted.

    Cancelling any of these branches also cancels the children.
    """
    fingerprint: Amount = 0
    """A digest of the children's inputs, stored in the group's journal entry."""
    basis: Amount = 0
    """See ``JournalEntry.basis``."""
    role: OptionalName = ""
    """That entry's meaning; see ``JournalEntry.role``."""
    full_name: Text = ""
    """The name with its whole path, if ``name`` is its digest."""
    follows_state: bool = False
    """Whether the handler has read its lock's state, so that the entry may depend on it."""
    block_ids: BlockIds | None = ()
    """The ids of the ``reserve`` blocks in which the parent awaits the children, or None if it may never."""

    def validate(self) -> None:
        """Validate each child and the total input size, and check that the batch fits within the group."""
        if self.offset + len(self.children) > self.size:
            raise InvalidInput(field="offset", value=self.offset, rule=f"within a group of {self.size}")
        if (total := sum(len(child.input_payload) for child in self.children)) > SUBMIT_BYTES_MAX:
            raise InvalidInput(field="children", value=total, rule=f"at most {SUBMIT_BYTES_MAX} bytes")
        for child in self.children:
            child.validate()
            if child.idempotency_key:
                raise InvalidInput(
                    field="idempotency_key", value=child.idempotency_key, rule="absent", rule_is="condition"
                )


class ChildrenCancelled(Outcome, tag="Cancelled"):
    """The group's unfinished children are cancelled, or will be shortly."""


CancelChildrenResult: TypeAlias = ChildrenCancelled


class CancelChildrenArgs(Command[CancelChildrenResult]):
    """Cancel the children of a group. Requires the parent's lease."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    group: Ordinal
    reason: Text
    for_good: bool = False
    """If true, the cancellation is final. Otherwise a later attempt of the parent can restart the group."""
    rollback: bool = True
    """Whether each child runs its compensations before it ends."""


class ChildGroupView(Value):
    """The status of a child group."""

    submit_from: Ordinal | None = None
    """The index, within the group, of the next child that the parent must submit, or None if there is none.

    A child must be submitted if it has not been created yet, or if the group has to run again.
    """
    is_lost: bool = False
    """Whether the group can no longer succeed unless the parent submits it again.

    This is computed only if the request set ``with_results`` to false.
    """
    is_stopping: bool = False
    """Whether the group's only child is about to end or to roll back, so that the other fields may change."""
    is_called_off: bool = False
    """Whether a client has cancelled the group's only child. It is computed like ``is_lost``."""
    is_undone: bool = False
    """Whether that child was or is being rolled back, so that it would start from nothing."""
    undoes_cancellation: bool = False
    """Whether the parent was itself cancelled by a client before its latest replay."""
    failure: RunView | None = None
    """The child whose failure ended the group."""
    ended: tuple[RunView, ...] = ()
    """A page of the group's children, returned once all of them have ended."""


class ReadChildGroupArgs(Command[ChildGroupView]):
    """Read the status and results of a child group."""

    execution_id: ExecutionId
    group: Ordinal
    offset: Ordinal = 0
    with_results: bool = True
    with_open: bool = False
    """If true, return a page of children even if some have not ended."""
    resumes: bool = False
    """Whether the parent intends to restart children that it cancelled in its current attempt.

    If true, the result's ``submit_from`` indicates that these children must be submitted again.
    """


class ChildInfo(Value):
    """A summary of one child run."""

    execution_id: ExecutionId
    execution_kind: str
    public_state: PublicState
    created_at: TimestampMs
    started_at: TimestampMs | None = None
    completed_at: TimestampMs | None = None
    child_count: Amount = 0
    spent: dict[str, int] = msgspec.field(default_factory=dict)
    """The amounts spent by the child and its descendants, by dimension."""


class ChildrenPage(Value):
    """A page of a run's children, oldest first, with the id of the run's own parent."""

    parent_id: ExecutionId | None = None
    total: Amount = 0
    children: tuple[ChildInfo, ...] = ()
    next_after: ExecutionId | None = None


class ListChildrenArgs(Command[ChildrenPage]):
    """List the children of a run."""

    execution_id: ExecutionId
    after: ExecutionId | None = None
    limit: Annotated[int, Meta(ge=1, le=500)] = 100
