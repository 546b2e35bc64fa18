"""That something may have changed, as server-sent events for those who then look again."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final

from flowfabric.util.sse import Message

if TYPE_CHECKING:
    from flowfabric.server.service import Changes

PAUSE_S: Final = 2.0
"""A reader gets one message in this time at most, however much happens."""


class ChangeSource:
    """A message for all that has changed since a mark, or from now on. It is never over."""

    def __init__(self, changes: Changes, mark: str | None) -> None:
        self._changes = changes
        self._quiet_until = 0.0
        self.place = mark or ""
        self.over = False

    async def look(self, block_ms: int) -> list[Message]:
        """The next message, once the pause after the last one is over."""
        await asyncio.sleep(max(0, self._quiet_until - time.monotonic()))
        before, self.place = self.place, await self._changes.next(self.place, block_ms)
        if before in ("", self.place):
            return []
        self._quiet_until = time.monotonic() + PAUSE_S
        return [Message("change", {"mark": self.place}, self.place)]
