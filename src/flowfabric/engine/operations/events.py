"""Feeds: filtered, typed reads of the event log from a cursor.

- A reader holds only a position in the log. The engine keeps no queue or task for a reader.
- A reader never skips an event unnoticed. The log's end position is read before each page, and the position
  up to which the log was trimmed is checked after the page.
- Notifications only trigger a read. Polling every ``block_ms`` makes up for lost notifications.
"""

import asyncio
from collections import deque
from typing import Any, Final, Protocol, Self, TypedDict, Unpack

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.events import (
    FROM_NOW,
    FROM_START,
    AnyEvent,
    CompletionEvent,
    EventHistory,
    EventsPage,
    Family,
    FeedEvent,
    HistoryEvent,
    LeaseEvent,
    ListEventsArgs,
    SignalEvent,
    SignalResult,
    TagEvent,
    TailEventsArgs,
)
from flowfabric.contracts.limits import TAIL_BLOCK_MS_MAX
from flowfabric.contracts.signals import SignalEffect
from flowfabric.core.events import UNTRIMMED_FAMILIES, StoredEvent
from flowfabric.core.topics import EVENTS, execution_topic, feed_topic, flow_feed_topic
from flowfabric.engine.layers import EntryPoint
from flowfabric.engine.operations.cursors import format_event_cursor, parse_event_cursor
from flowfabric.engine.operations.lists import require_execution
from flowfabric.engine.operations.registry import operation
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context
lazy from flowfabric.engine.notifications.notifier import Notifier

RESULT_OF_EFFECT: Final = {
    SignalEffect.RESUME_CONDITION_SATISFIED: SignalResult.SATISFIED,
    SignalEffect.APPENDED_TO_WAITPOINT: SignalResult.APPENDED,
    SignalEffect.BUFFERED_FOR_PENDING_WAITPOINT: SignalResult.BUFFERED,
}
"""A map from a signal's effect to the result that feeds report. Other effects are reported as ignored."""


class FeedOptions(TypedDict, total=False):
    """The start position and the filters of a feed."""

    after: str
    """The cursor of the last event processed, or ``start`` to begin at the oldest retained event.

    By default, the feed returns only new events.
    """
    execution_id: str
    """Include only the events of this run."""
    flow_id: str
    """Include only the events of this flow and its members."""
    tag: tuple[str, str]
    """Include only events whose run had this tag at the time, such as ``("team.name", "media")``."""


class EventSource(EntryPoint, Protocol):
    """The parts of a local or remote engine that a feed uses."""

    notifier: Notifier


class Feed[E: FeedEvent]:
    """A live stream of events, to be iterated with ``async for``.

    The feed starts when it is entered with ``async with``, or otherwise when the first event is requested.
    After a store error the feed keeps its position, so you can request the next event again.

    Raises:
        EventsTrimmed: events after the cursor were removed from the log before they were read.
        InvalidEventCursor: the cursor is malformed or belongs to another store.
    """

    def __init__(self, engine: EventSource, asked: TailEventsArgs, namespace: str | None) -> None:
        self._engine = engine
        self._args = asked
        self._namespace = namespace
        self._page: deque[Any] = deque()
        self._next_cursor = self.cursor = asked.after

    cursor: str
    """The cursor from which to resume after the last event returned.

    It also advances periodically while there are no matching events, so that a saved cursor does not fall
    into the trimmed part of the log.
    """

    async def __aenter__(self) -> Self:
        await self._fetch_page(block_ms=0)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._page.clear()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> E:
        while not self._page:
            if self._engine.notifier.closed:
                raise StopAsyncIteration
            # Get a position before waiting. A wait from "now" that is repeated would start at a later event.
            await self._fetch_page(block_ms=0 if self._next_cursor == FROM_NOW else TAIL_BLOCK_MS_MAX)
        event: E = self._page.popleft()
        self.cursor = event.cursor if self._page else self._next_cursor
        return event

    async def _fetch_page(self, *, block_ms: int) -> None:
        args = replace(self._args, after=self._next_cursor, block_ms=block_ms)
        page = await self._engine.execute(args, namespace=self._namespace)
        self._page.extend(page.events)
        self._next_cursor = page.next_cursor
        if not page.events:
            self.cursor = page.next_cursor


class Subscribing:
    """The feed subscription methods that local and remote engines share."""

    def subscribe(
        self: EventSource,
        *families: Family | str,
        namespace: str | None = None,
        **options: Unpack[FeedOptions],
    ) -> Feed[AnyEvent]:
        """Return a feed of the events of the given families, or of all families.

        For example: ``async for event in engine.subscribe("lease")``.

        Args:
            families: ``completion``, ``lease``, ``signal``, ``tag``, ``execution``, ``operator``, ``budget``.
            namespace: read only the events of this namespace.
            options: see ``FeedOptions``.

        Raises:
            ValueError: a family does not exist.
        """
        chosen = frozenset(map(Family, families)) or frozenset(Family)
        return Feed(self, TailEventsArgs(families=chosen, **options), namespace)

    def subscribe_completion(
        self: EventSource, *, namespace: str | None = None, **options: Unpack[FeedOptions]
    ) -> Feed[CompletionEvent]:
        """Return a feed of runs' final outcomes; see ``subscribe``."""
        return Feed(self, TailEventsArgs(families=frozenset({Family.COMPLETION}), **options), namespace)

    def subscribe_lease_history(
        self: EventSource, *, namespace: str | None = None, **options: Unpack[FeedOptions]
    ) -> Feed[LeaseEvent]:
        """Return a feed of lease changes; see ``subscribe``."""
        return Feed(self, TailEventsArgs(families=frozenset({Family.LEASE}), **options), namespace)

    def subscribe_signal_delivery(
        self: EventSource, *, namespace: str | None = None, **options: Unpack[FeedOptions]
    ) -> Feed[SignalEvent]:
        """Return a feed of received signals and their effects; see ``subscribe``."""
        return Feed(self, TailEventsArgs(families=frozenset({Family.SIGNAL}), **options), namespace)

    def subscribe_instance_tags(
        self: EventSource, *, namespace: str | None = None, **options: Unpack[FeedOptions]
    ) -> Feed[TagEvent]:
        """Return a feed of changes to runs' tags; see ``subscribe``."""
        return Feed(self, TailEventsArgs(families=frozenset({Family.TAG}), **options), namespace)


@operation(TailEventsArgs)
async def tail_events(engine: Context, args: TailEventsArgs, envelope: Envelope) -> EventsPage:
    """Return the events after a cursor, waiting up to ``block_ms`` if there are none yet.

    Raises:
        InvalidEventCursor: the cursor is malformed or belongs to another store.
        EventsTrimmed: events after the cursor were removed before they were read.
    """
    loop, store, spared = asyncio.get_running_loop(), engine.store, args.families <= UNTRIMMED_FAMILIES
    deadline = loop.time() + args.block_ms / 1_000
    with engine.notifier.subscribe(*_topics(args, envelope.namespace)) as changes:
        position = await position_of(engine, args.after, envelope, spared=spared)
        while True:
            end = await store.last_event()
            page = await store.read_events(
                position,
                families=args.families,
                namespace=envelope.namespace,
                execution_id=args.execution_id,
                limit=args.limit,
            )
            if not spared and (trimmed := await store.trimmed_events()) > position:
                raise errors.EventsTrimmed(place=position, trimmed_upto=trimmed)
            position = page[-1].sequence if page else max(position, end)
            if engine.observer is not None:
                engine.observer.tailed(max(0, end - position))
            events = tuple(typed_event(stored, envelope) for stored in page if _matches(stored, args))
            remaining_ms = (deadline - loop.time()) * 1_000
            if events or remaining_ms <= 0 or engine.notifier.closed:
                cursor = format_event_cursor(envelope.backend, position)
                return EventsPage(events=events, next_cursor=cursor)
            if not page:
                await changes.wait(remaining_ms)


def _topics(args: TailEventsArgs, namespace: str | None) -> list[str]:
    """Return the narrowest topics that cover the reader's filter, to avoid needless wake-ups."""
    if args.execution_id is not None:
        return [execution_topic(args.execution_id)]
    if args.flow_id is not None:
        return [flow_feed_topic(args.flow_id)]
    if namespace is None:
        return [EVENTS]
    return [feed_topic(family, namespace) for family in args.families]


async def position_of(engine: Context, cursor: str, envelope: Envelope, *, spared: bool) -> int:
    """Return the position in the event log that a cursor stands for.

    ``spared`` is true if the reader requests only event families that are kept when the log is trimmed. Such
    a reader starts at position 0 rather than at the last trimmed position.
    """
    if cursor == FROM_NOW:
        return await engine.store.last_event()
    if cursor == FROM_START:
        return 0 if spared else await engine.store.trimmed_events()
    position = parse_event_cursor(cursor, envelope.backend)
    if position > await engine.store.last_event():
        raise errors.InvalidEventCursor(
            field="cursor", value=cursor, rule="a position that the log of this store has reached"
        )
    return position


def _matches(stored: StoredEvent, args: TailEventsArgs) -> bool:
    event = stored.event
    if args.flow_id is not None and event.flow_id != args.flow_id:
        return False
    return args.tag is None or event.tags.get(args.tag[0]) == args.tag[1]


@operation(ListEventsArgs)
async def list_events(engine: Context, args: ListEventsArgs, envelope: Envelope) -> EventHistory:
    """Return a page of one execution's retained events.

    Raises:
        ExecutionNotFound: the execution does not exist.
        InvalidEventCursor: the cursor is malformed or belongs to another store.
    """
    store = engine.store
    execution = await require_execution(engine, args.execution_id, envelope.namespace)
    position = parse_event_cursor(args.cursor, envelope.backend) if args.cursor else 0
    stored_events = await store.read_events(
        position, families=args.families, execution_id=args.execution_id, limit=args.limit + 1
    )
    trimmed = await store.trimmed_events()
    oldest = await store.read_events(trimmed, limit=1) if trimmed else []
    events = tuple(typed_event(stored, envelope) for stored in stored_events[: args.limit])
    return EventHistory(
        events=events,
        next_cursor=events[-1].cursor if len(stored_events) > args.limit else None,
        trimmed=bool(trimmed) and (not oldest or execution.created_at <= oldest[0].event.at_ms),
    )


def typed_event(stored: StoredEvent, envelope: Envelope) -> AnyEvent:
    """Convert a stored event to its contract type."""
    event = stored.event
    common: dict[str, Any] = {
        "cursor": format_event_cursor(envelope.backend, stored.sequence),
        "at_ms": event.at_ms,
        "namespace": event.namespace,
        "execution_id": event.execution_id,
        "flow_id": event.flow_id,
        "tags": event.tags,
    }
    match event.family:
        case Family.COMPLETION:
            return msgspec.convert({**common, **event.data, "outcome": event.name}, CompletionEvent)
        case Family.LEASE:
            return msgspec.convert({**common, **event.data, "change": event.name}, LeaseEvent)
        case Family.SIGNAL:
            effect = RESULT_OF_EFFECT.get(SignalEffect(str(event.data["effect"])), SignalResult.IGNORED)
            return msgspec.convert({**common, **event.data, "effect": effect}, SignalEvent)
        case Family.TAG:
            return msgspec.convert({**common, "change": event.name, "changed": event.data}, TagEvent)
        case _:
            return HistoryEvent(**common, family=event.family, name=event.name, data=event.data)
