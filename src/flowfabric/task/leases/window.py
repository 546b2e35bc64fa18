"""A limit on how far concurrent commands may get ahead of one that may have to be repeated."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class Window:
    """A sliding window that limits how far concurrent calls may get ahead of the oldest running call.

    If a call's response is lost, the call is sent again, and the engine recognises the duplicate by its
    request id. A stored record keeps only a fixed number of recent request ids. So at most that many other
    calls may be made between a call and its repetition.

    Args:
        size: the window size, in calls.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._next = 0
        self._running: dict[int, asyncio.Future[None]] = {}
        """The running calls by sequence number, oldest first."""

    @asynccontextmanager
    async def admitted(self) -> AsyncIterator[None]:
        """Wait until the call is inside the window, and count it as running until the block ends."""
        number, self._next = self._next, self._next + 1
        over = self._running[number] = asyncio.get_running_loop().create_future()
        try:
            while (first := next(iter(self._running))) <= number - self._size:
                await asyncio.wait([self._running[first]])
            yield
        finally:
            del self._running[number]
            over.set_result(None)
