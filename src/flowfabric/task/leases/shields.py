"""The shielded steps that are running under a lease, for which a cancellation or the deadline waits.

- The store hears of each shielded try before it starts, and refuses it if the run is ending.
- While one runs, the lease is renewed even if a rollback is pending, and its state hides that stop. Code
  outside shielded steps blocks at its next call, because unwinding it could cancel them.
- A try loses its shield while it waits.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import TYPE_CHECKING

from flowfabric.contracts.steps import RUNNING_STEPS_MAX
from flowfabric.reruns.branches import current_tries

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.core.journal.roles import JournalKey


class Shields:
    """The shielded steps of one lease. An instance is true while one of them is running.

    Attributes:
        deferred_stop: the function that stops the handler after the last of them, if a rollback is pending.
    """

    deferred_stop: Callable[[], None] | None = None

    def __init__(self) -> None:
        self._running: dict[JournalKey, None] = {}
        self._ended = asyncio.Event()

    def __bool__(self) -> bool:
        return bool(self._running)

    @property
    def names(self) -> tuple[str, ...]:
        """The journal names of the oldest running steps. The watchdog's thread reads this too."""
        return tuple(name for name, _ in islice(self._running.copy(), RUNNING_STEPS_MAX))

    @property
    def cover_caller(self) -> bool:
        """Whether the calling code is inside a running shielded step."""
        return any(one.journal_key in self._running for one in current_tries())

    def add(self, journal_key: JournalKey) -> None:
        """Note that a try is starting, or continues after a wait."""
        self._running[journal_key] = None
        self._ended.clear()

    def remove(self, journal_key: JournalKey) -> None:
        """Note that a step is recorded, has failed or waits."""
        self._running.pop(journal_key, None)
        if not self._running:
            self._ended.set()
            if self.deferred_stop is not None:
                self.deferred_stop()

    def uncover_caller(self) -> None:
        """Remove the steps around the calling code, which is about to wait."""
        for one in current_tries():
            self.remove(one.journal_key)

    async def until_ended(self) -> None:
        """Wait until no shielded step is running."""
        while self._running:
            await self._ended.wait()
