"""Numbering pending commits on behalf of the event log's readers.

A commit that finds the log locked leaves its events without numbers, and the next commit numbers them. A
reader that comes first has to do so itself, or it would miss events of commits that have already returned.
"""

import asyncio

from flowfabric.stores.postgres.connections import Connections
from flowfabric.stores.postgres.errors import store_error
from flowfabric.stores.postgres.records import Statements


class PendingCommits:
    """Sends one statement at a time for all readers of a store.

    The statement waits for the disk, so many readers would otherwise occupy the whole connection pool.
    """

    def __init__(self, connections: Connections, statements: Statements) -> None:
        self._connections = connections
        self._statement = statements.number_pending
        self._lock = asyncio.Lock()
        self._begun = 0
        self._finished = 0

    async def number(self) -> None:
        """Append every commit that ended before this call to the log, unless the database is read-only."""
        settings, earlier = self._connections.settings, self._begun
        try:
            async with asyncio.timeout(settings.timeout_ms / 1_000), self._lock:
                while self._finished <= earlier:
                    self._begun += 1
                    ((is_complete,),) = await self._connections.fetch(
                        self._statement, settings.lock_timeout_ms
                    )
                    if is_complete:
                        self._finished = self._begun
        except TimeoutError as error:
            raise store_error(error, settings.label) from error
