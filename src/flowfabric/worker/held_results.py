"""Results that wait briefly for a worker's next claim, in order to share its commit.

A small pool ends its runs one by one, and a commit for each of them costs more than a short run.
"""

import asyncio
from contextvars import Context
from typing import Final

HOLD_S: Final = 0.02
"""The longest wait of a result."""


class HeldResults:
    """The results of one worker that wait for its next claim."""

    def __init__(self) -> None:
        self._waiters: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def hold(self) -> asyncio.Future[None]:
        """Return a future that ends with the next ``release``."""
        loop = asyncio.get_running_loop()
        self._timer = self._timer or loop.call_later(HOLD_S, self.release, context=Context())
        self._waiters.append(waiter := loop.create_future())
        return waiter

    def release(self) -> None:
        """Let all results be sent."""
        if self._timer is not None:
            self._timer.cancel()
            waiters, self._waiters, self._timer = self._waiters, [], None
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)
