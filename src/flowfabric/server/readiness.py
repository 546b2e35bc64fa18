"""The write test of the readiness check, which is needed because a store can be readable but not writable."""

import asyncio
import logging
from time import monotonic
from typing import Final

from flowfabric import errors
from flowfabric.engine.outages import is_full_for_all
from flowfabric.stores.base import Commit
lazy from flowfabric.engine.engine import Engine

log = logging.getLogger("flowfabric.server")

FRESH_S: Final = 2.0
"""How long a successful commit counts as proof that the store is writable."""
PATIENCE_S: Final = 1.5
"""How long a readiness request waits for the test commit.

A commit that takes longer keeps running, so that the next readiness request can use its result.
"""
FULL_S: Final = 10.0
"""How long the store is considered full after it had no room even for accepted work.

A test commit cannot detect this condition, because an empty commit may succeed on a full store.
"""


class CommitCheck:
    """A check of whether the store accepts writes. It makes an empty commit if there was no recent commit."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._proven_until = self._full_until = 0.0
        self._test: asyncio.Task[None] | None = None
        self._is_failing = False

    async def passes(self) -> bool:
        """Return whether a commit succeeded recently, making a test commit if necessary."""
        if self._committed not in self._engine.commit_listeners:
            self._engine.commit_listeners.append(self._committed)
        if monotonic() < self._full_until:
            return False
        if monotonic() >= self._proven_until:
            if self._test is None or self._test.done():
                self._test = asyncio.create_task(self._commit_nothing(), name="flowfabric readiness")
            await asyncio.wait([self._test], timeout=PATIENCE_S)
        return monotonic() < self._proven_until

    def note_failure(self, error: Exception) -> None:
        """Record a request's error. After a store error, earlier commits no longer prove that writes work."""
        if isinstance(error, errors.StoreError):
            self._proven_until = 0.0
        if is_full_for_all(error):
            self._full_until = monotonic() + FULL_S

    def close(self) -> None:
        """Unsubscribe from commit notifications."""
        if self._committed in self._engine.commit_listeners:
            self._engine.commit_listeners.remove(self._committed)
        if self._test is not None:
            self._test.cancel()

    def _committed(self, commit: Commit) -> None:
        self._proven_until, self._full_until = monotonic() + FRESH_S, 0.0

    async def _commit_nothing(self) -> None:
        store = self._engine.store
        try:
            await store.commit(Commit(await store.now(), [], [], [], [], [], [], []))
        except errors.FlowFabricError as error:
            if not self._is_failing:
                log.warning("the server is not ready because commits to the store are failing: %s", error)
            self._is_failing = True
        else:
            self._proven_until, self._is_failing = monotonic() + FRESH_S, False
