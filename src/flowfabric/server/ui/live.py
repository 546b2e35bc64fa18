"""A page's live stream, which reports when the page is stale and delivers an execution's output.

When a page opens its stream, it sends the event log position at which it was rendered, so a page that is
still current is never refetched. The stream sleeps until a commit wakes it, and checks for changes at most
every two seconds.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable
from time import monotonic
from typing import Final, TypeAlias

import msgspec

from flowfabric import errors
from flowfabric.contracts.cursors import StreamCursor
from flowfabric.contracts.events import FROM_NOW, AnyEvent, Family, LeaseChange, LeaseEvent, TailEventsArgs
from flowfabric.contracts.streams import FRAMES_REMOVED, StreamFrame, TailFramesArgs
from flowfabric.core.topics import EVENTS, execution_topic, journal_topic
from flowfabric.server.ui.request import PageRequest
from flowfabric.util.sse import Message

Probe: TypeAlias = Callable[[PageRequest], Awaitable[object]]

COMPARE_S: Final = 2.0
OUTPUT_S: Final = 0.1
EVENTS_READ: Final = 50
FRAMES_AT_ONCE: Final = 100
TEXT_FRAME_TYPES: Final = frozenset({"token", "text", "delta", "chunk"})
"""The frame types whose payloads are fragments of one text, and are joined without separators."""


class PageSource:
    """The source of a page's live stream, which sends a ``changed`` message when the page is stale.

    For an execution's page, it also sends new frames as ``output`` messages. The query parameters ``attempt``
    and ``frame`` give the attempt to read and the frame to start after.
    """

    is_finished = False

    def __init__(self, request: PageRequest, probe: Probe | None, position: str) -> None:
        if not (position.isascii() and position.isprintable()):
            raise errors.InvalidEventCursor(field="after", rule="the position from a page's live URL")
        self.cursor = position
        self._request = request
        self._probe = probe
        self._frame = request.query("frame") if "execution_id" in request.http.path_params else None
        self._compare_at = 0.0
        self._awaits_tallies = False

    async def poll(self, block_ms: int) -> list[Message]:
        """Return the next messages, waiting up to ``block_ms`` if there are none yet."""
        deadline = monotonic() + block_ms / 1_000
        topics = [EVENTS]
        if self._frame is not None:
            topics += [execution_topic(self._request.execution_id), journal_topic(self._request.execution_id)]
        with self._request.engine.notifier.subscribe(*topics) as commits:
            while True:
                messages = await self._output()
                is_due = monotonic() >= self._compare_at
                if is_due and await self._has_changed():
                    self._awaits_tallies = self._request.query("tallies") is not None
                    messages.append(Message("changed", {}, self.cursor))
                if messages:
                    return messages
                if monotonic() >= deadline:
                    break
                await commits.wait(((deadline if is_due else self._compare_at) - monotonic()) * 1_000)
                await asyncio.sleep(OUTPUT_S)
        # A page that shows precomputed totals is refreshed a second time after a change, because workers
        # update those totals a few seconds later, without logging an event.
        messages = [Message("changed", {}, self.cursor)] if self._awaits_tallies else []
        self._awaits_tallies = False
        return messages

    async def _has_changed(self) -> bool:
        self._compare_at = monotonic() + COMPARE_S
        cursor, _, digest = self.cursor.partition(".")
        self._request.forget_reads()
        self.cursor = await position_of(self._request, self._probe)
        if not self.cursor.endswith(f".{digest}"):
            return True
        if self.cursor.startswith(f"{cursor}."):
            return False
        log = await self._request.execute(_events_after(self._request, cursor))
        if len(log.events) == EVENTS_READ or not all(map(is_renewal, log.events)):
            return True
        # Move the cursor only as far as the last event that was read, because the event log may contain
        # further events.
        self.cursor = f"{log.next_cursor}.{digest}"
        return False

    async def _output(self) -> list[Message]:
        if self._frame is None:
            return []
        frames = await read_frames(self._request, self._request.query_number("attempt"), self._frame)
        if not frames:
            return []
        self._frame = frames[-1].id
        return [Message("output", output_text(frames), self.cursor)]


async def position_of(request: PageRequest, probe: Probe | None) -> str:
    """Return a string that identifies the state that a page shows, for detecting later changes.

    It consists of the cursor at the end of the event log and a digest of the result of ``probe``, which reads
    the page's data that can change without an event.
    """
    log = await request.execute(_events_after(request, FROM_NOW))
    probed = None if probe is None else await probe(request)
    return f"{log.next_cursor}.{hashlib.sha256(msgspec.msgpack.encode(probed)).hexdigest()[:12]}"


async def read_frames(request: PageRequest, attempt: int, after: str) -> tuple[StreamFrame, ...]:
    """Return the next frames of an attempt of the execution in the path."""
    command = TailFramesArgs(
        execution_id=request.execution_id,
        attempt_index=attempt,
        after=StreamCursor(after),
        count_limit=FRAMES_AT_ONCE,
    )
    return (await request.execute(command)).frames


def output_text(frames: Iterable[StreamFrame]) -> str:
    """Format frames for display: text fragments are concatenated, and other frames get a line each."""
    parts = []
    for frame in frames:
        kind, text = frame.fields.get("frame_type", ""), frame.payload.decode(errors="replace")
        if kind == FRAMES_REMOVED:
            parts.append("[earlier output is no longer kept]\n")
        else:
            parts.append(text if kind in TEXT_FRAME_TYPES else f"{kind}: {text.rstrip()}\n")
    return "".join(parts)


def is_renewal(event: AnyEvent) -> bool:
    """Return whether an event is a lease renewal, which no page shows."""
    return isinstance(event, LeaseEvent) and event.change is LeaseChange.RENEWED


def _events_after(request: PageRequest, cursor: str) -> TailEventsArgs:
    execution_id = request.execution_id if "execution_id" in request.http.path_params else None
    return TailEventsArgs(
        families=frozenset(Family), after=cursor, execution_id=execution_id, limit=EVENTS_READ
    )
