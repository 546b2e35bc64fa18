"""What an engine looks at all the time: changes by other processes, and what a commit survives."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final, Protocol

from flowfabric import errors
from flowfabric.engine.notifications.topics import CLAIMABLE

if TYPE_CHECKING:
    from flowfabric.engine.claims.planner import ClaimPlanner
    from flowfabric.engine.notifications.completions import CompletionWaiters
    from flowfabric.engine.notifications.notifier import Notifier
    from flowfabric.engine.outages import FaultLog
    from flowfabric.stores.base import Store

ATTEST_S: Final = 60
"""How often the store is asked again what an acknowledged commit survives."""
WATCH_MS: Final = 1_000
"""How long one look for changes by other processes takes at most, and the pause after a fault."""

log = logging.getLogger("flowfabric.engine")


class Watched(Protocol):
    """The parts of an engine that the watches use."""

    store: Store
    notifier: Notifier
    completions: CompletionWaiters
    planner: ClaimPlanner
    replaced: asyncio.Event
    fault_log: FaultLog

    async def attest(self) -> object:
        """Read the store's durability again."""


async def watch_store(engine: Watched) -> None:
    """Wake those who wait in this process whenever another process has changed the store.

    ``engine.replaced`` is set once another store has its place; whoever waits is woken then to hear of it.
    """
    store, notifier, completions = engine.store, engine.notifier, engine.completions
    pop_new_work = getattr(store, "pop_new_work", lambda: None)
    while True:
        try:
            if await store.wait_for_change(WATCH_MS):
                rows = await engine.planner.note_foreign(pop_new_work())
                notifier.publish_work(rows or ())
                workers = () if rows is None else notifier.waited_for(CLAIMABLE)
                notifier.publish_foreign_change(sparing=[*workers, *completions.handle_foreign_change()])
        except errors.StoreReplaced:
            engine.replaced.set()
            notifier.publish_foreign_change()
            await asyncio.sleep(WATCH_MS / 1_000)
        except errors.StoreError as error:
            engine.fault_log.warn(log, "cannot look for changes by other processes, trying again", error)
            await asyncio.sleep(WATCH_MS / 1_000)
        except Exception:  # a watch that ended unseen would leave everyone here asleep
            log.exception("looking for changes by other processes failed unexpectedly")
            await asyncio.sleep(WATCH_MS / 1_000)


async def watch_durability(engine: Watched) -> None:
    """Keep ``durability`` true: the owner of a server may change what commits survive."""
    while True:
        await asyncio.sleep(ATTEST_S)
        try:
            await engine.attest()
        except errors.StoreError as error:
            engine.fault_log.warn(log, "cannot learn what a commit survives, trying again", error)
        except Exception:  # a watch that ended unseen would leave the old answer standing
            log.exception("learning what a commit survives failed unexpectedly")
