"""Slots, which limit how many handlers of one worker run at the same time.

While a handler waits for other executions, it lends out its slot, because those executions may need to run on
this worker.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context
from typing import Final

from flowfabric import errors

LENT_MAX: Final = 10_000
"""The maximum number of handlers per worker that may be waiting for other executions.

The number is limited because each waiting handler keeps its lease and uses memory.
"""
LINGER_S: Final = 300.0
"""How long a handler's slot stays occupied if the handler has ended but one of its threads still runs.

After this time the slot is freed, so that a hung thread cannot occupy it for ever.
"""


class Slots:
    """The slot pool of a worker, or of a handler with ``per_worker``.

    Args:
        size: the number of slots.
        changed: a callback for when a slot becomes free.

    Attributes:
        size: the number of slots.
        taken: the number of slots in use.
        lent: the number of handlers that have lent their slot while they wait for other executions.
        lingering_kinds: the number of taken slots that belong to threads whose handlers have ended, by kind.
    """

    def __init__(self, size: int, changed: Callable[[], None]) -> None:
        self.lent = 0
        self.lingering_kinds = Counter[str]()
        self.size = size
        self._changed = changed
        self.taken = 0
        self._claiming = 0
        """The number of slots reserved for claims in progress."""
        self._returning: deque[asyncio.Future[None]] = deque()
        """One future for each handler that has lent out its slot and is waiting to get a slot back.

        These handlers take priority over new handlers.
        """

    @property
    def lingering(self) -> int:
        """The number of taken slots that belong to threads whose handlers have ended."""
        return self.lingering_kinds.total()

    @property
    def free(self) -> int:
        """The number of additional handlers that may start."""
        return self.size - self.taken - self._claiming - len(self._returning)

    @property
    def is_full(self) -> bool:
        """Whether handlers use or wait for every slot. Claims in progress do not count."""
        return self.taken + len(self._returning) >= self.size

    @contextmanager
    def claiming(self, count: int) -> Iterator[None]:
        """Reserve slots for the executions that are claimed and started in this block."""
        self._claiming += count
        try:
            yield
        finally:
            self._claiming -= count
            self._return()

    def resize(self, size: int) -> None:
        """Change the number of slots. Handlers keep the slots that they have."""
        self.size = size
        self._return()

    def take(self, own: Slots | None = None, kind: str = "") -> Slot:
        """Take a slot for a handler that is starting, and one of its ``own`` pool if it has one."""
        self.taken += 1
        if own is not None:
            own.taken += 1
        return Slot(self, own, kind)

    def give(self) -> None:
        """Release one slot."""
        self.taken -= 1
        if self._returning:
            self._return()
        self._changed()

    async def wait(self) -> None:
        """Wait for a free slot and take it."""
        waiter = asyncio.get_running_loop().create_future()
        self._returning.append(waiter)
        self._return()
        try:
            await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled():
                self.give()
            raise

    def _return(self) -> None:
        """Give free slots to the handlers that lent their slot and are waiting to continue, oldest first."""
        while self._returning and self.taken + self._claiming < self.size:
            waiter = self._returning.popleft()
            if not waiter.done():
                self.taken += 1
                waiter.set_result(None)


class Slot:
    """The slot of one handler."""

    def __init__(self, slots: Slots, own: Slots | None, kind: str) -> None:
        self._slots, self._own, self._kind = slots, own, kind
        self._is_held = True
        self._is_over = False
        self._taking_back: asyncio.Lock | None = None
        self._threads: set[object] | None = None
        self._lingering: asyncio.TimerHandle | None = None

    @property
    def is_in_use(self) -> bool:
        """Whether the handler has neither ended nor lent the slot."""
        return self._is_held and not self._is_over

    def lend(self) -> None:
        """Let other handlers use this slot until it is taken back.

        Raises:
            LimitExceeded: too many handlers of this worker are already waiting.
        """
        if self._is_held:
            if self._slots.lent >= LENT_MAX:
                raise errors.LimitExceeded(
                    f"{LENT_MAX} handlers of this worker already wait for other runs, which is the "
                    "limit. Submit such work as a flow, or wait for the runs outside a handler."
                )
            self._is_held = False
            self._slots.lent += 1
            self._give()

    async def take_back(self) -> None:
        """Take a slot again after ``lend``, waiting until a slot is free."""
        self._taking_back = self._taking_back or asyncio.Lock()
        # The lock is needed because several concurrent branches of the handler may resume at the same time.
        async with self._taking_back:
            if self._is_held or self._is_over:
                return
            with ExitStack() as undo:
                # Its own pool comes first, so that waiting for it keeps no slot from other handlers.
                for pool in filter(None, (self._own, self._slots)):
                    await pool.wait()
                    undo.callback(pool.give)
                if not self._is_over:  # A thread may still wait here after its run was stopped.
                    undo.pop_all()
                    self._is_held = True
                    self._slots.lent -= 1

    def keep_for(self, threads: set[object]) -> None:
        """Keep the slot occupied after the handler ends, until all the given threads have ended too."""
        self._threads = threads

    def thread_ended(self) -> None:
        """Release the slot if the handler and all of its threads have now ended."""
        if not self._threads:
            self._stop_lingering()

    def leave(self) -> None:
        """Release the slot because the handler has ended.

        If threads of the handler are still running, the slot is released when they end, or after
        ``LINGER_S``.
        """
        if self._is_over:
            return
        self._is_over = True
        if not self._is_held:
            self._slots.lent -= 1
        elif self._threads:
            self._slots.lingering_kinds[self._kind] += 1
            loop = asyncio.get_running_loop()
            self._lingering = loop.call_later(LINGER_S, self._stop_lingering, context=Context())
        else:
            self._give()

    def _stop_lingering(self) -> None:
        if self._lingering is not None:
            self._lingering.cancel()
            self._lingering = None
            self._slots.lingering_kinds[self._kind] -= 1
            self._give()

    def _give(self) -> None:
        if self._own is not None:
            self._own.give()
        self._slots.give()
