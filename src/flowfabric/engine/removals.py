"""The bound on the records that one engine deletes at a time.

A record is loaded before it is deleted, and other commands wait for the commit, so all the deletions in
progress together amount to at most one *chunk*. Time is no measure of a chunk: a busy worker slows every
commit, and would shrink the chunks just when the most executions expire.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from flowfabric.engine.sizes import BATCH_BYTES_MAX

CHUNK_RECORDS: Final = 1_500
CHUNK_BYTES: Final = BATCH_BYTES_MAX
CHUNK_FRAMES: Final = 16_000


def chunk_fraction(records: int, size_bytes: int, frames: int) -> float:
    """Return the part of a chunk that a deletion fills."""
    return max(records / CHUNK_RECORDS, size_bytes / CHUNK_BYTES, frames / CHUNK_FRAMES)


class RemovalLimit:
    """A semaphore for parts of a chunk. Callers enter in order, and one that is too large enters alone."""

    def __init__(self) -> None:
        self._fractions: list[float] = []
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    @asynccontextmanager
    async def reserve(self, fraction: float) -> AsyncIterator[None]:
        async with self._queue:
            while self._fractions and sum(self._fractions) + fraction > 1:
                self._released.clear()
                await self._released.wait()
            self._fractions.append(fraction)
        try:
            yield
        finally:
            self._fractions.remove(fraction)
            self._released.set()
