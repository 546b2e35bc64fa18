"""The rows of a timeline: the tree of calls, as far as it is unfolded, in the order of their starts."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from flowfabric.contracts.explaining import ExplainExecutionArgs, WaitingReason
from flowfabric.core.journal.roles import role_of
from flowfabric.core.records import ChildGroup, Execution, JournalRecord
from flowfabric.server.ui.formats import look, number
from flowfabric.server.ui.held_back import HELD_BACK, shown_state
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.timeline.calls import (
    ROLLBACK,
    Item,
    Node,
    Path,
    find_item,
    folded,
    narrowed,
    nodes_below,
    row_id,
)
from flowfabric.server.ui.timeline.captions import Caption, caption_of, child_caption, group_name
from flowfabric.server.ui.timeline.spans import (
    BOOKKEEPING,
    Activity,
    Span,
    attempt_spans,
    child_spans,
    spans_of,
)
from flowfabric.server.ui.timeline.story import Story
from flowfabric.server.ui.timeline.waits import is_wait_item

MEMBERS_SHOWN: Final = 50
"""The number of rows on one page of an unfolded fold, or of a group of children."""
OPEN_ROWS_MAX: Final = 60
"""The number of rows up to which branches and nested steps are unfolded without being asked for."""
OPEN_CHILDREN_MAX: Final = 8
"""The size up to which a group of children is unfolded without being asked for."""
QUEUED_MS_MIN: Final = 1_000
"""The length from which the wait for the first worker has a row."""


class View(NamedTuple):
    """The reader's choices, which the page's address holds."""

    opened: dict[str, int]
    """The ids of the rows to unfold, each with the position of the first member to show."""
    closed: tuple[str, ...]
    selected: str | None
    window: tuple[int, int] | None


class Row(msgspec.Struct, eq=False, kw_only=True):
    """One line of the timeline, with the lines that it unfolds into."""

    id: str
    caption: Caption
    spans: list[Span]
    story: Story
    node: Node | None = None
    child: Execution | None = None
    """The child that the row stands for or, in the first row, the execution itself."""
    is_open: bool | None = None
    """None if the row has nothing to unfold."""
    below: list[Row] = []
    page: tuple[int, int] | None = None
    """The position of the first member that is shown, and the number of all, if they take several pages."""

    @property
    def start(self) -> int:
        return min(span.start for span in self.spans)

    @property
    def end(self) -> int:
        return max(span.end for span in self.spans)


def flattened(rows: Iterable[Row], depth: int = 0) -> Iterator[tuple[int, Row]]:
    """Yield each row with its depth, followed by the rows below it."""
    for row in rows:
        yield depth, row
        yield from flattened(row.below, depth + 1)


class RowBuilder:
    """Builds the rows of an execution, and those of the children that the reader has unfolded."""

    def __init__(self, request: PageRequest, view: View) -> None:
        self._request, self._view = request, view
        self._count = 0
        self._pinned: dict[Story, Item | None] = {}

    async def rows(self, story: Story) -> list[Row]:
        """Return the execution's own row, followed by those of its calls."""
        execution = story.execution
        attempts = number(execution.attempt_count, "attempt") if execution.attempt_count > 1 else ""
        caption = Caption(
            step=execution.execution_kind, detail=attempts, tone=look(shown_state(execution)).tone
        )
        own = Row(
            id=row_id(execution.identity, "own"),
            caption=caption,
            spans=attempt_spans(story),
            story=story,
            child=execution,
        )
        return [own, *await self._calls_of(story)]

    async def _calls_of(self, story: Story) -> list[Row]:
        execution, selected = story.execution, self._view.selected
        self._pinned[story] = find_item(execution.identity, story.items, selected) if selected else None
        rows = await self._level(story, (), story.items)
        if execution.started_at is not None and execution.started_at - execution.created_at >= QUEUED_MS_MIN:
            span = Span(execution.created_at, execution.started_at, Activity.WAIT)
            rows.append(_plain_row(story, "queued", Caption(prefix="Waited to start"), span))
        if execution.round is not None:
            span = Span(execution.round.began_at, execution.round.began_at, Activity.WAIT)
            caption = Caption(prefix="Restarted", detail=f"round {execution.restart_count + 1:,}")
            rows.insert(0, _plain_row(story, "restarted", caption, span))
        if story.is_open and (present := await self._present(story, rows)):
            rows.append(present)
        return sorted(filter(self._is_in_window, rows), key=lambda row: row.start)

    async def _present(self, story: Story, rows: list[Row]) -> Row | None:
        """Return a row for what an open execution is doing, unless the row of a call shows that."""
        execution = story.execution
        spans = [span for row in rows for span in row.spans]
        if shown_state(execution) == HELD_BACK:
            # A try may have run further steps before it was held back again.
            worked_at = max((span.end for span in spans if span.activity is Activity.WORK), default=0)
            since = max(execution.held_back_since or execution.last_transition_at, worked_at)
            tries = f"{execution.held_back_count:,} tries" if execution.held_back_count > 1 else ""
            span = Span(min(story.now, since), story.now, Activity.AWAITED)
            return _plain_row(story, "now", Caption(prefix="Held back", detail=tries, tone="ask"), span)
        explanation = await self._request.execute(ExplainExecutionArgs(execution_id=execution.identity))
        is_ongoing = any(span.activity in (Activity.AWAITED, Activity.RUNNING) for span in spans)
        code = None if explanation is None else explanation.code
        if code is WaitingReason.RUNNING:
            if execution.running_steps or not rows or execution.lease is None:
                return None
            since = max((item.at for item in story.items if item.at < story.now), default=0)
            span = Span(min(story.now, max(since, execution.lease.acquired_at)), story.now, Activity.RUNNING)
            return _plain_row(story, "now", Caption(prefix="Running", tone="run"), span)
        own_waits = WaitingReason.SUSPENDED, WaitingReason.CHILDREN_OPEN, WaitingReason.NOT_DUE
        if explanation is None or (is_ongoing and code in own_waits):
            return None
        span = Span(min(story.now, execution.last_transition_at), story.now, Activity.AWAITED)
        return _plain_row(story, "now", Caption(detail=explanation.sentence, tone="ask"), span)

    async def _level(self, story: Story, path: Path, items: list[Item]) -> list[Row]:
        nodes = nodes_below(path, _shown(items))
        rows = await self._rows_of(story, folded(path, nodes, self._view.window, self._pinned[story]))
        return self._grouped(story, path, rows)

    async def _rows_of(self, story: Story, nodes: list[Node]) -> list[Row]:
        await story.load_samples([node.items for node in nodes])
        await story.load_waits(node for node in nodes if not node.members)
        rows = []
        for node in nodes:
            if spans := spans_of(story, node.items):
                if not node.members:
                    node.items = _shown(node.items)
                    narrowed(node)
                identity = row_id(story.execution.identity, node.path)
                rows.append(
                    Row(id=identity, caption=caption_of(story, node), spans=spans, story=story, node=node)
                )
        rows = sorted(filter(self._is_in_window, rows), key=lambda row: row.start)
        self._count += len(rows)
        for row in rows:
            await self._unfold(row)
        return rows

    async def _unfold(self, row: Row) -> None:
        story, node = row.story, row.node
        assert node is not None
        groups = [story.groups[item.key] for item in node.own if item.key in story.groups]
        if node.members:
            if self._decide(row, by_default=False):
                first = self._first_member(row, len(node.members))
                row.below = await self._rows_of(story, node.members[first : first + MEMBERS_SHOWN])
        elif groups and groups[-1].size > 1:
            await self._unfold_group(row, groups[-1])
        elif groups:
            row.child = story.children.get(groups[-1].child_id(0))
            await self._unfold_child(row)
        elif inner := [item for item in node.items if len(item.path) > len(node.path)]:
            is_short = self._count + len({item.path for item in inner[:OPEN_ROWS_MAX]}) < OPEN_ROWS_MAX
            if self._decide(row, by_default=is_short or self._pinned[story] in inner):
                row.below = await self._level(story, node.path, inner)

    async def _unfold_group(self, row: Row, group: ChildGroup) -> None:
        story = row.story
        if not self._decide(row, by_default=group.size <= OPEN_CHILDREN_MAX and self._count < OPEN_ROWS_MAX):
            return
        first = self._first_member(row, group.submitted)
        ids = [group.child_id(position) for position in range(group.submitted)[first : first + MEMBERS_SHOWN]]
        await story.load_children(ids)
        for position, child in enumerate(map(story.children.get, ids), first + 1):
            if child is not None:
                caption, spans = child_caption(story, child), child_spans(story, child)
                caption.prefix = f"Child {position:,}"
                identity = row_id(child.execution_id, "child")
                row.below.append(Row(id=identity, caption=caption, spans=spans, story=story, child=child))
        row.below = list(filter(self._is_in_window, row.below))
        self._count += len(row.below)
        for member in row.below:
            await self._unfold_child(member)

    async def _unfold_child(self, row: Row) -> None:
        if (child := row.child) is not None and self._decide(row, by_default=False):
            story = Story(self._request.engine, child, self._request.now)
            await story.read()
            row.below = await self._calls_of(story) or [
                Row(
                    id=row_id(child.identity, "run"),
                    caption=Caption(prefix="No steps"),
                    spans=attempt_spans(story),
                    story=story,
                    child=child,
                )
            ]

    def _decide(self, row: Row, *, by_default: bool) -> bool:
        """Set and return whether a row is unfolded."""
        row.is_open = row.id in self._view.opened or (by_default and row.id not in self._view.closed)
        return row.is_open

    def _first_member(self, row: Row, count: int) -> int:
        first = min(self._view.opened.get(row.id, 0), max(0, count - 1))
        if count > MEMBERS_SHOWN:
            row.page = first, count
        return first

    def _is_in_window(self, row: Row) -> bool:
        window = self._view.window
        return window is None or (row.start <= window[1] and row.end >= window[0])

    def _grouped(self, story: Story, path: Path, rows: list[Row]) -> list[Row]:
        """Put each series of concurrent rows below a row of its own."""
        series: list[list[Row]] = []
        end, names = 0, set[str]()
        for row in rows:
            branch = _branch_of(row, len(path))
            # Times are rounded to milliseconds, so calls that follow each other may overlap by one.
            is_concurrent = row.start < end - 1 or (
                bool(branch) and branch in names and (row.start <= end or bool(group_name(branch)))
            )
            # One branch waits for one thing at a time, but a wait that a replay reopens keeps its start.
            if series and not branch and all(_is_own_wait(one, len(path)) for one in series[-1]):
                is_concurrent = False
            if not (series and is_concurrent) or _stands_alone(row):
                series.append([])
                end, names = 0, set()
            series[-1].append(row)
            if not _stands_alone(row):
                end = max(end, row.end)
                names.add(branch)
        return [
            members[0] if len(members) == 1 else self._parallel(story, path, members) for members in series
        ]

    def _parallel(self, story: Story, path: Path, members: list[Row]) -> Row:
        names = {group_name(_branch_of(row, len(path))) for row in members} - {""}
        caption = Caption(prefix=f"{len(members)} in parallel", detail=names.pop() if len(names) == 1 else "")
        spans = [span for row in members for span in row.spans]
        row = Row(id=row_id(members[0].id, "parallel"), caption=caption, spans=spans, story=story)
        if self._decide(row, by_default=True):
            row.below = members
        return row


def _plain_row(story: Story, name: str, caption: Caption, span: Span) -> Row:
    return Row(id=row_id(story.execution.identity, name), caption=caption, spans=[span], story=story)


def _shown(items: list[Item]) -> list[Item]:
    """Leave out the calls that are known to have no row, with their attachments."""
    hidden = {
        item.key
        for item in items
        if isinstance(item.source, JournalRecord) and role_of(item.source) in BOOKKEEPING
    }
    return [item for item in items if item.call not in hidden and item.key not in hidden] if hidden else items


def _branch_of(row: Row, depth: int) -> str:
    """Return the name of the branch that a row is or runs in, if that is directly below the parent."""
    path = () if row.node is None else row.node.path
    return path[depth].name if len(path) > depth and path[depth].is_branch else ""


def _is_own_wait(row: Row, depth: int) -> bool:
    """Return whether a row is a wait for a signal or an answer that runs in no branch of its parent."""
    is_wait = row.node is not None and any(is_wait_item(item) for item in row.node.own)
    return is_wait and not _branch_of(row, depth)


def _stands_alone(row: Row) -> bool:
    """Return whether a row is never grouped with others: a fold, the rollback or a detached child."""
    if row.child is not None:
        return row.child.parent_id is None
    return row.node is not None and (bool(row.node.members) or row.node.path[-1] == ROLLBACK)
