"""The branches that wait for signals. A restart must not leave one behind with a signal that it has taken."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from weakref import WeakSet

lazy from flowfabric.reruns.branches import Branch


def is_handler(branch: Branch) -> bool:
    """Return whether the handler itself is calling: directly, from its thread, or in a rollback's re-run."""
    return not branch.path and bool(branch.begun_by is None or branch.calling_thread or branch.is_member)


class Listeners:
    """The asyncio tasks that the handler has started, and in which or below which signals are awaited."""

    def __init__(self) -> None:
        self._open_waits: Counter[asyncio.Task[Any]] = Counter()
        self._receivers: WeakSet[asyncio.Task[Any]] = WeakSet()

    @asynccontextmanager
    async def waiting(self, branch: Branch, *, is_restarting: bool) -> AsyncIterator[None]:
        """Enclose one wait for a signal. A wait that begins during a restart ends its listener."""
        callers = (one.caller for one in branch.lineage() if not (is_handler(one) or one.is_in_step))
        *_, listener = asyncio.current_task(), *(one for one in callers if isinstance(one, asyncio.Task))
        assert listener is not None
        if is_restarting:
            listener.cancel()
            raise asyncio.CancelledError
        self._open_waits[listener] += 1
        try:
            yield
        finally:
            self._open_waits[listener] -= 1
            if not self._open_waits[listener]:
                del self._open_waits[listener]
        self._receivers.add(listener)

    @property
    def is_busy(self) -> bool:
        """Whether another task has received a signal, and has neither ended nor returned to waiting."""
        others = set(self._receivers) - {asyncio.current_task(), *self._open_waits}
        return any(not (task.done() or task.cancelling()) for task in others)

    def cancel(self) -> None:
        """Cancel the tasks that are waiting. Their waits return any signal to the mailbox."""
        for listener in self._open_waits:
            if not listener.cancelling():
                listener.cancel()
