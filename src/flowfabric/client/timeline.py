"""Merging the separately stored parts of a run's history, such as frames and events, in order of time."""

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

lazy from flowfabric.contracts.runs import RunView

BEFORE_FRAMES: Final = 0
AMONG_FRAMES: Final = 1
AFTER_FRAMES: Final = 2


class Moment(NamedTuple):
    """The sort key of an entry. The attempt and the phase order the entries of one millisecond."""

    at_ms: int
    attempt_index: int
    phase: int


class Entry(NamedTuple):
    """An item of a run's history that has been read but not yet sent."""

    moment: Moment
    name: str
    content: Any
    advance: Callable[[], None]
    """A function that moves the reader's cursor past this entry."""


class Page(NamedTuple):
    """The entries that follow the reader's cursor in one part of the history."""

    entries: list[Entry]
    has_more: bool


class Timeline:
    """A merge of several paged readers, which keeps the order of each and holds at most one page of each."""

    def __init__(self, *readers: Callable[[RunView], Awaitable[Page]]) -> None:
        self._unsent = {reader: deque[Entry]() for reader in readers}
        self.is_behind = False
        """Whether the last read may have stopped before the end of the history."""

    async def read(self, view: RunView) -> list[Entry]:
        """Return the next entries, up to the first point at which an unread entry could belong.

        The caller must advance past all of them before it reads again.
        """
        parts = []
        for reader, unsent in self._unsent.items():
            # A page from an earlier read is out of date, so newer entries may follow it.
            has_more = True
            if not unsent:
                page, has_more = await reader(view)
                unsent.extend(page)
            parts.append((unsent, has_more))
        entries = []
        self.is_behind = False
        while not self.is_behind and (parts := [part for part in parts if part[0]]):
            unsent, has_more = min(parts, key=lambda part: part[0][0].moment)
            entries.append(unsent.popleft())
            self.is_behind = has_more and not unsent
        return entries
