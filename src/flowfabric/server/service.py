"""The state that all requests of a server share: the engine, options, concurrency limits and shutdown."""

import asyncio
import secrets
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from starlette.types import Scope

from flowfabric.core.topics import EVENTS
from flowfabric.errors import Unauthorized
from flowfabric.server.auth import Grant, Principal, SignedInUser, TokenEntry, Tokens, wall_clock_ms
from flowfabric.server.notices import RemoteWorkers, TopicHistory
from flowfabric.server.options import ServerOptions
from flowfabric.server.permits import ConcurrencyLimit, Permit, Tenant
from flowfabric.server.problems import access_ended, refused
from flowfabric.server.readiness import CommitCheck
from flowfabric.server.sites import Site
lazy from flowfabric.engine.duties import DutyRunner
lazy from flowfabric.engine.engine import Engine
lazy from flowfabric.engine.notifications.notifier import Notifier
lazy from flowfabric.observability.exporter import Exposed
lazy from flowfabric.observability.tracing import Tracing


class Changes:
    """A change counter that lets clients wait for any new event without seeing the event's content.

    Clients receive the counter's value as an opaque string, called a mark, and send it back to wait for the
    next change. A mark is valid only in the server process that issued it. A mark from another process is
    treated as out of date, so its client is notified of a change.
    """

    def __init__(self, notifier: Notifier) -> None:
        self._notifier = notifier
        self._origin = secrets.token_hex(4)
        self._count = 0
        self._counting: asyncio.Task[None] | None = None

    async def next(self, after: str | None, wait_ms: int) -> str:
        """Return the counter's current value as soon as it differs from ``after``, or after ``wait_ms``."""
        if self._counting is None or self._counting.done():
            self._counting = asyncio.create_task(self._keep_counting(), name="flowfabric changes")
            await asyncio.sleep(0)
        if after == self._mark:
            with self._notifier.subscribe(EVENTS) as subscription:
                await subscription.wait(wait_ms)
            await asyncio.sleep(0)
        return self._mark

    @property
    def _mark(self) -> str:
        return f"{self._origin}-{self._count}"

    async def _keep_counting(self) -> None:
        with self._notifier.subscribe(EVENTS) as subscription:
            while not self._notifier.closed:
                await subscription.wait(None)
                self._count += 1

    def close(self) -> None:
        if self._counting is not None:
            self._counting.cancel()


class Service:
    """The shared state of one server, created before the first request and closed at shutdown."""

    def __init__(
        self,
        engine: Engine,
        options: ServerOptions,
        *,
        scanners: DutyRunner | None = None,
        watched: Exposed | None = None,
        tracing: Tracing | None = None,
    ) -> None:
        self.engine = engine
        self.options = options
        self.tokens = Tokens(options.tokens, options.users)
        self.site = Site(options)
        self.commits = CommitCheck(engine)
        self.scanners = scanners
        self.watched = watched
        self.tracing = tracing
        self.changes = Changes(engine.notifier)
        self.topics = TopicHistory(engine)
        self.remote_workers = RemoteWorkers(engine)
        self.waiting = 0
        """The number of requests that are currently long-polling or otherwise waiting."""
        self._requests = ConcurrencyLimit("requests", per_tenant=options.requests_per_namespace_max)
        self._waits = ConcurrencyLimit(
            "waiting requests", per_tenant=options.waits_per_namespace_max, total=options.waits_max
        )
        self._streams = ConcurrencyLimit("stream_ops calls", total=options.streams_max)
        self.live_streams = ConcurrencyLimit("live streams", total=options.live_max)
        self._exclusive: set[str] = set()
        self._closing = asyncio.Event()
        self._level_promised = engine.durability.level if engine.durability is not None else ""

    def missing(self) -> str | None:
        """Return why the server is degraded (reduced durability or stalled duties), or None if it is not."""
        durability = self.engine.durability
        if durability is None or durability.level < self._level_promised:
            return "the store's durability is lower than when the server started"
        stalled = [] if self.scanners is None else self.scanners.stalled()
        return f"background duties have stalled: {', '.join(stalled)}" if stalled else None

    @property
    def closing(self) -> bool:
        """Whether shutdown has begun."""
        return self._closing.is_set()

    def close(self) -> None:
        """Begin shutdown, which interrupts all waiting requests and live streams."""
        self._closing.set()
        self.changes.close()
        self.topics.close()
        self.remote_workers.close()
        self.commits.close()

    @property
    def live(self) -> int:
        """The number of open live streams."""
        return self.live_streams.taken

    def token_of(self, scope: Scope) -> TokenEntry | None:
        """Return the entry of a request's bearer token, or None if it has no valid one."""
        authorization = [value for name, value in scope["headers"] if name == b"authorization"]
        return self.tokens.entry_of(authorization, wall_clock_ms())

    def user_of(self, scope: Scope) -> SignedInUser | None:
        """Return the user whom the proxy has signed in, or None if there is none or a valid token decides.

        Raises:
            Refused: the proxy's headers are malformed.
            Unauthorized: the request comes from another origin, or no entry applies to the user.
        """
        proxy = self.options.proxy
        if proxy is None or self.token_of(scope) or (user := proxy.user_of(scope["headers"])) is None:
            return None
        self.site.require_named_origin(scope, dict(scope["headers"]))
        if (principal := self.tokens.principal_of_user(user)) is None:
            advice = "Ask its administrator for a [[user]] or [[group]] entry in the tokens file."
            if (listed := self.tokens.listed_spelling(user.name)) is not None:
                advice = (
                    f"The name differs only in case from the [[user]] entry {listed!r}. "
                    "Ask the administrator to write it in the tokens file as the proxy sends it."
                )
            raise Unauthorized(
                f"The user {user.name!r} has no access to this server. {advice} {proxy.describe_groups(user)}"
            )
        return SignedInUser(user, principal)

    def permit_for(self, principal: Principal) -> Permit:
        """Acquire a request permit for a principal. The caller must release it.

        Raises:
            Refused: the principal's tenant has reached its limit of concurrent requests.
        """
        return Permit(Tenant.of(principal), self._requests, self._waits)

    @contextmanager
    def stream_permit(self, tenant: Tenant) -> Iterator[None]:
        """Hold one of the permits for reading or tailing an attempt's stream.

        Raises:
            Refused: the server or the tenant has no free permit, or the server is shutting down.
        """
        self.require_open()
        self._streams.require(tenant)
        with self._streams.taking(tenant):
            yield

    @contextmanager
    def interruptions(self, grant: Grant | None) -> Iterator[list[asyncio.Future[Any]]]:
        """Yield futures that complete when the server shuts down or the request's token becomes invalid."""
        futures: list[asyncio.Future[Any]] = [asyncio.ensure_future(self._closing.wait())]
        if grant is not None:
            futures.append(asyncio.ensure_future(self.tokens.until_ended(grant)))
        try:
            yield futures
        finally:
            for future in futures:
                future.cancel()

    @contextmanager
    def exclusive(self, name: str, **error_fields: str) -> Iterator[None]:
        """Reject concurrent calls with the same ``name`` while the block runs.

        This protects the server from expensive calls, such as audits of the whole store.

        Args:
            name: the name of the call, which also appears in the error message.
            error_fields: extra fields for the error response.

        Raises:
            Refused: another call with this name is in progress.
        """
        if name in self._exclusive:
            message = f"too many concurrent {name} calls (server max: 1); retry with backoff"
            raise refused(429, message, **error_fields, retryable=True)
        self._exclusive.add(name)
        try:
            yield
        finally:
            self._exclusive.remove(name)

    async def until_closing[T](self, work: Coroutine[Any, Any, T], grant: Grant | None = None) -> T:
        """Await a coroutine, cancelling it if the server stops or the request's token becomes invalid.

        Raises:
            Refused: the server is shutting down, or the token is no longer valid.
        """
        task = asyncio.ensure_future(work)
        self.waiting += 1
        try:
            with self.interruptions(grant) as interruptions:
                await asyncio.wait([task, *interruptions], return_when=asyncio.FIRST_COMPLETED)
            if task.done() and self.tokens.holds(grant):
                return task.result()
            self.require_open()
            raise access_ended(grant)
        finally:
            self.waiting -= 1
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def require_open(self) -> None:
        """Raise ``Refused`` with status 503 if the server is shutting down."""
        if self.closing:
            raise refused(503, "shutting down", kind="unavailable", retryable=False)
