"""A worker's health probes: ``/healthz`` for restarting it, and ``/readyz`` for counting on it.

Threads answer them, so that a blocked event loop gets an answer too. A restart does not mend an outage, so a
worker that cannot claim is unhealthy only while the store answers its other commands. A restart may bring a
new password, so a worker whose logins are refused is unhealthy too.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Final
from wsgiref.types import StartResponse, WSGIEnvironment

from flowfabric.engine.engine import Engine
from flowfabric.errors import Unauthorized
from flowfabric.observability.listener import listening
from flowfabric.stores.base import Commit
from flowfabric.stores.connection_faults import is_refused_login
from flowfabric.worker.claims import STUCK, ClaimState
lazy from flowfabric.engine.interface import AnyEngine

TICK_S_MAX: Final = 0.25
ANSWER_S_MAX: Final = 5.0
"""How long the store or the event loop may take to respond before the worker is not ready.

It is also the interval between tests of the store.
"""


class Health:
    """The health of one worker.

    Args:
        engine: the worker's engine.
        claims: the state of the worker's claim loop.
        lease_s: the length of a lease. The shorter times are at most a quarter of it, so that an outage is
            recognised before a hanging claim counts against the worker.
        write: a function that sends a harmless write to the store, on the same path as a claim.
        obstacle: a function that returns why the worker has paused its claims, or None. It is called in the
            event loop.
    """

    def __init__(
        self,
        engine: AnyEngine,
        claims: ClaimState,
        lease_s: float,
        write: Callable[[], Awaitable[object]],
        obstacle: Callable[[], str | None],
    ) -> None:
        self._claims, self._write, self._find_obstacle = claims, write, obstacle
        self._commit_listeners = engine.commit_listeners if isinstance(engine, Engine) else []
        self._lease_s = lease_s
        self._tick_s = min(TICK_S_MAX, lease_s / 20)
        self._answer_s = min(ANSWER_S_MAX, lease_s / 4)
        self._obstacle: str | None = None
        self._ticked_at = time.monotonic()
        self._can_write = False
        self._failed_at = float("-inf")
        """When a test of the store last failed."""
        self._refused_since: float | None = None
        """Since when every test of the store has met a refused login and no commit has succeeded, or None."""

    @contextmanager
    def served_at(self, address: str) -> Iterator[None]:
        """Answer probes at ``host:port`` during the block.

        Raises:
            InvalidInput: the address cannot be bound.
        """
        with listening(address, self._answer, setting="health_listen"):
            watches = [
                asyncio.create_task(watch(), name="flowfabric health")
                for watch in (self._watch_loop, self._watch_store)
            ]
            self._commit_listeners.append(self._note_commit)
            try:
                yield
            finally:
                self._commit_listeners.remove(self._note_commit)
                for task in watches:
                    task.cancel()

    def why_unhealthy(self) -> str | None:
        """Return why the worker should be restarted, or None."""
        now = time.monotonic()
        if now - self._ticked_at >= self._lease_s:
            return "the event loop is blocked"
        if (refused_since := self._refused_since) is not None and now - refused_since >= self._lease_s:
            return "the store refuses the worker's logins"
        for since, reason in (
            (self._claims.asked_at, "a claim hangs although the store answers"),
            (self._claims.stuck_since, STUCK),
        ):
            if since is not None and now - max(since, self._failed_at) >= self._lease_s:
                return reason
        return None

    def why_unready(self) -> str | None:
        """Return why the worker cannot claim, or None. Being busy with live runs is not such a reason."""
        now, claims = time.monotonic(), self._claims
        asked_at, stuck_since = claims.asked_at, claims.stuck_since
        if claims.has_ended:
            return "the worker is stopping"
        if now - self._ticked_at >= self._answer_s:
            return "the event loop is blocked"
        if not claims.has_succeeded:
            return "no claim has succeeded yet"
        if claims.is_failing or (asked_at is not None and now - asked_at >= self._answer_s):
            return "claims fail or are not answered"
        if not self._can_write:
            return "the store accepts no writes"
        if stuck_since is not None and now - stuck_since >= self._answer_s:
            return STUCK
        return self._obstacle

    async def _watch_loop(self) -> None:
        while True:
            self._ticked_at, self._obstacle = time.monotonic(), self._find_obstacle()
            await asyncio.sleep(self._tick_s)

    async def _watch_store(self) -> None:
        """Test the store regularly, because a full worker sends no claims, and an idle one only reads."""
        while True:
            try:
                async with asyncio.timeout(self._answer_s):
                    await self._write()
            except Exception as error:  # noqa: BLE001 - the probes report it, and claims and renewals log it
                self._can_write, self._failed_at = False, time.monotonic()
                is_refused = is_refused_login(error) or isinstance(error, Unauthorized)  # by a server
                self._refused_since = (self._refused_since or self._failed_at) if is_refused else None
            else:
                self._can_write, self._refused_since = True, None
            await asyncio.sleep(self._answer_s if self._can_write else self._answer_s / 5)

    def _note_commit(self, _commit: Commit) -> None:
        """Keep the worker healthy while its runs make progress on other servers of a cluster."""
        self._refused_since = None

    def _answer(self, environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        probe = {"/healthz": self.why_unhealthy, "/readyz": self.why_unready}.get(environ["PATH_INFO"])
        method = environ["REQUEST_METHOD"]
        if probe is None or method not in ("GET", "HEAD"):
            status, text = HTTPStatus.NOT_FOUND, "use GET /healthz or GET /readyz"
        else:
            reason = probe()
            status, text = (HTTPStatus.SERVICE_UNAVAILABLE, reason) if reason else (HTTPStatus.OK, "ok")
        body = f"{text}\n".encode()
        headers = [("Content-Type", "text/plain; charset=utf-8"), ("Content-Length", str(len(body)))]
        start_response(f"{status.value} {status.phrase}", headers)
        return [] if method == "HEAD" else [body]
