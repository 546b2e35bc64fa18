"""Bulk actions: one operation, such as a replay or a cancellation, on all executions that match a filter."""

from collections.abc import Sequence
from typing import Annotated, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.filters import ExecutionFilter, refuse_contains
from flowfabric.contracts.ids import Amount, BulkId, ExecutionId, Namespace, OptionalName, Text, TimestampMs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.reads import ExecutionSummary
from flowfabric.contracts.waivers import WaiverEffect
from flowfabric.contracts.words import Word
from flowfabric.errors import InvalidInput

ShownIds: TypeAlias = Annotated[tuple[ExecutionId, ...], Meta(max_length=PAGE_ROWS_MAX)]


class BulkAct(Word):
    """The operation that a bulk action applies to each matching run."""

    REPLAY = "replay"
    CANCEL = "cancel"
    PAUSE = "pause"
    UNPAUSE = "unpause"
    DELETE = "delete"
    WAIVE = "waive"
    RUN_NOW = "run_now"


class BulkState(Word):
    """The status of a bulk action."""

    RUNNING = "running"
    DONE = "done"
    STOPPED = "stopped"


class BulkRefusal(Value):
    """A run that a bulk action could not change, with the error code and message."""

    execution_id: ExecutionId
    code: str
    message: str


class BulkView(Value):
    """A bulk action's definition and progress."""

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
    """The first 100 executions that the action could not change, each with its error."""
    children_left_out: Amount = 0
    """The number of matching child executions that a bulk replay skipped.

    Unless a child is detached, it is replayed as part of its parent's replay rather than directly.
    """
    trust_journal: bool = False
    restarts_rolled_back: bool = False
    """Whether a run that was rolled back is replayed from its first step, in spite of ``keep_journal``."""
    skips_completed: bool = False
    """Whether the replay leaves out the completed runs that match its filter."""
    skip_sleep: bool = False
    paused: Amount = 0
    """For ``run_now``, the number of runs that do not start because they are paused."""
    without_delay: Amount = 0
    """For ``run_now``, the number of other runs that had no delay to end."""


class BulkPreview(Value):
    """The number of runs that a bulk action would affect, with examples. The count may be partial."""

    count: Amount
    exact: bool
    examples: tuple[ExecutionSummary, ...]
    """Up to three matching executions."""
    oldest_at: TimestampMs | None = None
    """The earliest end time of the matching executions.

    For an unfinished one, its submission time is used.
    """
    next_cursor: str | None = None
    """The cursor for continuing the count, if the count is not exact."""
    children_left_out: Amount = 0
    """The number of matching child executions that a bulk replay would skip. ``count`` excludes them.

    Unless a child is detached, it is replayed as part of its parent's replay rather than directly.
    """
    merged: Amount = 0
    """The number of counted executions that hold several submissions. The action affects all of these."""
    effects: tuple[WaiverEffect, ...] = ()
    """For a waiver, the 20 most frequent effects on the counted executions."""
    execution_ids: tuple[ExecutionId, ...] = ()
    """The counted executions, if the request set ``with_ids``."""
    completed_left_out: Amount = 0
    """The number of matching completed runs that a bulk replay would skip. ``count`` excludes them."""
    later_left_out: Amount = 0
    """The number of matching runs that ``as_of`` or ``only_ids`` leaves out. ``count`` excludes them."""
    paused: Amount = 0
    """The number of counted runs that an operator has paused."""


class PreviewBulkArgs(Command[BulkPreview]):
    """Count the runs that a bulk action would affect, without changing them."""

    act: BulkAct
    filter: ExecutionFilter
    cursor: OptionalName | None = None
    as_of: TimestampMs | None = None
    """A cut-off time, as in ``StartBulkArgs``."""
    with_ids: bool = False
    skips_completed: bool = False
    """Whether a replay leaves out completed runs if its filter has no state, as in ``StartBulkArgs``."""
    only_ids: ShownIds | None = None

    def validate(self) -> None:
        """Reject ``contains``, and a deletion without a filter."""
        refuse_contains(self.filter)
        _require_selective(self.act, self.filter)


class ParentOfMatches(Value):
    """The run through which some children that match a filter are replayed."""

    run: ExecutionSummary
    """The children's parent or, if that has ended without success, its topmost ancestor that has too."""
    children: Amount


class ParentsPreview(Value):
    """The parents of the latest runs that match a filter, those with the most such children first."""

    parents: tuple[ParentOfMatches, ...]
    examined: Amount
    exact: bool
    """Whether all matching runs were examined."""
    deletable: Amount
    """The number of examined runs that have ended, and belong neither to a parent nor to a flow."""


class PreviewParentsArgs(Command[ParentsPreview]):
    """Find the parents of the latest 200 runs that match a filter. Bulk actions leave children to them."""

    filter: ExecutionFilter

    def validate(self) -> None:
        """Reject a filter with ``contains``."""
        refuse_contains(self.filter)


class StartBulkArgs(Command[BulkView]):
    """Start a bulk action and process its first batch. The remaining batches run in the background.

    Only runs that already match are affected: ended runs for a replay or a deletion, unfinished runs for the
    other actions. A replay skips attached (not detached) children, which are replayed through their parents,
    unless the filter selects the children of a given parent. Without ``keep_journal``, it also skips
    completed runs, unless the filter names their state. A deletion lists each match that it cannot delete as
    a refusal. Repeating the command with the same id returns the existing bulk action.
    """

    bulk_id: BulkId
    namespace: Namespace
    act: BulkAct
    filter: ExecutionFilter
    keep_journal: bool | None = None
    """Whether a replay keeps the journals, or None for the default of ``ReplayExecutionArgs``."""
    at_once: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] | None = None
    """The maximum number of replayed executions that may be running or queued at the same time."""
    reason: Text = ""
    as_of: TimestampMs | None = None
    """A cut-off time, such as the time of a preview. Runs that have begun to match later are excluded."""
    trust_journal: bool = False
    """Whether to keep the journals in any case; see ``ReplayExecutionArgs.trust_journal``."""
    skips_completed: bool = False
    """Whether a replay leaves out completed runs if its filter has no state, even with ``keep_journal``."""
    only_ids: ShownIds | None = None
    """If set, only these runs are affected, as far as they still match, such as those that a preview listed.

    An unfinished run among them is affected even if it has left its state after ``as_of``, and returned.
    """
    skip_sleep: bool = False
    """Whether ``run_now`` ends the runs' current sleeps too. The filter must then name a handler."""

    def preview(self) -> PreviewBulkArgs:
        """Return the command that counts the runs which this action would affect."""
        skips = self.act is BulkAct.REPLAY and (self.skips_completed or self.keep_journal is None)
        return PreviewBulkArgs(
            act=self.act,
            filter=self.filter,
            as_of=self.as_of,
            only_ids=self.only_ids,
            skips_completed=skips and self.filter.state is None,
        )

    def validate(self) -> None:
        """Reject unfit conditions, the options of one action for another, and deleting all."""
        for name in self.filter.unfinished_only if self.act is BulkAct.DELETE else ():
            runs = "Failing runs" if name == "failing" else f"Runs that wait for a {name}"
            raise InvalidInput(
                f"{runs} have not ended, so they cannot be deleted. Cancel them first.",
                field=name,
                rule="absent in a deletion",
            )
        refuse_contains(self.filter)
        _require_selective(self.act, self.filter)
        if self.act is not BulkAct.REPLAY and (self.keep_journal or self.trust_journal or self.at_once):
            rule = "replay, to use keep_journal, trust_journal or at_once"
            raise InvalidInput(field="act", value=self.act, rule=rule, rule_is="condition")
        if self.skip_sleep and self.act is not BulkAct.RUN_NOW:
            rule = "run_now, to use skip_sleep"
            raise InvalidInput(field="act", value=self.act, rule=rule, rule_is="condition")
        if self.skip_sleep and self.filter.kind is None:
            raise InvalidInput(
                "Skipping sleeps also ends a sleep that is a race's time limit, so the filter must name a "
                "handler. Add its name, or give the ids of the runs.",
                field="kind",
                rule="a handler's name, if sleeps are skipped",
            )


class AdvanceBulkArgs(Command[BulkView | None]):
    """Process the next ``rounds`` batches of a bulk action now. A batch has up to 256 runs.

    The result is ``None`` if the bulk action does not exist.
    """

    bulk_id: BulkId
    rounds: Annotated[int, Meta(ge=1, le=100)] = 1


class StopBulkArgs(Command[BulkView | None]):
    """Stop a bulk action after its current batch. The result is ``None`` if the action does not exist."""

    bulk_id: BulkId
    reason: Text = ""


class DescribeBulkArgs(Command[BulkView | None]):
    """Read a bulk action; ``None`` if it does not exist or ended more than a week ago."""

    bulk_id: BulkId


class ListBulksPage(Value):
    """A page of bulk actions, newest first. The cursor is opaque."""

    bulks: tuple[BulkView, ...]
    next_cursor: str | None = None


class ListBulksArgs(Command[ListBulksPage]):
    """List bulk actions, newest first."""

    cursor: OptionalName | None = None
    limit: Annotated[int, Meta(ge=1, le=100)] = 20


def shown_ids(ids: Sequence[str], *, is_complete: bool = True) -> tuple[str, ...] | None:
    """Return the ``only_ids`` for the runs that a question has counted, or None if there are too many."""
    return tuple(ids) if is_complete and len(ids) <= PAGE_ROWS_MAX else None


def _require_selective(act: BulkAct, criteria: ExecutionFilter) -> None:
    if act is BulkAct.DELETE and criteria == ExecutionFilter():
        raise InvalidInput(field="filter", rule="at least one condition, to delete; it cannot be undone")
