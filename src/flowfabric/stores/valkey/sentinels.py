"""Discovery of the primary through Valkey Sentinel, including after a failover.

The Sentinels are polled for as long as the store is open, not only after an error. A replaced primary that is
still running accepts writes until a Sentinel reconfigures it, and all those writes are lost. While no
Sentinel replies, the known primary stays in use.
"""

import asyncio
import logging
from typing import Final, NamedTuple

import msgspec
from hiredis import ReplyError

from flowfabric import errors
from flowfabric.stores.valkey.errors import checked
from flowfabric.stores.valkey.server import Address, Server
from flowfabric.stores.valkey.settings import Settings

POLL_S: Final = 0.25
RETRY_S: Final = 1.0
"""The pause after a failed Sentinel poll.

It is longer than ``POLL_S``, because each reconnection costs a TLS handshake.
"""
REPLY_MS_MAX: Final = 5_000
"""The timeout after which a Sentinel counts as unreachable and its last report is discarded."""
STARTUP_WAIT_S: Final = 0.5
"""How long to wait for the other Sentinels at start-up, since the first reply may be out of date."""

_logger = logging.getLogger("flowfabric.stores")


class Report(NamedTuple):
    """One Sentinel's report of the primary's address and epoch. Each failover increases the epoch."""

    epoch: int
    address: Address


class Sentinels:
    """Tracks the primary reported by the Sentinel with the highest configuration epoch."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._primary: Server | None = None
        self._epoch = 0
        self._reports: dict[Address, Report | errors.StoreError] = {}
        self._polls: dict[Server, asyncio.Task[None]] = {}
        self._started = asyncio.Event()

    async def primary(self) -> Server:
        """Return the current primary. The first call starts the polling.

        Raises:
            StoreError: no Sentinel has reported a primary yet.
        """
        if self._primary is None:
            if not self._polls:
                self._start()
            await self._started.wait()
        if self._primary is None:
            failures = [error for error in self._reports.values() if isinstance(error, errors.StoreError)]
            # Prefer a non-retryable error, which is more informative than an unreachable Sentinel.
            closed = errors.StoreUnreachable(f"the store {self._settings.label} was closed.")
            raise min(failures, key=lambda error: error.retryable, default=closed)
        return self._primary

    def close(self) -> None:
        """Stop polling and close all connections."""
        for sentinel, poll in self._polls.items():
            poll.cancel()
            sentinel.close()
        if self._primary is not None:
            self._primary.close()
        self._primary, self._epoch, self._reports, self._polls = None, 0, {}, {}
        self._started.set()

    def _start(self) -> None:
        settings = self._settings
        self._started = asyncio.Event()
        for host, port in dict.fromkeys([(settings.host, settings.port), *settings.seeds]):
            sentinel = Server(
                msgspec.structs.replace(
                    settings,
                    host=host,
                    port=port,
                    database=0,
                    username=settings.sentinel_username,
                    password=settings.sentinel_password,
                    password_source=None,
                    timeout_ms=min(settings.timeout_ms, REPLY_MS_MAX),
                )
            )
            self._polls[sentinel] = asyncio.create_task(self._poll(sentinel), name="flowfabric poll sentinel")

    async def _poll(self, sentinel: Server) -> None:
        """Poll one Sentinel forever.

        Each Sentinel is polled in its own task, so that a hung Sentinel does not delay the others.
        """
        loop = asyncio.get_running_loop()
        first_asked_at = loop.time()
        while True:
            try:
                self._reports[sentinel.address] = await _report_of(sentinel)
            except errors.StoreError as error:
                self._reports[sentinel.address] = error
            have_all_answered = len(self._reports) == len(self._polls)
            if have_all_answered or loop.time() - first_asked_at >= STARTUP_WAIT_S:
                self._follow_reports()
            if have_all_answered or self._primary is not None:
                self._started.set()
            await asyncio.sleep(POLL_S if isinstance(self._reports[sentinel.address], Report) else RETRY_S)

    def _follow_reports(self) -> None:
        current = self._primary
        reports = [report for report in self._reports.values() if isinstance(report, Report)]
        if not reports:
            return
        current_address = None if current is None else current.address
        epoch, (host, port) = max(
            reports, key=lambda report: (report.epoch, report.address == current_address)
        )
        # Ignore a report with a lower epoch, which probably comes from a Sentinel that missed a failover.
        # Accept it only if the current primary has failed, since the Sentinels may have been reinstalled.
        if current is not None and epoch < self._epoch and not current.has_failed:
            return
        self._epoch = epoch
        if (host, port) == current_address:
            return
        self._primary = Server(msgspec.structs.replace(self._settings, host=host, port=port, primary=None))
        if current is not None:
            _logger.warning("%s has a new primary: %s:%d", self._settings.label, host, port)
            # Close the connections to the old primary, so that commands in flight fail now instead of timing
            # out.
            current.close()


async def _report_of(sentinel: Server) -> Report:
    """Query a Sentinel for the primary's address and epoch.

    The address is taken from ``GET-MASTER-ADDR-BY-NAME``, because during a failover ``SENTINEL MASTER`` still
    reports the old address.
    """
    name, label = sentinel.settings.primary or "", sentinel.settings.label
    replies = await sentinel.send(
        [("SENTINEL", "MASTER", name), ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", name)]
    )
    if replies[1] is None:
        raise errors.StoreUnusable(
            f"{label} monitors no primary named {name!r}. Set ?primary= to the name in the Sentinel's "
            "`sentinel monitor` setting."
        )
    if any(isinstance(reply, ReplyError) and str(reply).startswith("NOPERM") for reply in replies):
        raise errors.StoreUnusable(
            f"{label} answered NOPERM. Allow the Sentinel user to run sentinel|master and "
            "sentinel|get-master-addr-by-name."
        )
    fields, (host, port) = checked(replies, label)
    details = dict(zip(fields[::2], fields[1::2], strict=True))
    return Report(int(details[b"config-epoch"]), (host.decode(), int(port)))
