"""The progress reports of running steps, which are stored while the steps go on.

A newer report replaces one that has not been sent. Every other command under the lease waits for the latest,
so no frame, result or outcome overtakes it.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.executions import UpdateProgressArgs
from flowfabric.reruns.calls import engine_code
from flowfabric.reruns.interrupts import Interrupt

INTERVAL_S: Final = 0.1
"""The time from sending one report to sending the next, unless another command is waiting."""
WAIT_S: Final = 0.05
"""The longest time that a step waits for a report that follows a pause."""


class ProgressBuffer:
    """The unsent progress under one lease.

    Args:
        send: a function that stores a report, and outlasts an outage.

    Attributes:
        is_refused: whether the store has refused a report. Later ones must be sent directly, so that their
            callers get the error.
    """

    is_refused = False

    def __init__(self, send: Callable[[UpdateProgressArgs], Awaitable[object]]) -> None:
        self._send = send
        self._latest: UpdateProgressArgs | None = None
        self._stored: asyncio.Future[None] | None = None
        """The future that ends when the latest report is stored or refused."""
        self._sending: asyncio.Task[None] | None = None
        self._is_awaited = asyncio.Event()
        self._added_at = -math.inf

    async def add(self, report: UpdateProgressArgs) -> None:
        """Store a report soon. The fields that it omits keep their values.

        A step that reports seldom may go on to block the event loop, so it waits briefly for the store.
        """
        loop = asyncio.get_running_loop()
        if (earlier := self._latest) is not None:
            if report.progress_pct is None:
                report = replace(report, progress_pct=earlier.progress_pct)
            if report.progress_message is None:
                report = replace(report, progress_message=earlier.progress_message)
        else:
            self._stored = loop.create_future()
        self._latest = report
        if self._sending is None:
            with engine_code():
                self._sending = asyncio.create_task(self._send_all(), name="flowfabric progress")
        if loop.time() - self._added_at >= INTERVAL_S:
            assert self._stored is not None
            self._is_awaited.set()
            with engine_code():
                await asyncio.wait([self._stored], timeout=WAIT_S)
        self._added_at = loop.time()
        await asyncio.sleep(0)  # A step that awaits nothing else must not keep its reports from being sent.

    async def flush(self) -> None:
        """Wait until the reports so far are stored or refused, however many follow them."""
        if self._stored is not None and not self._stored.done():
            if self._latest is not None:
                self._is_awaited.set()
            await asyncio.shield(self._stored)

    async def _send_all(self) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(0)  # An eager task must not end before it is stored in `_sending`.
        try:
            while (report := self._latest) is not None:
                stored, self._latest, next_at = self._stored, None, loop.time() + INTERVAL_S
                self._is_awaited.clear()
                try:
                    await self._send(report)
                except Exception, Interrupt:  # noqa: BLE001 - the next command meets the same error
                    self.is_refused = True
                finally:
                    assert stored is not None
                    stored.set_result(None)
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(next_at):
                        await self._is_awaited.wait()
        finally:
            self._sending = None
