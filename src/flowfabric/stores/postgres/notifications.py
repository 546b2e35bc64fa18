"""Detection of other processes' commits with LISTEN/NOTIFY, with polling as the fallback.

LISTEN needs a dedicated connection that bypasses any pooler. The first commit after a quiet period sends its
own notification, for the lowest latency. Commits that follow closely share a notification, because each
notification wakes every listener.

A notification can be lost with its connection, so ``wait`` also compares the commit counter with the notices.
Without a listener, it polls the counter every ``POLL_MS``. A lost listener is reconnected in the background.
If the counter reveals a commit that the listener missed, the listener is pinged, because the network may have
silently dropped its connection.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from flowfabric import errors
from flowfabric.stores.notifications import ANY_CHANGE, NO_CHANGE, Notice, Notices
from flowfabric.stores.postgres.connections import Connections, connect_listener
from flowfabric.stores.postgres.errors import DRIVER_ERRORS

POLL_MS: Final = 50
"""The interval at which the commit counter is polled when LISTEN is unavailable."""
NOTIFY_MS: Final = 10
"""The minimum interval between notifications. Commits within one interval share a notification."""
CLOSE_TIMEOUT_S: Final = 1
LISTEN_AGAIN_S: Final = 5
"""The delay before retrying a failed LISTEN connection, and the timeout for pinging the listener."""

_logger = logging.getLogger("flowfabric.stores")

_NOTIFY: Final = "SELECT set_config('synchronous_commit', 'off', true), pg_notify($1, $2)"


class ChangeListener:
    """Notifies other processes of this store's commits, and detects their commits.

    Args:
        connections: the connection pool used to send notifications.
        last_commit: a function that reads the number of the latest commit.
    """

    def __init__(self, connections: Connections, last_commit: Callable[[], Awaitable[int]]) -> None:
        self._connections = connections
        self._read_last_commit = last_commit
        self._channel = channel_of(connections.settings.schema)
        self.notices = Notices()
        self._listener: Any = None
        self._reconnecting: asyncio.Task[None] | None = None
        self._notifying: asyncio.Task[None] | None = None
        self._is_pending = False
        self._pending = NO_CHANGE
        self._quiet_until = 0.0

    async def open(self) -> None:
        """Start listening, and record the current commit number."""
        await self._listen()
        try:
            self.notices.start_count(await self._read_last_commit())
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """Flush any pending notification, so that workers need not wait for a poll, and stop listening."""
        if self._notifying is not None:
            await asyncio.wait([self._notifying], timeout=CLOSE_TIMEOUT_S)
        tasks = [task for task in (self._notifying, self._reconnecting) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        listener, self._listener = self._listener, None
        if listener is not None:
            with contextlib.suppress(Exception):  # closing a dead connection may fail
                await listener.close(timeout=CLOSE_TIMEOUT_S)

    # Notifying

    def notification(self, notice: Notice) -> tuple[str, str] | None:
        """Return the channel and payload of the NOTIFY that a commit should send.

        Return None if notifications are disabled, or if the previous notification was sent too recently.
        """
        if not self._connections.settings.listen or time.monotonic() < self._quiet_until:
            return None
        self._quiet_until = time.monotonic() + NOTIFY_MS / 1_000
        return self._channel, self.notices.format(notice)

    def withdraw_notification(self) -> None:
        """Allow a NOTIFY at once, because the commit that was to send the last one did not send it."""
        self._quiet_until = 0.0

    def committed(self, notice: Notice, *, has_notified: bool) -> None:
        """Record a commit by this store, and schedule a NOTIFY unless the commit itself sent the NOTIFY."""
        self.notices.count_own_commit()
        if not has_notified and self._connections.settings.listen:
            self._is_pending, self._pending = True, self._pending.merge(notice)
            self._notifying = self._notifying or asyncio.create_task(self._notify(), name="flowfabric notify")

    async def _notify(self) -> None:
        try:
            while self._is_pending:
                await asyncio.sleep(self._quiet_until - time.monotonic())
                self._is_pending, self._quiet_until = False, time.monotonic() + NOTIFY_MS / 1_000
                notice, self._pending = self._pending, NO_CHANGE
                await self._connections.fetch(_NOTIFY, self._channel, self.notices.format(notice))
        except errors.StoreError:
            # A failed notification is harmless: other processes poll the commit counter, and the next commit
            # sends a new notification.
            self._pending = self._pending.merge(ANY_CHANGE)
        finally:
            self._notifying = None

    # Waiting for changes

    async def wait(self, timeout_ms: int) -> bool:
        """Wait for a possible commit by another process. Return False on timeout."""
        deadline = time.monotonic() + timeout_ms / 1_000
        while (remaining_s := deadline - time.monotonic()) > 0:
            if self._has_lost_listener():
                self._check_listener()
            await self._pause(remaining_s)
            if (
                await self.notices.find_loss(self._read_last_commit, timeout_ms)
                and self._listener is not None
            ):
                self._check_listener()
            if self.notices.received.is_set():
                self.notices.received.clear()
                return True
        return False

    async def _pause(self, remaining_s: float) -> None:
        if self._listener is None or self._listener.is_closed():
            await asyncio.sleep(min(remaining_s, POLL_MS / 1_000))
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(remaining_s):
                await self.notices.received.wait()

    # The listener

    async def _listen(self) -> None:
        """Open the LISTEN connection, unless listening is disabled."""
        settings = self._connections.settings
        if settings.listen_url is None:
            return
        self._listener = None
        self._listener = await connect_listener(
            settings, settings.listen_url, self._channel, self._on_notification
        )
        self._listener.add_termination_listener(lambda _: self.notices.mark_lost())

    def _has_lost_listener(self) -> bool:
        if self._connections.settings.listen_url is None:
            return False
        return self._listener is None or self._listener.is_closed()

    def _check_listener(self) -> None:
        """Start a background task that pings the listener and replaces it if it does not respond."""
        if self._reconnecting is None:
            self._reconnecting = asyncio.create_task(self._replace_listener(), name="flowfabric listen")

    async def _replace_listener(self) -> None:
        try:
            if not await self._ping():
                await self._listen()
        except errors.StoreError as error:
            _logger.warning(
                "cannot listen for changes by other processes, so the store is polling instead: %s", error
            )
            await asyncio.sleep(LISTEN_AGAIN_S)
        finally:
            self._reconnecting = None

    async def _ping(self) -> bool:
        listener = self._listener
        if listener is None or listener.is_closed():
            return False
        try:
            await listener.execute("SELECT 1", timeout=LISTEN_AGAIN_S)
        except DRIVER_ERRORS:
            listener.terminate()
            return False
        return True

    def _on_notification(self, _connection: Any, _process: int, _channel: str, notice: str) -> None:
        self.notices.receive(notice)


def channel_of(schema: str) -> str:
    """Return the name of the notification channel for commits to a schema."""
    return f"{schema}_changed"
