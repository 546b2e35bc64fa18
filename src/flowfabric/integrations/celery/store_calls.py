"""Blocking calls of a FlowFabric app from any thread, since ``delay`` is called everywhere and never awaited.

Nobody wraps ``delay`` in ``with ff:``, so the first call opens the store, and it stays open.
"""

# ruff: noqa: SLF001 - neither kind of app offers this to users

from __future__ import annotations

import asyncio
import logging
import os
import threading
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from flowfabric import sync
from flowfabric.client.sync.portal import Portal
from flowfabric.engine.event_loop import OwnerLoop, running_loop
from flowfabric.engine.outages import current_guard
from flowfabric.reruns.calls import engine_code
from flowfabric.util import platform
from flowfabric.util.addresses import scheme_of

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from flowfabric.app import FlowFabric
    from flowfabric.engine.interface import AnyEngine

    _Work = Callable[[], Coroutine[Any, Any, None]]

log = logging.getLogger("flowfabric")

FORK_WAIT_S: Final = 10.0
"""How long a fork waits for the calls of other threads."""
waiting_loop: Final[ContextVar[asyncio.AbstractEventLoop | None]] = ContextVar(
    "flowfabric_waiting_loop", default=None
)
"""The event loop that is blocked until the current thread has finished, if there is one."""


class StoreCalls:
    """The access to an async or sync app for code that cannot await.

    Attributes:
        app: the async app, or the one inside the sync app.
    """

    def __init__(self, ff: FlowFabric | sync.FlowFabric) -> None:
        self._sync = ff if isinstance(ff, sync.FlowFabric) else None
        self.app = ff._app if isinstance(ff, sync.FlowFabric) else ff
        if self._sync is not None:
            self._sync._starts_on_use = True
        self._portals: dict[int, Portal] = {}
        """An event loop for callers that block their own, by process id."""
        self._opened: AnyEngine | None = None
        self._starts = 0
        self._calls, self._calls_ended = 0, threading.Condition()
        self._unawaited: set[asyncio.Task[None]] = set()
        platform.register_at_fork(
            before=self._close_for_fork,
            after_in_parent=lambda: self._calls_ended.release(),  # noqa: PLW0108 - a child has another
            after_in_child=self._forget_calls,
        )

    @property
    def is_private(self) -> bool:
        """Whether the store cannot be opened a second time, as one in memory or in a simulation."""
        return self.app._engines.simulated is not None or self.app._is_opened_once()

    def call(self, work: Callable[[AnyEngine], Coroutine[Any, Any, None]]) -> None:
        """Run a coroutine with a started engine, outside any journal, and wait for it.

        Only if the caller blocks the one event loop that has a private store, it runs after the return.
        """

        async def run() -> None:
            current_guard.set(None)  # A task goes on after its run was cancelled, and may still send.
            with engine_code():
                await work(self.app.engine)

        async def open_and_run() -> None:
            if self._opened is None or self._opened is not self.app._engines.find():
                await self.app.start(scanners=False)
                self._opened, self._starts = self.app.engine, self._starts + 1
            await run()

        with self._calls_ended:
            self._calls += 1
        try:
            self._run_somewhere(run, open_and_run)
        finally:
            with self._calls_ended:
                self._calls -= 1
                self._calls_ended.notify_all()

    def _run_somewhere(self, run: _Work, open_and_run: _Work) -> None:
        blocked = running_loop() or waiting_loop.get()
        owner: OwnerLoop | None = getattr(self.app._engines.find(), "_owner", None)
        if blocked is None and owner is not None and owner.is_alive:
            owner.call(run)
        elif blocked is None and self._sync is not None:
            self._sync._keep_started()
            self._sync._portal.call(run)
        elif owner is not None and owner.loop is blocked and self.is_private:
            owner.loop.call_soon_threadsafe(self._start_unawaited, run)
        else:
            self._portal().call(open_and_run)

    def _close_for_fork(self) -> None:
        """Close a SQLite store that a first call has opened, because a child could not use it otherwise."""
        self._calls_ended.acquire()
        if scheme_of(self.app.url) != "sqlite" or self.is_private:
            return
        self._calls_ended.wait_for(lambda: not self._calls, FORK_WAIT_S)
        if self._sync is not None and self._sync._is_kept_started:
            with suppress(RuntimeError):  # The app's own event loop forks.
                self._sync._portal.require_outside()
                self._sync._stop_keeping()
        while self._starts:
            self._opened, self._starts = None, self._starts - 1
            self._portal().call(self.app.stop)

    def _forget_calls(self) -> None:
        self._calls, self._calls_ended = 0, threading.Condition()
        self._opened, self._starts = None, 0

    def _portal(self) -> Portal:
        portal = self._portals.get(os.getpid()) or self._portals.setdefault(os.getpid(), Portal())
        portal.keep_open()
        return portal

    def _start_unawaited(self, run: _Work) -> None:
        async def logged() -> None:
            try:
                await run()
            except Exception:
                log.exception("a call of Celery has failed after it had returned to its event loop")

        self._unawaited.add(task := asyncio.create_task(logged()))
        task.add_done_callback(self._unawaited.discard)
