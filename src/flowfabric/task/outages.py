"""A worker's waiting for the end of an outage; ``engine.outages`` says which errors are one.

A command is repeated with the same request id, so that it takes effect once, until it is answered or its
sender gives up. The log says once that the store fails, and once that it is back.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from typing import TYPE_CHECKING, Final, TypeVar

from flowfabric import errors
from flowfabric.engine.ids import new_uuid4
from flowfabric.engine.outages import QUIET_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

R = TypeVar("R")

log = logging.getLogger("flowfabric.worker")

FIRST_PAUSE_MS: Final = 25
PAUSE_MS_MAX: Final = 1_000


class Outage:
    """The calls of one worker that wait for the store, with their errors."""

    def __init__(self) -> None:
        self._waiting: dict[object, Exception] = {}
        self._since = 0.0
        self._is_logged = False
        self._logged_at: dict[type[Exception], float] = {}

    @property
    def is_full(self) -> bool:
        """Whether a call waits for room in the store. A worker that claimed more could not record it."""
        return any(isinstance(error, errors.StoreFull) for error in self._waiting.values())

    def begin(self, who: object, error: Exception) -> None:
        """Note that a call waits, or still does, because of this error."""
        now = time.monotonic()
        if not self._waiting:
            self._since = now
        self._waiting[who] = error
        if now - self._logged_at.get(type(error), -math.inf) >= QUIET_S:
            self._logged_at[type(error)], self._is_logged = now, True
            log.warning(
                "the store fails; work waits until it is back, and none has failed: %s",
                error,
                exc_info=None if isinstance(error, errors.FlowFabricError) else error,
            )

    def end(self, who: object) -> None:
        """Note that a call has an answer, or was given up."""
        if self._waiting.pop(who, None) is not None and not self._waiting and self._is_logged:
            self._is_logged = False
            log.warning("the store is back after %.1f s", time.monotonic() - self._since)

    async def outlast(
        self,
        send: Callable[[str], Awaitable[R]],
        should_repeat: Callable[[Exception, float], bool],
        request_id: str | None = None,
    ) -> R:
        """Send a command until it succeeds, or its error is not to be waited out.

        Args:
            send: sends the command with the request id that it is given.
            should_repeat: gets each error, and the monotonic time of the first one.
            request_id: minted when absent.
        """
        request_id, pause_ms, since = request_id or new_uuid4(), FIRST_PAUSE_MS, 0.0
        try:
            while True:
                try:
                    return await send(request_id)
                except Exception as error:
                    since = since or time.monotonic()
                    if not should_repeat(error, since):
                        raise
                    if not isinstance(error, (errors.Contention, errors.LimitExceeded)):
                        self.begin(request_id, error)
                await asyncio.sleep(pause_ms / 1_000)
                pause_ms = min(2 * pause_ms, PAUSE_MS_MAX)
        finally:
            if since:
                self.end(request_id)
