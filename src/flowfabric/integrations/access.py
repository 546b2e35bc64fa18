"""The integrations' only access to the inner parts of an app, whether it is async or sync.

A framework calls the app from any thread and never inside ``with ff:``, so its first call opens the store,
which then stays open.
"""

# ruff: noqa: SLF001 - neither kind of app offers this to users

import threading
from asyncio import AbstractEventLoop
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from typing import Any, Final

from flowfabric import sync
from flowfabric.app import FlowFabric
from flowfabric.client.runs import Run
from flowfabric.client.sync.app_loop import AppLoop
from flowfabric.client.sync.portal import INSIDE, Each
from flowfabric.engine.event_loop import running_loop
from flowfabric.handlers import Handler
from flowfabric.handlers.dependencies import app_dependencies
from flowfabric.util import platform
from flowfabric.util.addresses import scheme_of
from flowfabric.util.forks import after_fork, is_uwsgi_master, notice_fork
from flowfabric.util.user_warnings import WarningLog
from flowfabric.worker.extensions import WorkerExtension

FORK_WAIT_S: Final = 10.0
"""How long a fork waits for the calls of other threads."""
_waiting_loop: Final[ContextVar[AbstractEventLoop | None]] = ContextVar("flowfabric_waiting", default=None)
"""The event loop that is blocked until the current thread has finished, if there is one."""


def access_to(ff: FlowFabric | sync.FlowFabric) -> AppAccess:
    """Return an app's access, which all its integrations share."""
    found: AppAccess = vars(ff).get("_access") or vars(ff).setdefault("_access", AppAccess(ff))
    return found


def blocking_iterator[T](run: sync.Run[Any], source: AsyncGenerator[T]) -> Iterator[T]:
    """Iterate over an async generator in the event loop of a sync run's app, and close it afterwards."""
    with Each(run._portal, source) as items:
        yield from items


def call_outside_loop(function: Callable[[], None]) -> None:
    """Call a function that may use an app, in another thread if this one runs an event loop."""
    if (loop := running_loop()) is None:
        function()
        return
    context = copy_context()
    context.run(_waiting_loop.set, loop)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(context.run, function).result()


class AppAccess:
    """Blocking calls of an app from any thread, and those of its parts that are not public.

    Attributes:
        app: the async app, or the one inside the sync app.
        carried: its carried variables.
        codecs: its codecs, or None.
        submissions: the builder of its submissions, for those that are sent later or repeatedly.
    """

    def __init__(self, ff: FlowFabric | sync.FlowFabric) -> None:
        self.app = app = ff._app if isinstance(ff, sync.FlowFabric) else ff
        self.carried, self.codecs, self.submissions = app._carried, app._codecs, app._submissions
        self._engines = app._engines
        self._spare_loop = AppLoop(self._engines)
        """The loop for callers that block an event loop, and whose engine no ``with`` block shares."""
        self._loop = ff._loop if isinstance(ff, sync.FlowFabric) else self._spare_loop
        self._calls, self._calls_ended = 0, threading.Condition()
        self._closes_for_forks = False

    def call[T](self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine while the app is started, and wait for it. Open the store if that is needed.

        Raises:
            RuntimeError: the caller blocks the only loop that has the store, as in an async ``on_start``.
        """
        notice_fork()
        blocked, owner = _blocked_loop(), self._engines.owner()
        # Two of the program's loops that each have an engine could end up waiting for each other.
        if blocked is not None and not (self.is_private or self._engines.is_kept_open()):
            owner = None
        if owner is not None and owner.loop is blocked:
            raise RuntimeError(INSIDE)
        with self._calls_ended:
            self._calls += 1
        try:
            if owner is not None:
                return owner.call(make)
            loop = self._loop if blocked is None else self._spare_loop
            loop.keep_started()
            return loop.portal.call(make)
        finally:
            with self._calls_ended:
                self._calls -= 1
                self._calls_ended.notify_all()
                if self._closes_for_forks and is_uwsgi_master() and not (self._calls or self.is_private):
                    with suppress(RuntimeError):  # The caller is the app's own event loop.
                        self.close()

    def blocked_store_loop(self) -> AbstractEventLoop | None:
        """Return the event loop that the caller blocks, if it has a private store."""
        if (blocked := _blocked_loop()) is None or not self.is_private:
            return None
        owner = self._engines.owner()
        return blocked if owner is not None and owner.loop is blocked else None

    def open_on_first_use(self) -> None:
        """Let the sync app's own methods open the store too."""
        self._loop.starts_on_use = True

    def open(self) -> None:
        """Open the store until ``close``, even if the ``with`` block that has opened it ends."""
        self._loop.keep_started()

    def close(self) -> None:
        """Close the store, unless the program has started the app itself."""
        self._spare_loop.stop_keeping()
        self._loop.stop_keeping()

    def close_for_forks(self) -> None:
        """From now on, close a SQLite store before each fork, because a child could not use it otherwise.

        uWSGI's master closes any store after each call. It does not announce its forks, and a child hangs if
        the app's thread held the interpreter's lock at that moment.
        """
        if not self._closes_for_forks:
            self._closes_for_forks = True
            platform.register_at_fork(
                before=self._close_for_fork,
                after_in_parent=lambda: self._calls_ended.release(),  # noqa: PLW0108 - a child has another
            )
            after_fork(self._forget_calls)

    @property
    def is_simulated(self) -> bool:
        """Whether the app is in a simulation, which has a store of its own."""
        return self._engines.simulated is not None

    @property
    def is_private(self) -> bool:
        """Whether the store cannot be opened a second time, as one in memory or in a simulation."""
        return self.is_simulated or self.app._is_opened_once()

    @property
    def warnings(self) -> WarningLog:
        """The app's log of warnings, which a simulation replaces."""
        return self.app._warnings

    def configure(self, *, strict: bool | None, ignore_warnings: tuple[str, ...]) -> None:
        """Apply a framework's settings for these options of the app."""
        if strict is not None:
            self.app._strict = strict
        self.warnings.ignore(ignore_warnings)

    def add_extension(self, name: str, extension: WorkerExtension) -> None:
        """Extend the app's workers, in place of an earlier extension of this name."""
        self.app._extensions[name] = extension

    def add_first_dependency(self, dependency: Any) -> None:
        """Open a ``Depends(...)`` around every handler, before all other dependencies."""
        self.app._dependencies = app_dependencies([dependency]) + self.app._dependencies

    def new_run[SomeRun: Run[Any]](
        self, kind: type[SomeRun], handler: Handler[..., Any] | str, run_id: str | None
    ) -> SomeRun:
        """Create the handle of a run that is yet to be submitted."""
        app, result_type = self.app, self.submissions.result_type(handler)
        return kind(
            app._engine_of_runs, run_id, app.namespace, result_type=result_type, handlers=app.handlers
        )

    def blocking[T](self, run: Run[T]) -> sync.Run[T]:
        """Return the sync handle of an async run."""
        return sync.Run(self._loop.portal, run)

    def _close_for_fork(self) -> None:
        notice_fork()
        self._calls_ended.acquire()
        if scheme_of(self.app.url) == "sqlite" and not self.is_private:
            self._calls_ended.wait_for(lambda: not self._calls, FORK_WAIT_S)
            with suppress(RuntimeError):  # The app's own event loop forks.
                self.close()

    def _forget_calls(self) -> None:
        self._calls, self._calls_ended = 0, threading.Condition()


def _blocked_loop() -> AbstractEventLoop | None:
    return running_loop() or _waiting_loop.get()
