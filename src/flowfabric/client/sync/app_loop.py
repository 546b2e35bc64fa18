"""The event loop in which an app runs for blocking callers, and the start that an app's first use makes.

The first call in a forked process restarts an app that was running. Other calls wait for either start.
"""

from collections.abc import Callable
from typing import Final

from flowfabric.client.sync.portal import Portal
lazy from flowfabric.client.engines import Engines

OPENING_WAIT_S: Final = 10.0
"""How long a call waits for ``on_start`` functions. It then proceeds, because they may be waiting for it."""


class AppLoop:
    """An event loop in a thread of its own, which runs while the app is started in it.

    Args:
        engines: the app's engines.
        find_users: a function that is called before a call finds the app stopped, and may still set
            ``starts_on_use``.

    Attributes:
        starts_on_use: whether a call starts the app if it is not running, since a framework's view or task
            cannot use ``with``.
    """

    def __init__(self, engines: Engines, find_users: Callable[[], None] = lambda: None) -> None:
        self.portal = Portal(self._before_call)
        self.starts_on_use = self._is_kept = self._is_opening = False
        self._engines, self._find_users = engines, find_users

    def start(self, *, scanners: bool = True) -> None:
        """Start the loop and the app, or count a further use of them."""
        loop = self.portal.open()
        try:
            self.portal.require_outside()
            loop.call(lambda: self._engines.start(scanners=scanners))
        except BaseException:
            self.portal.close()
            raise
        self.portal.is_inherited = False

    def stop(self) -> None:
        """Undo one ``start``."""
        self.portal.require_outside()
        try:
            if self.portal.is_running and self.portal.has_users:
                self.portal.call(self._engines.stop)
        finally:
            self.portal.is_inherited = False
            self.portal.close()
            self._is_kept &= self.portal.has_users

    def start_if_first_use(self) -> None:
        """Start the app and keep it started, if this loop cannot reach it and ``starts_on_use``."""
        engines, lock = self._engines, self.portal.start_lock
        # Wait for another thread's first use, since this call may need the budgets of its `on_start`.
        if self._is_opening and not engines.is_kept_open() and lock.acquire(timeout=OPENING_WAIT_S):
            lock.release()
        if self.portal.is_open and engines.find() is not None:
            return
        with lock:
            is_unused = not self.portal.has_users
        if is_unused and not self.starts_on_use:
            self._find_users()
        if is_unused and self.starts_on_use:
            self.keep_started()

    def keep_started(self) -> None:
        """Start the app without background duties until ``stop_keeping``, unless that has been done."""
        if self._engines.is_kept_open():
            return
        with self.portal.start_lock:
            # A fork ends the loop, and an async app's `stop` its engine.
            if not (self._is_kept and self.portal.is_running and self._engines.run_in(self.portal.loop)):
                self._start_for_call(scanners=False)
                self._is_kept = True

    def stop_keeping(self) -> None:
        """Undo ``keep_started``, if it is in force."""
        if not self._is_kept:  # A first start holds the lock during `on_start`, which may fork and call this.
            return
        self.portal.require_outside()
        with self.portal.start_lock:
            was_kept, self._is_kept = self._is_kept, False
        if was_kept:
            self.stop()

    def _before_call(self) -> None:
        # The calls of `on_start` pass, because the engine is there before it begins.
        if self.portal.is_inherited and not self._engines.run_in(self.portal.loop):
            with self.portal.start_lock:
                if self.portal.is_inherited:
                    self._start_for_call(scanners=True)
        self.start_if_first_use()

    def _start_for_call(self, *, scanners: bool) -> None:
        """Start the app while ``start_lock`` is held, and make other threads' calls wait for that."""
        self._is_opening = self._engines.owner() is None
        try:
            self.start(scanners=scanners)
        finally:
            self._is_opening = False
