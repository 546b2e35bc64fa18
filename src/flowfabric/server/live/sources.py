"""What can be followed live: the log of events, one attempt's frames, an execution, a flow.

A source is asked for the next messages and keeps its place, nothing else. It looks again when a
commit has woken it, so it tells of a change as soon as it is there.
"""

from __future__ import annotations

import asyncio
import copy
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.client.runs import ENDED
from flowfabric.client.updates import FRAME_ROWS, ExecutionPlace, RunSource, frame_message
from flowfabric.contracts.cursors import StreamCursor
from flowfabric.contracts.events import (
    FROM_NOW,
    Family,
    TailEventsArgs,
    family_of,
)
from flowfabric.contracts.flows import DescribeFlowArgs
from flowfabric.contracts.journal import ListStepsArgs, StepInfo
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.streams import TailFramesArgs
from flowfabric.engine.notifications.topics import (
    EVENTS,
    execution_topic,
    feed_topic,
    flow_topic,
    journal_topic,
)
from flowfabric.util.sse import END, Message

if TYPE_CHECKING:
    from flowfabric.server.request import Call

PAGE_ROWS: Final = 100
FLOW_STATE: Final = ("flow_id", "flow_kind", "public_flow_state", "node_count", "edge_count", "outcomes")
ENDED_FLOWS: Final = frozenset({"completed", "failed", "cancelled"})


class EventSource:
    """The log of events, from a cursor on. It is never over."""

    def __init__(self, call: Call, asked: TailEventsArgs) -> None:
        self._call = call
        self._asked = replace(asked, limit=PAGE_ROWS)
        self.place = asked.after
        self.over = False

    async def look(self, block_ms: int) -> list[Message]:
        """The next events.

        Raises:
            InvalidEventCursor: the place is damaged, or of another store.
            EventsTrimmed: what follows it was removed before it was read.
        """
        page = await self._call.execute(replace(self._asked, after=self.place, block_ms=block_ms))
        self.place = page.next_cursor
        return [Message(family_of(event), event, event.cursor) for event in page.events]


class FrameSource:
    """The frames of one attempt. It is over when the attempt's stream is closed and read."""

    def __init__(self, call: Call, execution_id: str, attempt_index: int, after: StreamCursor) -> None:
        self._call = call
        self._execution_id = execution_id
        self._attempt_index = attempt_index
        self._after = after
        self.over = False

    @property
    def place(self) -> str:
        """The id of the last frame."""
        return self._after.value

    async def look(self, block_ms: int) -> list[Message]:
        """The next frames, or that there are no more.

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
            self.over = True
            closed = {"closed_at": page.closed_at, "closed_reason": page.closed_reason}
            return [Message("closed", closed, END)]
        # An execution that ends before this attempt begins closes no stream.
        view = await self._call.execute(ReadRunArgs(execution_id=self._execution_id))
        if view.public_state not in ENDED or self._attempt_index < view.total_attempt_count:
            return []
        self.over = True
        return [Message("closed", {"closed_at": view.completed_at, "closed_reason": None}, END)]


class ExecutionSource(RunSource):
    """An execution's life: what ``Run.follow`` gives, and besides it the events and the steps."""

    def __init__(
        self, call: Call, execution_id: str, place: ExecutionPlace, families: frozenset[Family]
    ) -> None:
        super().__init__(call.execute, execution_id, place)
        self._call = call
        self._families = families
        self._sent_steps: set[StepInfo] = set()
        """Those of the latest millisecond, which is read again because more may join them."""

    async def look(self, block_ms: int) -> list[Message]:
        """What has changed, and what was written.

        Raises:
            ExecutionNotFound: there is no such execution.
            InvalidEventCursor, EventsTrimmed: see ``EventSource``.
        """
        topics = execution_topic(self._execution_id), journal_topic(self._execution_id)
        with self._call.engine.notifier.subscribe(*topics) as changes:
            messages = await self.read()
            if not messages and not self.over and await changes.wait(block_ms):
                messages = await self.read()
            return messages

    async def _history(self, view: RunView) -> list[Message]:
        before = copy.copy(self._place)
        try:
            return [*await self._events(), *await super()._history(view), *await self._steps()]
        except errors.FlowFabricError:
            self._place = before  # it is sent with the error, and must not pass what was never sent
            raise

    async def _events(self) -> list[Message]:
        asked = TailEventsArgs(
            families=self._families,
            after=self._place.events,
            execution_id=self._execution_id,
            limit=PAGE_ROWS,
        )
        page = await self._call.execute(asked)
        messages = []
        for event in page.events:
            self._place.events = event.cursor
            messages.append(Message(family_of(event), event, self.place))
        self._place.events = page.next_cursor
        return messages

    async def _steps(self) -> list[Message]:
        asked = ListStepsArgs(execution_id=self._execution_id, since=self._place.steps_since)
        while True:
            page = await self._call.execute(asked)
            new = [step for step in page.steps if step not in self._sent_steps]
            if new or page.next_cursor is None:
                break
            asked = replace(asked, cursor=page.next_cursor)
        messages = []
        for step in new:
            if step.recorded_at > self._place.steps_since:
                self._place.steps_since, self._sent_steps = step.recorded_at, set()
            self._sent_steps.add(step)
            messages.append(Message("step", step, self.place))
        return messages


class FlowSource(EventSource):
    """A flow: its state, and the events of the flow and of its members.

    It is over when the flow has ended and everything that led there was told.
    """

    def __init__(self, call: Call, flow_id: str, asked: TailEventsArgs) -> None:
        super().__init__(call, replace(asked, flow_id=flow_id))
        self._flow_id = flow_id
        self._state: Any = None

    async def look(self, block_ms: int) -> list[Message]:
        """What has changed.

        Raises:
            FlowNotFound: there is no such flow.
            InvalidEventCursor, EventsTrimmed: see ``EventSource``.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + block_ms / 1_000
        namespace, families = self._call.namespace, self._asked.families
        feeds = [EVENTS] if namespace is None else [feed_topic(family, namespace) for family in families]
        with self._call.engine.notifier.subscribe(flow_topic(self._flow_id), *feeds) as changes:
            while True:
                messages = await self._look_once()
                remaining_ms = (deadline - loop.time()) * 1_000
                if messages or self.over or remaining_ms <= 0:
                    return messages
                await changes.wait(remaining_ms)

    async def _look_once(self) -> list[Message]:
        if self.place == FROM_NOW:
            self.place = (await self._call.execute(self._asked)).next_cursor
        flow = await self._call.execute(DescribeFlowArgs(flow_id=self._flow_id))
        if flow is None:
            raise errors.FlowNotFound(flow_id=self._flow_id)
        messages = await super().look(0)
        self.over = flow.public_flow_state in ENDED_FLOWS and not messages
        state = {name: getattr(flow, name) for name in FLOW_STATE}
        if state != self._state:
            messages.append(Message("state", state, self.place))
        self._state = state
        if self.over:
            messages.append(Message("ended", state, END))
        return messages
