"""The sources of live streams: the event log, an attempt's frames, an execution and a flow.

A source returns its next messages when it is polled, and holds little state besides its cursor. A waiting
source is woken by commits to the store, so it reports a change without a polling delay.

A reader that reconnects may get a ``step`` event twice.
"""

import asyncio
import sys
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.client.runs import ENDED
from flowfabric.client.timeline import (
    AFTER_FRAMES,
    AMONG_FRAMES,
    BEFORE_FRAMES,
    Entry,
    Moment,
    Page,
    Timeline,
)
from flowfabric.client.updates import FRAME_ROWS, ExecutionCursor, RunSource, frame_message
from flowfabric.contracts.cursors import StreamCursor
from flowfabric.contracts.events import (
    FROM_NOW,
    AnyEvent,
    CompletionEvent,
    Family,
    HistoryEvent,
    LeaseChange,
    LeaseEvent,
    TailEventsArgs,
    family_of,
)
from flowfabric.contracts.flows import DescribeFlowArgs
from flowfabric.contracts.journal import ListStepsArgs, StepInfo
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.streams import TailFramesArgs
from flowfabric.core.topics import execution_topic, flow_feed_topic, flow_topic, journal_topic
from flowfabric.util.sse import END, Message
lazy from flowfabric.server.request import ApiRequest

PAGE_ROWS: Final = 100
FLOW_STATE: Final = ("flow_id", "flow_kind", "public_flow_state", "node_count", "edge_count", "outcomes")
LEASE_ENDS: Final = frozenset({LeaseChange.RELEASED, LeaseChange.EXPIRED, LeaseChange.REVOKED})
ENDED_FLOWS: Final = frozenset({"completed", "failed", "cancelled"})


class EventSource:
    """An endless source that reads the event log from a cursor."""

    def __init__(self, request: ApiRequest, command: TailEventsArgs) -> None:
        self._call = request
        self._command = replace(command, limit=PAGE_ROWS)
        self.cursor = command.after
        self.is_finished = False

    async def poll(self, block_ms: int) -> list[Message]:
        """Return the next events.

        Raises:
            InvalidEventCursor: the cursor is malformed or belongs to another store.
            EventsTrimmed: events after the cursor were deleted before they were read.
        """
        page = await self._call.execute(replace(self._command, after=self.cursor, block_ms=block_ms))
        self.cursor = page.next_cursor
        return [Message(family_of(event), event, event.cursor) for event in page.events]


class FrameSource:
    """A source of one attempt's frames. It ends once the attempt's stream is closed and fully read."""

    def __init__(
        self, request: ApiRequest, execution_id: str, attempt_index: int, after: StreamCursor
    ) -> None:
        self._call = request
        self._execution_id = execution_id
        self._attempt_index = attempt_index
        self._after = after
        self.is_finished = False

    @property
    def cursor(self) -> str:
        """The id of the last frame read."""
        return self._after.value

    async def poll(self, block_ms: int) -> list[Message]:
        """Return the next frames, or a ``closed`` message at the end of the stream.

        Raises:
            ExecutionNotFound: there is no such execution.
        """
        page = await self._call.execute(
            TailFramesArgs(
                execution_id=self._execution_id,
                attempt_index=self._attempt_index,
                after=self._after,
                block_ms=block_ms,
                count_limit=FRAME_ROWS,
            )
        )
        if page.frames:
            self._after = StreamCursor(page.frames[-1].id)
            return [frame_message(frame, self._attempt_index, frame.id) for frame in page.frames]
        if page.is_closed:
            self.is_finished = True
            closed = {"closed_at": page.closed_at, "closed_reason": page.closed_reason}
            return [Message("closed", closed, END)]
        # The stream of an attempt that never starts is never closed, so check whether the execution has ended
        # without reaching the requested attempt.
        view = await self._call.execute(ReadRunArgs(execution_id=self._execution_id))
        if view.public_state not in ENDED or self._attempt_index < view.total_attempt_count:
            return []
        self.is_finished = True
        return [Message("closed", {"closed_at": view.completed_at, "closed_reason": None}, END)]


class ExecutionSource(RunSource):
    """A source of the updates that ``Run.follow`` yields for an execution, plus its events and steps."""

    def __init__(
        self, request: ApiRequest, execution_id: str, cursor: ExecutionCursor, families: frozenset[Family]
    ) -> None:
        super().__init__(request.execute, execution_id, cursor)
        self._call = request
        self._families = families
        self._timeline = Timeline(self._events, self._frames, self._steps)
        self._sent_steps: set[StepInfo] = set()
        """The already sent steps that were recorded in the same millisecond as the latest step.

        The next poll reads that millisecond again, because more steps may be recorded in it. This set keeps a
        step from being sent twice.
        """

    async def poll(self, block_ms: int) -> list[Message]:
        """Return the execution's next state changes, events, frames and steps.

        Raises:
            ExecutionNotFound: there is no such execution.
            InvalidEventCursor, EventsTrimmed: see ``EventSource``.
        """
        topics = execution_topic(self._execution_id), journal_topic(self._execution_id)
        with self._call.engine.notifier.subscribe(*topics) as changes:
            messages = await self.read()
            if not messages and not self.is_finished and await changes.wait(block_ms):
                messages = await self.read()
            return messages

    async def _events(self, _: RunView) -> Page:
        command = TailEventsArgs(
            families=self._families,
            after=self._position.events,
            execution_id=self._execution_id,
            limit=PAGE_ROWS,
        )
        page = await self._call.execute(command)
        if not page.events:
            self._position.events = page.next_cursor
        advance = partial(setattr, self._position, "events")
        entries = [
            Entry(_moment_of(event), family_of(event), event, partial(advance, event.cursor))
            for event in page.events
        ]
        return Page(entries, has_more=len(entries) == PAGE_ROWS)

    async def _steps(self, view: RunView) -> Page:
        command = ListStepsArgs(execution_id=self._execution_id, since=self._position.steps_since)
        while True:
            page = await self._call.execute(command)
            unsent = [step for step in page.steps if step not in self._sent_steps]
            if unsent or page.next_cursor is None:
                break
            command = replace(command, cursor=page.next_cursor)
        entries = [
            Entry(
                Moment(step.recorded_at, view.current_attempt_index, AMONG_FRAMES),
                "step",
                step,
                partial(self._pass_step, step),
            )
            for step in unsent
        ]
        return Page(entries, has_more=page.next_cursor is not None)

    def _pass_step(self, step: StepInfo) -> None:
        if step.recorded_at > self._position.steps_since:
            self._position.steps_since, self._sent_steps = step.recorded_at, set()
        self._sent_steps.add(step)


def _moment_of(event: AnyEvent) -> Moment:
    """Place an event before the frames and steps of its millisecond, or after them if it ends their run."""
    match event:
        case LeaseEvent():
            phase = AFTER_FRAMES if event.change in LEASE_ENDS else BEFORE_FRAMES
            return Moment(event.at_ms, event.attempt_index, phase)
        case CompletionEvent() | HistoryEvent(name="suspended"):
            return Moment(event.at_ms, sys.maxsize, AFTER_FRAMES)
        case _:
            return Moment(event.at_ms, 0, BEFORE_FRAMES)


class FlowSource(EventSource):
    """A source of a flow's state and of the events of the flow and its members.

    It ends once the flow has ended and all events up to that point have been returned.
    """

    def __init__(self, request: ApiRequest, flow_id: str, command: TailEventsArgs) -> None:
        # The flow's events are selected here, because only an unfiltered page shows where the log ends.
        super().__init__(request, command)
        self._is_behind = False
        self._flow_id = flow_id
        self._state: Any = None

    async def poll(self, block_ms: int) -> list[Message]:
        """Return the flow's next events and state changes.

        Raises:
            FlowNotFound: there is no such flow.
            InvalidEventCursor, EventsTrimmed: see ``EventSource``.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + block_ms / 1_000
        topics = flow_topic(self._flow_id), flow_feed_topic(self._flow_id)
        with self._call.engine.notifier.subscribe(*topics) as changes:
            while True:
                messages = await self._poll_once()
                remaining_ms = (deadline - loop.time()) * 1_000
                if messages or self.is_finished or remaining_ms <= 0:
                    return messages
                if not self._is_behind:
                    await changes.wait(remaining_ms)

    async def _poll_once(self) -> list[Message]:
        if self.cursor == FROM_NOW:
            self.cursor = (await self._call.execute(self._command)).next_cursor
        flow = await self._call.execute(DescribeFlowArgs(flow_id=self._flow_id, with_joins=False))
        if flow is None:
            raise errors.FlowNotFound(flow_id=self._flow_id)
        page = await super().poll(0)
        messages = [message for message in page if message.content.flow_id == self._flow_id]
        self._is_behind = len(page) == PAGE_ROWS
        if self._is_behind:
            return messages
        self.is_finished = flow.public_flow_state in ENDED_FLOWS and not messages
        state = {name: getattr(flow, name) for name in FLOW_STATE}
        if state != self._state:
            messages.append(Message("state", state, self.cursor))
        self._state = state
        if self.is_finished:
            messages.append(Message("ended", state, END))
        return messages
