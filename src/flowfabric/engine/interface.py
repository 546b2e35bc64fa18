"""The engine interface that apps, runs and workers use, whether the engine is local or remote."""

from typing import Protocol, Unpack

from flowfabric.engine.layers import EntryPoint
lazy from flowfabric.contracts.events import AnyEvent, Family
lazy from flowfabric.engine.codecs import Codecs
lazy from flowfabric.engine.notifications.notifier import Notifier
lazy from flowfabric.engine.operations.events import Feed, FeedOptions
lazy from flowfabric.engine.outages import FaultLog
lazy from flowfabric.stores.base import Durability


class Clock(Protocol):
    """A source of the store's time."""

    async def now(self) -> int:
        """Return the time on the store's clock, in milliseconds."""


class AnyEngine(EntryPoint, Clock, Protocol):
    """A local or remote engine, which executes commands, reads the clock and notifies subscribers."""

    namespace: str | None
    notifier: Notifier
    fault_log: FaultLog
    durability: Durability | None
    codecs: Codecs | None
    is_outdated: bool

    def subscribe(
        self, *families: Family | str, namespace: str | None = None, **options: Unpack[FeedOptions]
    ) -> Feed[AnyEvent]:
        """Return a feed of the events of the given families, or of all families."""

    async def start(self) -> Durability:
        """Start the engine and return the store's durability."""

    async def stop(self) -> None:
        """Finish the commands in flight and stop the engine."""
