"""Finding the primary through Valkey Sentinel, and following it in a failover.

The Sentinels are polled for as long as the store is open, not only after an error: a replaced primary that
still runs accepts writes until a Sentinel reconfigures it, and all of those are lost. While no Sentinel
answers, the known primary stays in use.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from hiredis import ReplyError

from flowfabric import errors
from flowfabric.stores.valkey.errors import checked
from flowfabric.stores.valkey.server import Address, Server

if TYPE_CHECKING:
    from flowfabric.stores.valkey.settings import Settings

POLL_S: Final = 0.25
RETRY_S: Final = 1.0
"""The pause after a failure: each new connection costs a TLS handshake."""
ANSWER_MS_MAX: Final = 5_000
"""After this time a Sentinel counts as unreachable, and its report is forgotten."""
OPINION_S: Final = 0.5
"""How long the others are waited for at the start, once one has answered. That one may be out of date."""

_logger = logging.getLogger("flowfabric.stores")


class Report(NamedTuple):
    """Where a Sentinel says that the primary is. Each failover raises the epoch."""

    epoch: int
    address: Address


class Sentinels:
    """The primary that the best-informed Sentinel names."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._primary: Server | None = None
        self._epoch = 0
        self._reports: dict[Address, Report | errors.StoreError] = {}
        self._polls: dict[Server, asyncio.Task[None]] = {}
        self._started = asyncio.Event()

    async def primary(self) -> Server:
        """The current primary. The first call starts the polling.

        Raises:
            StoreError: no Sentinel has named one yet.
        """
        if self._primary is None:
            if not self._polls:
                self._start()
            await self._started.wait()
        if self._primary is None:
            faults = [fault for fault in self._reports.values() if isinstance(fault, errors.StoreError)]
            # A refusal tells more than a Sentinel that is down.
            closed = errors.StoreUnreachable(f"the store {self._settings.place} was closed.")
            raise min(faults, key=lambda fault: fault.retryable, default=closed)
        return self._primary

    def close(self) -> None:
        """Stop polling and give all connections up."""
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
                    timeout_ms=min(settings.timeout_ms, ANSWER_MS_MAX),
                )
            )
            self._polls[sentinel] = asyncio.create_task(self._poll(sentinel), name="flowfabric poll sentinel")

    async def _poll(self, sentinel: Server) -> None:
        """Each Sentinel has a task of its own, so that one that hangs delays no other."""
        loop = asyncio.get_running_loop()
        first_asked_at = loop.time()
        while True:
            try:
                self._reports[sentinel.address] = await _report_of(sentinel)
            except errors.StoreError as fault:
                self._reports[sentinel.address] = fault
            have_all_answered = len(self._reports) == len(self._polls)
            if have_all_answered or loop.time() - first_asked_at >= OPINION_S:
                self._follow_reports()
            if have_all_answered or self._primary is not None:
                self._started.set()
            await asyncio.sleep(POLL_S if isinstance(self._reports[sentinel.address], Report) else RETRY_S)

    def _follow_reports(self) -> None:
        current = self._primary
        reports = [report for report in self._reports.values() if isinstance(report, Report)]
        if not reports:
            return
        here = None if current is None else current.address
        epoch, (host, port) = max(reports, key=lambda report: (report.epoch, report.address == here))
        # A lower epoch comes from a Sentinel that missed a failover, or from Sentinels that were set up anew.
        if current is not None and epoch < self._epoch and not current.has_failed:
            return
        self._epoch = epoch
        if (host, port) == here:
            return
        self._primary = Server(msgspec.structs.replace(self._settings, host=host, port=port, primary=None))
        if current is not None:
            _logger.warning("%s has a new primary: %s:%d", self._settings.place, host, port)
            current.close()  # what is in flight fails now, and not when the time is over


async def _report_of(sentinel: Server) -> Report:
    """Ask a Sentinel. During a failover, only the second command already names the promoted replica."""
    name, place = sentinel.settings.primary or "", sentinel.settings.place
    replies = await sentinel.send(
        [("SENTINEL", "MASTER", name), ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", name)]
    )
    if replies[1] is None:
        raise errors.StoreUnusable(
            f"{place} monitors no primary named {name!r}. Set ?primary= to the name in `sentinel monitor`."
        )
    if any(isinstance(reply, ReplyError) and str(reply).startswith("NOPERM") for reply in replies):
        raise errors.StoreUnusable(
            f"{place} answered NOPERM. Allow its user sentinel|master and sentinel|get-master-addr-by-name."
        )
    fields, (host, port) = checked(replies, place)
    described = dict(zip(fields[::2], fields[1::2], strict=True))
    return Report(int(described[b"config-epoch"]), (host.decode(), int(port)))
