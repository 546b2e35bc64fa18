"""How many handlers of one worker run at the same time.

A handler that waits for other executions lends its slot meanwhile: they may have to run on this worker.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import contextmanager
from contextvars import Context
from typing import TYPE_CHECKING, Final

from flowfabric import errors

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

LENT_MAX: Final = 10_000
"""How many handlers may wait for others in one worker. Each keeps its lease, and takes some memory."""
LINGER_S: Final = 300.0
"""How long a thread that cannot be stopped keeps the slot of its handler. One that hangs must not keep it."""


class Slots:
    """The slots of a worker.

    Args:
        size: how many there are.
        changed: called when one is free again.

    Attributes:
        taken: how many handlers are at work.
        lent: how many wait for other executions.
        lingering: how many of those that are taken belong to threads whose handlers have ended.
    """

    def __init__(self, size: int, changed: Callable[[], None]) -> None:
        self.lent = self.lingering = 0
        self._size = size
        self._changed = changed
        self.taken = 0
        self._claiming = 0
        """Slots for which work is being claimed."""
        self._returning: deque[asyncio.Future[None]] = deque()
        """Handlers that want their slots back. They come before new ones."""

    @property
    def free(self) -> int:
        """How many more handlers may start."""
        return self._size - self.taken - self._claiming - len(self._returning)

    @contextmanager
    def claiming(self, count: int) -> Iterator[None]:
        """Keep slots for the work that is claimed in this block, and taken for them."""
        self._claiming += count
        try:
            yield
        finally:
            self._claiming -= count
            self._return()

    def take(self) -> Slot:
        """A slot for a handler that starts."""
        self.taken += 1
        return Slot(self)

    def give(self) -> None:
        """One is free again."""
        self.taken -= 1
        if self._returning:
            self._return()
        self._changed()

    async def wait(self) -> None:
        """Take one, as soon as there is one."""
        back = asyncio.get_running_loop().create_future()
        self._returning.append(back)
        self._return()
        try:
            await back
        except asyncio.CancelledError:
            if not back.cancelled():
                self.give()
            raise

    def _return(self) -> None:
        """Give those their slots back who want them, in their order."""
        while self._returning and self.taken + self._claiming < self._size:
            back = self._returning.popleft()
            if not back.done():
                self.taken += 1
                back.set_result(None)


class Slot:
    """The slot of one handler."""

    def __init__(self, slots: Slots) -> None:
        self._slots = slots
        self._is_held = True
        self._is_over = False
        self._taking_back: asyncio.Lock | None = None
        self._threads: set[object] | None = None
        self._lingering: asyncio.TimerHandle | None = None

    def lend(self) -> None:
        """Let other handlers have it until it is taken back.

        Raises:
            LimitExceeded: too many wait already.
        """
        if self._is_held:
            if self._slots.lent >= LENT_MAX:
                raise errors.LimitExceeded(
                    f"{LENT_MAX} handlers of this worker wait for other executions. Submit such work as a "
                    "flow, or wait for it outside of handlers."
                )
            self._is_held = False
            self._slots.lent += 1
            self._slots.give()

    async def take_back(self) -> None:
        """Go on. There may be other handlers to wait for."""
        self._taking_back = self._taking_back or asyncio.Lock()
        async with self._taking_back:  # several branches may go on at the same time
            if not self._is_held and not self._is_over:
                await self._slots.wait()
                self._is_held = True
                self._slots.lent -= 1

    def keep_for(self, threads: set[object]) -> None:
        """Stay taken after the handler's end, for as long as this set of its threads is not empty."""
        self._threads = threads

    def thread_ended(self) -> None:
        """A thread has left that set."""
        if not self._threads:
            self._stop_lingering()

    def leave(self) -> None:
        """The handler has ended."""
        if self._is_over:
            return
        self._is_over = True
        if not self._is_held:
            self._slots.lent -= 1
        elif self._threads:
            self._slots.lingering += 1
            loop = asyncio.get_running_loop()
            self._lingering = loop.call_later(LINGER_S, self._stop_lingering, context=Context())
        else:
            self._slots.give()

    def _stop_lingering(self) -> None:
        if self._lingering is not None:
            self._lingering.cancel()
            self._lingering = None
            self._slots.lingering -= 1
            self._slots.give()
