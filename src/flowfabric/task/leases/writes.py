"""The worker's count of the writes under a lease, by which the store detects that a failover has lost one."""

from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.branches import BranchesAnswered, SuspendBranchesArgs
from flowfabric.contracts.budgets import ReportUsageArgs
from flowfabric.contracts.children import CancelChildrenArgs, SubmitChildrenArgs
from flowfabric.contracts.executions import UpdateProgressArgs
from flowfabric.contracts.flows import FixParentResultsArgs
from flowfabric.contracts.ids import AcknowledgedEntry, FenceWrites, WriteRanges
from flowfabric.contracts.journal import RecordSleepArgs, RecordStepArgs, StepRecorded
from flowfabric.contracts.notes import WriteNotesArgs
from flowfabric.contracts.questions import RequestApprovalArgs
from flowfabric.contracts.replies import WriteReplyArgs
from flowfabric.contracts.rollback import ClaimCompensationArgs, FixResultArgs
from flowfabric.contracts.spending import RecordCostArgs, ReserveUsageArgs
from flowfabric.contracts.streams import AppendFrameArgs
from flowfabric.contracts.suspensions import CreatePendingWaitpointArgs, SuspendExecutionArgs
from flowfabric.contracts.tags import WriteTagsArgs
from flowfabric.core.lease_writes import with_write

NUMBERED: Final = frozenset(
    {
        CancelChildrenArgs,
        ClaimCompensationArgs,
        CreatePendingWaitpointArgs,
        FixParentResultsArgs,
        FixResultArgs,
        RecordCostArgs,
        RecordSleepArgs,
        RecordStepArgs,
        RequestApprovalArgs,
        SubmitChildrenArgs,
        SuspendBranchesArgs,
        SuspendExecutionArgs,
        WriteNotesArgs,
        WriteReplyArgs,
        WriteTagsArgs,
    }
)
"""The commands that store something in the execution's partition on which the handler then relies."""
IN_OTHER_PARTITION: Final = frozenset({ReportUsageArgs, ReserveUsageArgs})
"""The commands whose commit cannot depend on the count."""
WITH_FENCE_PARTS: Final = frozenset({AppendFrameArgs, CreatePendingWaitpointArgs, UpdateProgressArgs})
"""The commands that have the parts of a fence as their own fields."""


class WriteCount:
    """Numbers the writes under one lease, and keeps the proof of those that the store has acknowledged.

    The store checks a fence in the commit of its write, so a stored write proves all that its fence lists.
    """

    _entry: AcknowledgedEntry | None = None
    """The latest entry that the store has acknowledged with an era, unless a later write proves it."""

    def __init__(self) -> None:
        self._acknowledged: WriteRanges = ()
        self._latest = 0
        self._open: dict[int, None] = {}
        """The numbers of the writes that wait for an answer, oldest first."""

    def begin[C: Command[Any]](self, command: C) -> tuple[C, FenceWrites | None]:
        """Return the command as it is to be sent, and the write to pass to ``end`` if it is numbered."""
        if type(command) not in NUMBERED:
            return self.checking(command), None
        self._latest += 1
        write = FenceWrites(
            acknowledged=self._acknowledged,
            number=self._latest,
            oldest_open=next(iter(self._open)) if self._open else self._latest,
            entry=self._entry,
            accepts_era=not self._open,
        )
        self._open[self._latest] = None
        return _with_writes(command, write), write

    def end(self, write: FenceWrites, outcome: object) -> None:
        """Record a write's outcome, which is None if it was refused or given up."""
        del self._open[write.number]
        if type(outcome) is StepRecorded and outcome.era:
            entry = outcome.entry
            self._entry = AcknowledgedEntry(
                name=entry.name, ordinal=entry.ordinal, recorded_at=entry.recorded_at, era=outcome.era
            )
        # A poll that ends no wait may have committed nothing.
        elif outcome is not None and (type(outcome) is not BranchesAnswered or outcome.entries):
            self._acknowledged = with_write(self._acknowledged, write)
            if self._entry is write.entry:
                self._entry = None

    def checking[C: Command[Any]](self, command: C) -> C:
        """Return the command with the acknowledged writes in its fence. Any thread may call this."""
        entry = self._entry  # Read first, because ``end`` drops it only after adding a number.
        if entry is None and not self._acknowledged:
            return command
        has_fence = type(command) in WITH_FENCE_PARTS or getattr(command, "fence", None) is not None
        if not has_fence or type(command) in IN_OTHER_PARTITION:
            return command
        return _with_writes(command, FenceWrites(acknowledged=self._acknowledged, entry=entry))


def _with_writes[C: Command[Any]](command: C, writes: FenceWrites) -> C:
    if type(command) in WITH_FENCE_PARTS:
        return replace(command, writes=writes)
    fenced: Any = command
    return replace(command, fence=replace(fenced.fence, writes=writes))
