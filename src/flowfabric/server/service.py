"""What all requests of one server share: the engine, the options, the permits, and its end."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

from flowfabric.engine.notifications.topics import EVENTS
from flowfabric.server.auth import Grant, Tokens
from flowfabric.server.options import ServerOptions
from flowfabric.server.problems import access_ended, refused
from flowfabric.server.readiness import CommitCheck
from flowfabric.server.sites import Site
from flowfabric.server.slots import ConcurrencyLimit, Slot, Tenant

if TYPE_CHECKING:
    from collections.abc import Coroutine, Iterator
    from typing import Any

    from flowfabric.engine.duties import Scanners
    from flowfabric.engine.engine import Engine
    from flowfabric.engine.notifications.notifier import Notifier
    from flowfabric.observability.exporter import Exposed
    from flowfabric.observability.tracing import Tracing
    from flowfabric.server.auth import Principal

T = TypeVar("T")


class Changes:
    """Tells clients that something may have changed, without saying what.

    A mark is valid for one server process; a mark of another one says «look again» at once.
    """

    def __init__(self, notifier: Notifier) -> None:
        self._notifier = notifier
        self._origin = secrets.token_hex(4)
        self._count = 0
        self._counting: asyncio.Task[None] | None = None

    async def next(self, after: str | None, wait_ms: int) -> str:
        """The newest mark, as soon as it differs from ``after`` or the time is over."""
        if self._counting is None or self._counting.done():
            self._counting = asyncio.create_task(self._keep_counting(), name="flowfabric changes")
            await asyncio.sleep(0)
        if after == self._mark:
            with self._notifier.subscribe(EVENTS) as news:
                await news.wait(wait_ms)
            await asyncio.sleep(0)
        return self._mark

    @property
    def _mark(self) -> str:
        return f"{self._origin}-{self._count}"

    async def _keep_counting(self) -> None:
        with self._notifier.subscribe(EVENTS) as news:
            while not self._notifier.closed:
                await news.wait(None)
                self._count += 1

    def close(self) -> None:
        """Stop counting."""
        if self._counting is not None:
            self._counting.cancel()


class Service:
    """One server's shared state. It is made before the first request and ends after the last."""

    def __init__(
        self,
        engine: Engine,
        options: ServerOptions,
        *,
        scanners: Scanners | None = None,
        watched: Exposed | None = None,
        tracing: Tracing | None = None,
    ) -> None:
        self.engine = engine
        self.options = options
        self.tokens = Tokens(options.tokens)
        self.site = Site(options)
        self.commits = CommitCheck(engine)
        self.scanners = scanners
        self.watched = watched
        self.tracing = tracing
        self.changes = Changes(engine.notifier)
        self.waiting = 0
        """How many requests wait for something to happen."""
        self._requests = ConcurrencyLimit("requests", each=options.requests_per_namespace_max)
        self._waits = ConcurrencyLimit(
            "waiting requests", each=options.waits_per_namespace_max, most=options.waits_max
        )
        self._streams = ConcurrencyLimit("stream_ops calls", most=options.streams_max)
        self.live_streams = ConcurrencyLimit("live streams", most=options.live_max)
        self._exclusive: set[str] = set()
        self._closing = asyncio.Event()
        self._level_promised = engine.durability.level if engine.durability is not None else ""

    def missing(self) -> str | None:
        """What this server promised at its start and cannot keep now; None if it keeps everything."""
        durability = self.engine.durability
        if durability is None or durability.level < self._level_promised:
            return "the store's durability is lower than when the server started"
        stalled = [] if self.scanners is None else self.scanners.stalled()
        return f"background duties have stalled: {', '.join(stalled)}" if stalled else None

    @property
    def closing(self) -> bool:
        """True from the moment the server takes no more requests."""
        return self._closing.is_set()

    def close(self) -> None:
        """End every request that only waits."""
        self._closing.set()
        self.changes.close()
        self.commits.close()

    @property
    def live(self) -> int:
        """How many clients follow what happens."""
        return self.live_streams.taken

    def slot_for(self, principal: Principal) -> Slot:
        """The slot of a request; whoever asked for it gives it back.

        Raises:
            Refused: the principal's tenant has its share of requests.
        """
        return Slot(Tenant.of(principal), self._requests, self._waits)

    @contextmanager
    def stream_permit(self, tenant: Tenant) -> Iterator[None]:
        """A slot among the stream operations.

        Raises:
            Refused: all are taken, the tenant has its share, or the server is shutting down.
        """
        self.require_open()
        self._streams.require(tenant)
        with self._streams.taking(tenant):
            yield

    @contextmanager
    def interruptions(self, grant: Grant | None) -> Iterator[list[asyncio.Future[Any]]]:
        """Futures for what ends a waiting request: the server's shutdown, and the end of its token."""
        ends: list[asyncio.Future[Any]] = [asyncio.ensure_future(self._closing.wait())]
        if grant is not None:
            ends.append(asyncio.ensure_future(self.tokens.until_ended(grant)))
        try:
            yield ends
        finally:
            for end in ends:
                end.cancel()

    @contextmanager
    def exclusive(self, what: str, **told: str) -> Iterator[None]:
        """The only slot for calls of one kind, such as audits, which read a whole store.

        Args:
            what: the kind of call.
            told: further fields of the refusal.

        Raises:
            Refused: one is going on.
        """
        if what in self._exclusive:
            message = f"too many concurrent {what} calls (server max: 1); retry with backoff"
            raise refused(429, message, **told, retryable=True)
        self._exclusive.add(what)
        try:
            yield
        finally:
            self._exclusive.remove(what)

    async def until_closing(self, work: Coroutine[Any, Any, T], grant: Grant | None = None) -> T:
        """Await a coroutine, unless the server stops or the request's token ends first.

        Raises:
            Refused: the server is shutting down, or the token has ended.
        """
        working = asyncio.ensure_future(work)
        self.waiting += 1
        try:
            with self.interruptions(grant) as ends:
                await asyncio.wait([working, *ends], return_when=asyncio.FIRST_COMPLETED)
            if working.done() and self.tokens.holds(grant):
                return working.result()
            self.require_open()
            raise access_ended()
        finally:
            self.waiting -= 1
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)

    def require_open(self) -> None:
        """Refuse a request, with 503, once the server is shutting down."""
        if self.closing:
            raise refused(503, "shutting down", kind="unavailable", retryable=False)
