"""Background tasks that detect other processes' commits, and changes in the store's durability or format."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from flowfabric import errors
from flowfabric.engine.notifications.topics import CLAIMABLE
from flowfabric.stores.base import Store
from flowfabric.stores.notifications import ANY_CHANGE, Notice
lazy from flowfabric.engine.notifications.completions import CompletionWaiters
lazy from flowfabric.engine.notifications.notifier import Notifier
lazy from flowfabric.engine.outages import FaultLog

ATTEST_S: Final = 60
"""The interval between checks of the store's durability."""
FORMAT_S: Final = 5.0
"""The interval between checks of the store's format, unless an error of the store brings one forward."""
WATCH_MS: Final = 1_000
"""The timeout of each wait for changes by other processes, and the length of the pause if a wait fails."""

log = logging.getLogger("flowfabric.engine")


class Watched(Protocol):
    """The engine interface that the functions of this module use."""

    store: Store
    notifier: Notifier
    completions: CompletionWaiters
    notice_listeners: list[Callable[[Notice], None]]
    replaced: asyncio.Event
    is_outdated: bool
    fault_log: FaultLog

    async def attest(self) -> object:
        """Read the store's durability again."""


async def watch_store(engine: Watched) -> None:
    """Wake the subscribers in this process that another process's commits concern.

    If the store has been replaced by a different store, set ``engine.replaced`` and wake the subscribers so
    that they notice the replacement.
    """
    store, notifier, completions = engine.store, engine.notifier, engine.completions
    pop_notice = getattr(store, "pop_notice", None)
    notifier.detects_losses = pop_notice is not None
    while True:
        try:
            if await store.wait_for_change(WATCH_MS):
                notice = ANY_CHANGE if pop_notice is None else pop_notice()
                for listener in engine.notice_listeners:
                    listener(notice)
                if notice.topics is None:
                    workers = notifier.waited_for(CLAIMABLE)
                    notifier.publish_foreign_change(sparing=[*workers, *completions.handle_foreign_change()])
                else:
                    notifier.publish_digests(notice.topics)
        except errors.StoreReplaced:
            engine.replaced.set()
            notifier.publish_foreign_change()
            await asyncio.sleep(WATCH_MS / 1_000)
        except errors.StoreError as error:
            engine.fault_log.warn(log, "cannot watch for changes by other processes, trying again", error)
            await asyncio.sleep(WATCH_MS / 1_000)
        except Exception:
            # Catch every error, because if this task ended, other processes' changes would wake no
            # subscriber.
            log.exception("watching for changes by other processes failed unexpectedly")
            await asyncio.sleep(WATCH_MS / 1_000)


async def watch_durability(engine: Watched) -> None:
    """Keep ``engine.durability`` up to date, since a database server's settings can change at run time."""
    while True:
        await asyncio.sleep(ATTEST_S)
        try:
            await engine.attest()
        except errors.StoreError as error:
            engine.fault_log.warn(log, "cannot check the store's durability, trying again", error)
        except Exception:
            # Catch every error, because if this task ended, `engine.durability` would silently go stale.
            log.exception("checking the store's durability failed unexpectedly")


async def watch_format(engine: Watched) -> None:
    """Set ``engine.is_outdated`` and ``engine.replaced`` once a newer version has upgraded the store.

    An upgrade makes this version's statements fail in ways that look like an outage, which would be waited
    out for ever.
    """
    has_newer_format = getattr(engine.store, "has_newer_format", None)
    if has_newer_format is None:
        return
    has_failed = asyncio.Event()
    engine.fault_log.on_fault = has_failed.set
    while not engine.is_outdated:
        await asyncio.sleep(FORMAT_S / 10)
        with suppress(TimeoutError):
            async with asyncio.timeout(FORMAT_S):
                await has_failed.wait()
        has_failed.clear()
        with suppress(errors.StoreError):  # The other watches report an outage.
            engine.is_outdated = await has_newer_format()
    engine.fault_log.is_muted = True
    engine.replaced.set()
    engine.notifier.publish_foreign_change()
