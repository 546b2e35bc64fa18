"""Waiting for a store that is full, slow or away.

The rule it keeps: such a fault is nobody's failure. A command is repeated with the same request id, so
that it takes effect once, until it is answered or its sender has given up. The log says once that the
store fails, and once that it is back, however many wait for it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING, Final, TypeVar

from flowfabric import errors
from flowfabric.minting import new_uuid4

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.contracts.base import Command
    from flowfabric.engine.interface import AnyEngine

R = TypeVar("R")

log = logging.getLogger("flowfabric.worker")

FIRST_PAUSE_MS: Final = 25
PAUSE_MS_MAX: Final = 1_000


class Outage:
    """Who waits for the store, and for what. One for each worker."""

    def __init__(self) -> None:
        self._waiting: dict[object, errors.FlowFabricError] = {}
        self._since = 0.0
        self._told = ""

    @property
    def is_full(self) -> bool:
        """Whether somebody waits for room. Whoever took on more work now could not record it."""
        return any(isinstance(error, errors.StoreFull) for error in self._waiting.values())

    def begin(self, who: object, error: errors.FlowFabricError) -> None:
        """Somebody waits, or still does, because of this fault."""
        if not self._waiting:
            self._since, self._told = time.monotonic(), ""
        self._waiting[who] = error
        if error.code != self._told:
            self._told = error.code
            log.warning("the store fails; work waits until it is back, and none has failed: %s", error)

    def end(self, who: object) -> None:
        """Somebody has an answer, or has given up."""
        if self._waiting.pop(who, None) is not None and not self._waiting:
            log.warning("the store is back after %.1f s", time.monotonic() - self._since)


def may_pass(error: errors.FlowFabricError) -> bool:
    """Whether the same command may be carried out later. Room in a full store is made by people."""
    return error.retryable or isinstance(error, errors.StoreFull)


async def execute_patiently(
    engine: AnyEngine,
    command: Command[R],
    namespace: str,
    given_up: Callable[[], bool],
    outage: Outage,
    *,
    request_id: str | None = None,
) -> R:
    """Carry out one command, repeating it while the store fails in a way that may pass.

    Raises:
        FlowFabricError: a refusal, a fault that stays, or the last fault once it was given up.
    """
    request_id, pause_ms = request_id or new_uuid4(), FIRST_PAUSE_MS
    try:
        while True:
            try:
                return await engine.execute(command, request_id=request_id, namespace=namespace)
            except errors.FlowFabricError as error:
                if not may_pass(error) or given_up():
                    raise
                if isinstance(error, errors.StoreError):
                    outage.begin(request_id, error)
            await asyncio.sleep(pause_ms / 1_000)
            pause_ms = min(2 * pause_ms, PAUSE_MS_MAX)
    finally:
        outage.end(request_id)
