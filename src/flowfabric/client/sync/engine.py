"""Synchronous wrappers of the engine and of event feeds."""

from collections.abc import Callable, Sequence
from typing import Any, Self, Unpack

from flowfabric.client.sync.portal import Each, Portal
from flowfabric.contracts.base import Command
from flowfabric.contracts.events import AnyEvent, Family, FeedEvent
lazy from flowfabric.engine.interface import AnyEngine
lazy from flowfabric.engine.operations.events import Feed as AsyncFeed
lazy from flowfabric.engine.operations.events import FeedOptions


class Feed[E: FeedEvent]:
    """A blocking iterator of events as they happen; see ``flowfabric.engine.operations.events.Feed``.

    The feed starts when its ``with`` block is entered, or else when the first event is requested.
    """

    def __init__(self, portal: Portal, feed: AsyncFeed[E]) -> None:
        self._portal = portal
        self._feed = feed

    @property
    def cursor(self) -> str:
        """The cursor from which to resume after the last event returned."""
        return self._feed.cursor

    def __enter__(self) -> Self:
        self._portal.call(self._feed.__aenter__)
        return self

    def __exit__(self, *_: object) -> None:
        return None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> E:
        return next(Each(self._portal, self._feed))


class Engine:
    """A synchronous wrapper of the engine, whose calls block until their result is available."""

    def __init__(self, portal: Portal, engine: Callable[[], AnyEngine]) -> None:
        self._portal = portal
        self._engine = engine

    def execute[R](
        self,
        command: Command[R],
        *,
        request_id: str | None = None,
        namespace: str | None = None,
        actor: str = "",
    ) -> R:
        """Execute one command and return its result; see the async ``Engine.execute``."""
        return self._portal.call(
            lambda: self._engine().execute(command, request_id=request_id, namespace=namespace, actor=actor)
        )

    def execute_many[R](
        self,
        commands: Sequence[Command[R]],
        *,
        request_ids: Sequence[str | None] | None = None,
        namespace: str | None = None,
        actor: str = "",
    ) -> list[R | Exception]:
        """Execute several commands, and return a result or an exception for each."""
        return self._portal.call(
            lambda: self._engine().execute_many(
                commands, request_ids=request_ids, namespace=namespace, actor=actor
            )
        )

    def now(self) -> int:
        """Return the store's current time in milliseconds."""
        return self._portal.call(lambda: self._engine().now())

    def subscribe(
        self, *families: Family | str, namespace: str | None = None, **options: Unpack[FeedOptions]
    ) -> Feed[AnyEvent]:
        """Follow the events of the given families, or all events if no family is given.

        For example: ``for event in engine.subscribe("lease")``.
        """
        feed: AsyncFeed[Any] = self._engine().subscribe(*families, namespace=namespace, **options)
        return Feed(self._portal, feed)
