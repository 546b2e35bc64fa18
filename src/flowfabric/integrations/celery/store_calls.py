"""Celery's calls of the store, which are never awaited and never journalled."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from flowfabric.engine.outages import current_guard
from flowfabric.reruns.calls import engine_code

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from flowfabric.engine.interface import AnyEngine
    from flowfabric.integrations.access import AppAccess

log = logging.getLogger("flowfabric")

_unawaited: Final[set[asyncio.Task[None]]] = set()


def call_store(access: AppAccess, work: Callable[[AnyEngine], Coroutine[Any, Any, None]]) -> None:
    """Run a coroutine with a started engine, and wait for it.

    Only if the caller blocks the one event loop that has a private store, it runs after the return.
    """

    async def run() -> None:
        current_guard.set(None)  # A task goes on after its run was cancelled, and may still send.
        with engine_code():
            await work(access.app.engine)

    async def run_logged() -> None:
        try:
            await run()
        except Exception:
            log.exception("a call of Celery has failed after it had returned to its event loop")

    def start() -> None:
        _unawaited.add(task := asyncio.create_task(run_logged()))
        task.add_done_callback(_unawaited.discard)

    if (loop := access.blocked_store_loop()) is None:
        access.call(run)
    else:
        loop.call_soon_threadsafe(start)
