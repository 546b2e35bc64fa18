"""The timeline as a part of an execution's page: the parameters in its address, and its template context."""

import re
from collections.abc import Collection
from typing import Final

from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.contracts.reads import ListExecutionsResult
from flowfabric.core.instants import shown_duration
from flowfabric.engine.operations.lists import require_execution
from flowfabric.server.problems import refused
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import Context
from flowfabric.server.ui.timeline.axis import Axis
from flowfabric.server.ui.timeline.captions import Caption
from flowfabric.server.ui.timeline.rows import MEMBERS_SHOWN, Row, RowBuilder, View, flattened
from flowfabric.server.ui.timeline.selection import read_selection
from flowfabric.server.ui.timeline.story import Story

QUERY: Final = ("row", "open", "closed", "from", "to")
TOGGLED_MAX: Final = 12
"""The number of rows that an address can unfold, and fold. Beyond it, the earliest choice is dropped."""

_CHOICE: Final = re.compile(r"([0-9a-f]{12})(?:-([0-9]{1,9}))?")


class Links:
    """Builds the addresses that select, unfold and zoom, each of which keeps the reader's other choices."""

    def __init__(self, request: PageRequest, view: View, origin: int) -> None:
        self._request, self._view, self._origin = request, view, origin
        # A page has hundreds of these links, so the part that they share is built once.
        base = request.here(row=None, open=None, closed=None)
        self._base = base + ("&" if "?" in base else "?")

    def select(self, row: Row) -> str:
        """Return the address that selects a row, or that deselects it if it is selected."""
        view = self._view
        return self._address(row, view.opened, view.closed, None if row.id == view.selected else row.id)

    def toggle(self, row: Row) -> str:
        """Return the address that unfolds or folds a row."""
        view = self._view
        opened = {key: first for key, first in view.opened.items() if key != row.id}
        closed = tuple(key for key in view.closed if key != row.id)
        if row.is_open:
            return self._address(row, opened, (*closed, row.id), view.selected)
        return self._address(row, opened | {row.id: 0}, closed, view.selected)

    def members(self, row: Row, first: int) -> str:
        """Return the address of another page of a row's members."""
        view = self._view
        return self._address(row, view.opened | {row.id: max(0, first)}, view.closed, view.selected)

    def zoom(self, start: int, end: int) -> str:
        """Return the address of a time range."""
        offsets = {
            "from": offset_text(start - self._origin),
            "to": offset_text(max(end, start + 1) - self._origin),
        }
        return f"{self._request.here(**offsets)}#timeline"

    def _address(
        self, row: Row, opened: dict[str, int], closed: tuple[str, ...], selected: str | None
    ) -> str:
        choices = [f"{key}-{first}" if first else key for key, first in opened.items()]
        values = ".".join(choices[-TOGGLED_MAX:]), ".".join(closed[-TOGGLED_MAX:]), selected
        query = "&".join(
            f"{name}={value}" for name, value in zip(("open", "closed", "row"), values, strict=True) if value
        )
        return f"{(self._base + query).rstrip('?&')}#r-{row.id}"


async def read_timeline(request: PageRequest, failed_children: Collection[ListExecutionsResult]) -> Context:
    """Build the template context for the timeline of the execution in the path."""
    execution = await require_execution(request.engine, request.execution_id, request.namespace)
    story = Story(request.engine, execution, request.now)
    if not any(listed.next_cursor for listed in failed_children):
        story.failed_children = [row.execution_id for listed in failed_children for row in listed.executions]
    start, end, problem = _range(request)
    await story.read(None if end is None else execution.created_at + end)
    origin = story.origin
    window = None
    if start is not None or end is not None:
        window = origin + (start or 0), max(story.end, origin + (start or 0)) if end is None else origin + end
    view = View(
        opened=_choices(request, "open"),
        closed=tuple(_choices(request, "closed")),
        selected=next(iter(_choices(request, "row")), None),
        window=window,
    )
    rows = list(flattened(await RowBuilder(request, view).rows(story)))
    captions = await request.masked_value([row.caption for _, row in rows], list[Caption])
    for (_, row), caption in zip(rows, captions, strict=True):
        row.caption = caption
    # An attempt includes its waits, so it counts as work only in an execution without any call.
    has_calls = any(row.node is not None for _, row in rows)
    spans = [span for _, row in rows[has_calls:] if not (row.below and row.child) for span in row.spans]
    last = max([story.end, *(row.end for _, row in rows if row.story is not story)])
    chosen = next((row for _, row in rows if row.id == view.selected), None)
    return {
        "rows": rows,
        "axis": Axis(origin, *(window or (story.cut_at or origin, last)), spans),
        "links": Links(request, view, origin),
        "has_calls": has_calls,
        "is_zoomed": window is not None,
        "range_problem": problem,
        "cut_at": story.cut_at,
        "selected": chosen,
        "is_selection_missing": chosen is None and view.selected is not None,
        "selection": chosen and await read_selection(request, chosen),
        "members_shown": MEMBERS_SHOWN,
    }


def offset_text(offset_ms: int) -> str:
    """Format an offset exactly, in the notation of the fields for the time range.

    >>> offset_text(0), offset_text(250), offset_text(266_400_092)
    ('0ms', '250ms', '3d2h92ms')
    """
    return shown_duration(offset_ms, 5).replace(" ", "")


def _range(request: PageRequest) -> tuple[int | None, int | None, str]:
    """Return the offsets in ``from`` and ``to``. If they are invalid, return none, and the problem."""
    try:
        texts = [(request.query(name) or "").strip().removeprefix("+") for name in ("from", "to")]
        start, end = (0 if text == "0" else parse_duration_ms(text) if text else None for text in texts)
    except ValueError as error:
        return None, None, f"{error}."
    if end is not None and end <= (start or 0):
        return None, None, "The end of the range must come after its start."
    return start, end, ""


def _choices(request: PageRequest, name: str) -> dict[str, int]:
    matches = [_CHOICE.fullmatch(text) for text in (request.query(name) or "").split(".") if text]
    if len(matches) > TOGGLED_MAX or not all(matches):
        raise refused(
            400, f"This URL is damaged: the query parameter {name!r} does not name rows of a timeline."
        )
    return {match[1]: int(match[2] or 0) for match in matches if match}
