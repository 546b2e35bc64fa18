"""Detection of other processes' commits through Valkey pub/sub.

The Lua function that applies a commit also publishes a notice. Notices are lost if the dedicated subscriber
connection drops, so ``wait`` also compares the commit counter with the notices. A subscriber that
repeatedly misses notices is replaced. While the server refuses a subscriber, the counter is polled.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Final

from flowfabric import errors
from flowfabric.stores.connection_faults import SHARING_S, has_failed_login, warn_of_refused_login
from flowfabric.stores.notifications import Notices
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.connection import Connection
from flowfabric.stores.valkey.errors import connection_error
from flowfabric.stores.valkey.keys import Keys

MISSED_NOTICES_MAX: Final = 3
"""The number of consecutive missed notices after which the subscriber connection is replaced."""
WAKE_MS_MIN: Final = 5
"""The minimum interval between two wake-ups of a process that waits for changes.

Without this limit, every commit of a busy process would make the other processes check the store.
"""


class ChangeListener:
    """Detects commits by other processes.

    Args:
        client: the Valkey client.
        home: the shard on whose server to subscribe.
        commits: a function that reads the total number of commits.
    """

    def __init__(self, client: Client, home: Keys, commits: Callable[[], Awaitable[int]]) -> None:
        self.notices = Notices()
        self._client = client
        self._home = home
        self._read_commits = commits
        self._missed = 0
        self._woken_at = self._polling_until = 0.0
        self._listener: Connection | None = None

    async def open(self) -> None:
        """Start listening, and record the current number of commits."""
        await self._listen()
        try:
            self.notices.start_count(await self._read_commits())
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stop listening."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None

    def committed(self) -> None:
        """Count a commit by this store, so that it is not mistaken for a commit by another process."""
        self.notices.count_own_commit()

    async def wait(self, timeout_ms: int) -> bool:
        """Wait for a possible commit by another process. Return False on timeout."""
        deadline = time.monotonic() + timeout_ms / 1_000
        await self._listen_again()
        await asyncio.sleep(max(0.0, self._woken_at + WAKE_MS_MIN / 1_000 - time.monotonic()))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                await self.notices.received.wait()
        self._woken_at = time.monotonic()
        if self.notices.received.is_set():
            self._missed = 0
        has_missed = await self.notices.find_loss(self._read_commits, timeout_ms)
        changed = self.notices.received.is_set()
        self.notices.received.clear()
        if has_missed:
            self._note_missed_message()
        return changed

    def _note_missed_message(self) -> None:
        """Count a missed notice, and close the subscriber connection if it keeps missing notices.

        The network may have dropped the connection, or its server may be cut off from the cluster. Missed
        notices are the only way to distinguish these failures from an idle store.
        """
        self._missed += 1
        if self._missed >= MISSED_NOTICES_MAX:
            self._missed = 0
            self.close()

    async def _listen_again(self) -> None:
        """Replace a lost subscriber connection, unless the server refuses the login."""
        if time.monotonic() < self._polling_until:
            return
        try:
            await self._listen()
        except errors.StoreError as error:
            if not has_failed_login(error):
                raise
            await self._read_commits()  # This fails too if no connection is left.
            self._polling_until = time.monotonic() + SHARING_S
            warn_of_refused_login(error)

    async def _listen(self) -> None:
        """Open the subscriber connection, unless it is already open."""
        if self._listener is not None and not self._listener.closed:
            return
        settings = self._client.settings
        try:
            self._listener = await self._client.listen(
                self._home.slot, settings.channel, self._on_message, self.notices.mark_lost
            )
        except errors.StoreFull:
            # A full Redis refuses SUBSCRIBE, but its accepted runs must still end.
            self._polling_until = time.monotonic() + SHARING_S
        except OSError as error:
            raise connection_error(error, settings.label) from error

    def _on_message(self, notice: bytes) -> None:
        self.notices.receive(notice.decode(errors="replace"))
