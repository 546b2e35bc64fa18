"""The pause of a worker's claims while no pool process can load the code that their runs need.

A process that cannot start, or cannot import a module that the worker has imported, says nothing about the
call that was meant for it. So the call does not fail, and the worker tries further processes until one loads.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Final

from flowfabric.engine.outages import QUIET_S
from flowfabric.task.stored_errors.exceptions import summary

type _Load = Callable[[], Awaitable[BaseException | None]]

log = logging.getLogger("flowfabric.worker")

FIRST_PAUSE_S: Final = 1.0
PAUSE_S_MAX: Final = 10.0


class LoadFailures:
    """The handlers of one worker whose runs it does not claim until a process has loaded their code.

    Args:
        ended: a callback for when such a pause ends.

    Attributes:
        pauses_claims: whether there are pauses. A simulation, which has no other worker, fails the call.
        paused: for each set of paused handlers, the asyncio task that ends when a process has loaded.
    """

    def __init__(self, ended: Callable[[], None]) -> None:
        self.pauses_claims = True
        self.paused: dict[frozenset[str], asyncio.Task[None]] = {}
        self._ended = ended
        self._logged_at: dict[frozenset[str], float] = {}

    def pause(self, kinds: frozenset[str], error: BaseException, load: _Load) -> asyncio.Task[None]:
        """Pause the claims of these handlers until ``load`` returns no error, and return the pause's task."""
        if kinds not in self.paused:
            # The task serves the worker, and must not become a branch of the run that has met the error.
            self.paused[kinds] = Context().run(
                asyncio.create_task, self._retry(kinds, error, load), name="flowfabric pool"
            )
        return self.paused[kinds]

    def close(self) -> None:
        """Stop trying."""
        for task in self.paused.values():
            task.cancel()

    async def _retry(self, kinds: frozenset[str], error: BaseException | None, load: _Load) -> None:
        subject = repr(min(kinds)) if len(kinds) == 1 else f"{len(kinds)} handlers"
        pause_s, is_logged = FIRST_PAUSE_S, False
        try:
            while error is not None:
                if time.monotonic() - self._logged_at.get(kinds, -math.inf) >= QUIET_S:
                    self._logged_at[kinds], is_logged = time.monotonic(), True
                    log.error(
                        "a pool process could not start or import the application, so this worker claims no "
                        "runs of %s until one can. No run has failed because of this: %s",
                        subject,
                        summary(error),
                        exc_info=error,
                    )
                await asyncio.sleep(pause_s)
                pause_s, error = min(2 * pause_s, PAUSE_S_MAX), await load()
            if is_logged:
                log.warning("a pool process has loaded, so this worker claims runs of %s again", subject)
        finally:
            del self.paused[kinds]
            self._ended()
