"""Bulk actions: replaying, cancelling, pausing or unpausing every execution that fits a filter."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.ids import Amount, BulkId, ExecutionId, Namespace, OptionalName, Text, TimestampMs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.reads import ExecutionSummary
from flowfabric.contracts.words import Word
from flowfabric.errors import InvalidInput


class BulkAct(Word):
    """What is done to each execution."""

    REPLAY = "replay"
    CANCEL = "cancel"
    PAUSE = "pause"
    UNPAUSE = "unpause"


class BulkState(Word):
    """How far a bulk action is."""

    RUNNING = "running"
    DONE = "done"
    STOPPED = "stopped"


class BulkRefusal(Value):
    """Why one execution was left as it was."""

    execution_id: ExecutionId
    code: str
    message: str


class BulkView(Value):
    """A bulk action and what it has done so far."""

    bulk_id: BulkId
    namespace: Namespace
    act: BulkAct
    filter: ExecutionFilter
    keep_journal: bool
    at_once: int | None
    reason: str
    state: BulkState
    started_by: str
    started_at: TimestampMs
    ended_at: TimestampMs | None
    done: Amount
    refused: Amount
    refusals: tuple[BulkRefusal, ...]
    """The first hundred."""
    children_left_out: Amount = 0
    """How many attached children fit the filter of a replay. They are replayed through their parents."""


class BulkPreview(Value):
    """What a bulk action would act on, as far as one call has looked."""

    count: Amount
    exact: bool
    examples: tuple[ExecutionSummary, ...]
    """Three at most."""
    oldest_at: TimestampMs | None = None
    """The earliest end among them, or submission where there is no end."""
    next_cursor: str | None = None
    """Where to go on counting, if the count is not exact."""
    children_left_out: Amount = 0
    """As in ``BulkView``; they are not in the count."""


class PreviewBulkArgs(Command[BulkPreview]):
    """Count the executions that a bulk action would act on, and change nothing."""

    act: BulkAct
    filter: ExecutionFilter
    cursor: OptionalName | None = None


class StartBulkArgs(Command[BulkView]):
    """Start a bulk action and do its first round; a background duty does the rest.

    It acts on what exists now and what the act applies to: a replay on what has ended, the others on
    what has not. A replay leaves attached children to their parents, unless the filter names the parent.
    Starting it again with the same id finds the first one.
    """

    bulk_id: BulkId
    namespace: Namespace
    act: BulkAct
    filter: ExecutionFilter
    keep_journal: bool = False
    at_once: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] | None = None
    """How many of its replays may run, or wait for a worker, at the same time."""
    reason: Text = ""
    as_of: TimestampMs | None = None
    """Leave out what was submitted or ended after this instant, such as that of a preview."""

    def validate(self) -> None:
        """Refuse options of a replay for other acts."""
        if self.act is not BulkAct.REPLAY and (self.keep_journal or self.at_once):
            raise InvalidInput(field="act", value=self.act, rule="replay, to use keep_journal or at_once")


class AdvanceBulkArgs(Command[BulkView | None]):
    """Do more rounds of a bulk action now, of 256 executions each; ``None`` when it does not exist."""

    bulk_id: BulkId
    rounds: Annotated[int, Meta(ge=1, le=100)] = 1


class StopBulkArgs(Command[BulkView | None]):
    """Stop a bulk action after the round that has begun; ``None`` when it does not exist."""

    bulk_id: BulkId
    reason: Text = ""


class DescribeBulkArgs(Command[BulkView | None]):
    """Read a bulk action; ``None`` when it does not exist, or ended more than a week ago."""

    bulk_id: BulkId


class ListBulksPage(Value):
    """Bulk actions, the newest first. The cursor is opaque."""

    bulks: tuple[BulkView, ...]
    next_cursor: str | None = None


class ListBulksArgs(Command[ListBulksPage]):
    """List bulk actions after a cursor."""

    cursor: OptionalName | None = None
    limit: Annotated[int, Meta(ge=1, le=100)] = 20
