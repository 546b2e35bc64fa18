"""Waking the tasks that wait for executions to finish, after an unknown change by another process.

Each woken task reloads the full state of its execution. With many waiters, every lost or overfull
notice would trigger all these reloads. The awaited executions are therefore loaded in bulk, and only the
waiters of finished executions are woken. With few waiters, it is just as fast to wake them all.
"""

import asyncio
import logging
from collections.abc import Collection, Sequence
from typing import Final

from flowfabric import errors
from flowfabric.core.records import Execution, key_for
from flowfabric.core.state import is_terminal
from flowfabric.core.topics import ENDED, ended_topic
lazy from flowfabric.engine.notifications.notifier import Notifier
lazy from flowfabric.engine.outages import FaultLog
lazy from flowfabric.stores.base import Store

FEW: Final = 8
"""The largest number of awaited executions for which a change in the store simply wakes every waiter.

Above this number, the executions are first loaded in bulk to see which have finished.
"""
LOADED_AT_ONCE: Final = 256
REST_S: Final = 0.01
"""The minimum pause between two bulk loads of the awaited executions, however often the store changes."""

log = logging.getLogger("flowfabric.engine")


class CompletionWaiters:
    """Wakes the tasks that wait for executions to finish, checking the executions in bulk if there are many.

    Args:
        store: the store to load the executions from.
        notifier: the notifier that the waiters are subscribed to.
    """

    def __init__(self, store: Store, notifier: Notifier, fault_log: FaultLog) -> None:
        self._fault_log = fault_log
        self._store = store
        self._notifier = notifier
        self._changed = asyncio.Event()

    def open(self) -> None:
        """Reset the state, since the engine may now run in another event loop."""
        self._changed = asyncio.Event()

    def handle_foreign_change(self) -> Collection[str]:
        """Schedule a bulk check of the awaited executions, after another process has changed the store.

        Returns:
            The topics that the check covers. If only a few executions are awaited, no check is scheduled and
            the result is empty. The caller must then wake the waiters itself.
        """
        topics = self._notifier.waited_for(ENDED)
        if len(topics) <= FEW:
            return ()
        self._changed.set()
        return topics

    async def watch(self) -> None:
        """Run the scheduled bulk checks until cancelled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            topics = self._notifier.waited_for(ENDED)
            try:
                await self._wake([topic.removeprefix(ENDED) for topic in topics])
            except errors.FlowFabricError as error:
                self._fault_log.warn(
                    log, "cannot check which runs have ended, waking all their waiters", error
                )
                self._notifier.publish(topics)
            await asyncio.sleep(REST_S)

    async def _wake(self, execution_ids: Sequence[str]) -> None:
        """Wake the waiters of the executions that have finished or do not exist."""
        for start in range(0, len(execution_ids), LOADED_AT_ONCE):
            part = execution_ids[start : start + LOADED_AT_ONCE]
            loaded = await self._store.load([key_for(Execution, execution_id) for execution_id in part])
            records = {key: record for key, _, record in loaded.rows}
            for execution_id in part:
                record = records[key_for(Execution, execution_id)]
                if not isinstance(record, Execution) or is_terminal(record):
                    self._notifier.publish([ended_topic(execution_id)])
