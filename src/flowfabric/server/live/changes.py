"""Server-sent events that notify clients of a possible change, so that they can refetch their data."""

import asyncio
import time
from typing import Final

from flowfabric.util.sse import Message
lazy from flowfabric.server.service import Changes

PAUSE_S: Final = 2.0
"""The minimum interval between two change messages to one client."""


class ChangeSource:
    """An endless source of notifications that the store may have changed.

    ``mark`` is a value of the server's change counter, and only later changes are reported. If ``mark`` is
    None, changes are reported from now on.
    """

    def __init__(self, changes: Changes, mark: str | None) -> None:
        self._changes = changes
        self._quiet_until = 0.0
        self.cursor = mark or ""
        self.is_finished = False

    async def poll(self, block_ms: int) -> list[Message]:
        """Return the next change message, no sooner than ``PAUSE_S`` seconds after the previous message."""
        await asyncio.sleep(max(0, self._quiet_until - time.monotonic()))
        before, self.cursor = self.cursor, await self._changes.next(self.cursor, block_ms)
        if before in ("", self.cursor):
            return []
        self._quiet_until = time.monotonic() + PAUSE_S
        return [Message("change", {"mark": self.cursor}, self.cursor)]
