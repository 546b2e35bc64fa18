"""Storing an agent's events as frames, and reading them back as Pydantic AI's own classes.

Each call of the event handler writes one *series*: a model's response, or a single other event. The payloads
of its frames share a correlation id, and together are lines of JSON: a ``_Header``, the events, and ``_END``
or ``_FAILED``. A series that was cut off has no last line.
"""

# ruff: noqa: SLF001 - the reader needs the frames' correlation ids, and the sync run's async twin

import base64
import uuid
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Iterable, Iterator
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cache, cached_property
from typing import Any, Final, Self

import msgspec
from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import RunCancelled, RunContext, messages
from pydantic_ai.messages import AgentStreamEvent, PartDeltaEvent, PartEndEvent, PartStartEvent

from flowfabric import sync
from flowfabric.client.runs import Run
from flowfabric.client.updates import Updates
from flowfabric.codec import require_decoded
from flowfabric.contracts.ids import Name
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.steps import STREAM_STEP_SUFFIX
from flowfabric.engine.outages import reading_values
from flowfabric.integrations.access import blocking_iterator
from flowfabric.integrations.pydantic_ai.context import find_context
from flowfabric.integrations.pydantic_ai.event_masks import EventMasks
from flowfabric.integrations.pydantic_ai.streaming import text_of
from flowfabric.reruns.branches import is_inside_step
from flowfabric.task import Task
from flowfabric.task.integration import Integration
from flowfabric.util import arguments

FRAME_TYPE: Final = "agent_events"
_END: Final = '"end"'
_FAILED: Final = '"failed"'
_OF_MODEL: Final = (PartStartEvent, PartDeltaEvent, PartEndEvent, messages.FinalResultEvent)
_CUSTOM: Final = (messages.CustomEvent, messages.CapabilityEvent)


class _Header(msgspec.Struct, frozen=True):
    """The first line of a series."""

    step_key: str
    """The key of the step, which a series shares with its repetitions."""
    beside: list[str]
    """The ids of the series that are being written at this moment. All other earlier ones are over."""


class _Writing(set[str]):
    """The ids of the series that a handler run is writing."""


# Writing


async def emit_events(context: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
    """Store the agent's events for ``agent_events``. Pass this function as the ``event_stream_handler``.

    The first text of a response is sent at once, and later events are joined for 100 ms. The password fields
    among a tool's arguments are replaced by asterisks, and a codec that hides values hides the events too.
    """
    if (agent := find_context()) is None:
        return
    task, masks = agent.task, EventMasks(context)
    if is_inside_step():
        await _write_series(task, masks, events)
        return

    # The handler of a single run is called outside steps, again in every re-run, and with whole responses.
    async def write_in_step(*series: AgentStreamEvent) -> None:
        await task.step(f"run{STREAM_STEP_SUFFIX}", lambda: _write_series(task, masks, _listed(series)))

    response: list[AgentStreamEvent] = []
    async for event in events:
        if isinstance(event, _OF_MODEL):
            response.append(event)
            continue
        if response:
            await write_in_step(*response)
            response = []
        await write_in_step(event)
    if response:
        await write_in_step(*response)


async def emit_last_results(run_id: str | None, history: list[messages.ModelMessage] | None = None) -> None:
    """Store the tool results of a run that has ended among its tool calls. Some of them have had no event."""
    if (agent := find_context()) is None or (context := agent.calling_tools.pop(run_id, None)) is None:
        return
    history = history or context.messages
    last = max((at for at, message in enumerate(history) if message.kind == "response"), default=len(history))
    parts = [part for request in history[last + 1 :] for part in request.parts]
    results = [messages.FunctionToolResultEvent(one) for one in parts if one.part_kind == "tool-return"]
    if results:
        # A retry may end after another response, so the step's name identifies this one.
        await Integration(agent.task).optional_step(
            f"{results[0].tool_call_id} {context.run_step}{STREAM_STEP_SUFFIX}",
            lambda: _write_series(agent.task, EventMasks(context), _listed(results)),
        )


async def _listed(events: Iterable[AgentStreamEvent]) -> AsyncIterator[AgentStreamEvent]:
    for event in events:
        yield event


async def _write_series(task: Task, masks: EventMasks, events: AsyncIterable[AgentStreamEvent]) -> None:
    run, series_id = Integration(task), uuid.uuid4().hex
    writing, has_text = run.shared(_Writing), False
    lines: list[str] = []
    frames = run.text_frames(FRAME_TYPE, series_id, is_value=True)

    async def end_with(last_line: str) -> None:
        if series_id in writing:
            await frames.write("".join([*lines, last_line, "\n"]), is_output=False)

    async with AsyncExitStack() as stack:
        stack.callback(writing.discard, series_id)  # only once its last frame is stored
        await stack.enter_async_context(frames)
        try:
            async for event in events:
                if series_id not in writing:
                    lines.append(msgspec.json.encode(_Header(task.step_key, sorted(writing))).decode() + "\n")
                    writing.add(series_id)
                lines.append(masks.lines_of(event))
                if isinstance(event, _OF_MODEL):  # Any other comes alone, and shares the last line's frame.
                    is_first_text, text = not has_text and bool(text_of(event)), "".join(lines)
                    lines.clear()
                    has_text |= is_first_text
                    await frames.write(text, at_once=is_first_text)
        except RunCancelled:
            raise  # The partial answer counts.
        except Exception:
            await end_with(_FAILED)
            raise
        else:
            await end_with(_END)


# Reading


def agent_events(
    run: Run[Any] | sync.Run[Any], *, after: str | None = None, until: str | None = None
) -> AgentEvents:
    """Return the events that ``emit_events`` stores in a run, from the first one until the run ends.

    Iterate with ``async for``, or with ``for`` if the run belongs to a sync app. Responses never overlap, and
    every part is ended, also if the agent was stopped.

    A reader that starts after a request was repeated gets only the last response. One that has already
    received a part of another gets a ``ModelResponseRejectedEvent`` for that, and then the new response.

    Args:
        run: the run to read.
        after: the cursor of an update from ``Run.follow``, after which the events begin.
        until: the type of a frame that ends the events, as the run's completion does. A handler with many
            turns emits a frame before and after each, so that a reader can select one.

    Raises:
        InvalidEventCursor: ``after`` is no cursor.
        InvalidInput: ``until`` is no frame's type.
        pydantic_ai.RunCancelled: after the last event, if the run was cancelled. It carries no messages.
        RunFailed, RunExpired, RunSkipped: after the last event, as in ``Run.result``.
        Undecodable: the app lacks the codec that has hidden the events.
        EventsTrimmed: frames were removed before they were read.
    """
    arguments.require(until, Name | None, "until", "a frame's type, or None")
    return AgentEvents(run, after, until)


class AgentEvents:
    """The iterator that ``agent_events`` returns."""

    def __init__(self, run: Run[Any] | sync.Run[Any], after: str | None, until: str | None) -> None:
        followed = run if isinstance(run, Run) else run._inner
        self._run, self._events = run, _read_events(followed, followed.follow(after), until)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AgentStreamEvent:
        return await anext(self._events)

    def __iter__(self) -> Iterator[AgentStreamEvent]:
        if isinstance(self._run, Run):
            raise TypeError("The events of an async app's run need `async for`.")
        return blocking_iterator(self._run, self._events)

    async def aclose(self) -> None:
        """Stop reading."""
        await self._events.aclose()


async def _read_events(
    run: Run[Any], following: Updates, until: str | None
) -> AsyncGenerator[AgentStreamEvent]:
    reader, state = _Reader(), None
    async with aclosing(following._read_messages()) as updates:
        while state is None:
            with reading_values():
                update = await anext(updates)
            if update is None:  # Events are held until the reader has caught up, and knows of repetitions.
                for event in reader.take():
                    yield event
            elif update.name == "frame" and update.content["fields"]["frame_type"] == FRAME_TYPE:
                reader.add(update.content["fields"], update.content["attempt_index"])
            elif update.name == "frame" and update.content["fields"]["frame_type"] == until:
                state = PublicState.COMPLETED
            elif update.name == "ended":
                state = update.content["public_state"]
    for event in reader.finish(is_completed=state is PublicState.COMPLETED):
        yield event
    if state is PublicState.CANCELLED:
        raise RunCancelled("The run was cancelled.")
    if state is not PublicState.COMPLETED:
        run.result_of(await run.view())


@dataclass(eq=False)
class _Series:
    """A series, as far as it has been read.

    Attributes:
        rest: the start of a line that the next frame continues.
        shown: the number of events that the caller has received.
        is_over: whether no further event will come.
        is_complete: whether its step has written all its events.
        has_failed: whether an error or the loss of a worker has ended it, so that it is no answer.
    """

    step_key: str
    attempt_index: int
    events: list[AgentStreamEvent] = field(default_factory=list)
    rest: str = ""
    shown: int = 0
    is_over: bool = False
    is_complete: bool = False
    has_failed: bool = False

    @property
    def is_response(self) -> bool:
        return any(isinstance(event, _OF_MODEL) for event in self.events)

    @property
    def subjects(self) -> list[tuple[str, str | None]]:
        """The kind and the tool call id of each event, which are the same in a re-run."""
        return [(event.event_kind, getattr(event, "tool_call_id", None)) for event in self.events]


class _Reader:
    """The series of a run, put into one sequence of events without overlaps and repetitions."""

    def __init__(self) -> None:
        self._open: dict[str, _Series] = {}
        """The series that are being written, by their ids."""
        self._unshown: dict[str, _Series] = {}
        """The latest series of each step that is not completely shown, in order."""
        self._shown: dict[str, _Series] = {}
        """The series of each step from which the caller has events."""
        self._unanswered: dict[str, messages.ToolCallPart] = {}
        self._answered: set[str] = set()
        """The ids of the calls whose results are shown, which ``emit_last_results`` or a retry may repeat."""

    def add(self, fields: dict[str, str], attempt_index: int) -> None:
        """Read a frame."""
        text = fields.get("payload")
        data = base64.b64decode(fields["payload_base64"]) if text is None else text.encode()
        require_decoded(data, fields["encoding"])
        text, series_id = data.decode(), fields.get("correlation_id", "")
        if (series := self._open.get(series_id)) is None:
            first, _, text = text.partition("\n")
            try:
                header = msgspec.json.decode(first, type=_Header)
            except msgspec.DecodeError:
                return  # The stream no longer has the start of this series.
            for ended_id in self._open.keys() - header.beside:
                ended = self._open.pop(ended_id)
                ended.is_over, ended.has_failed = True, ended.attempt_index != attempt_index
            series = _Series(header.step_key, attempt_index)
            self._open[series_id] = self._unshown[header.step_key] = series
        *lines, rest = text.split("\n")
        for line in lines:
            whole, series.rest = series.rest + line, ""
            if whole in (_END, _FAILED):
                series.is_over, series.is_complete, series.has_failed = True, whole == _END, whole == _FAILED
                del self._open[series_id]
            else:
                series.events.append(self._parse(whole))
        series.rest += rest

    def take(self) -> Iterator[AgentStreamEvent]:
        """Yield the events that can be shown now."""
        while self._unshown:
            series = next(iter(self._unshown.values()))
            # Only what follows a response that was cut off tells whether its request is repeated.
            is_last = not series.is_complete and len(self._unshown) == 1
            if (earlier := self._shown.get(series.step_key, series)) is not series:
                # The step has run again. While it repeats what the caller has, there is nothing to take back.
                known, new = (
                    (earlier.events[: earlier.shown], series.events)
                    if earlier.is_response
                    else (earlier.subjects, series.subjects)
                )
                if len(new) < len(known) and new == known[: len(new)] and not series.is_over:
                    return
                if new[: len(known)] == known:
                    series.shown = len(known)
                else:
                    yield from _ending(earlier, is_rejected=True)
                self._shown[series.step_key] = series
            if series.shown or is_last or not series.has_failed:
                yield from self._show(series)
            if is_last or not series.is_over:
                return
            del self._unshown[series.step_key]
            yield from _ending(series, is_rejected=series.has_failed)
            if not series.is_complete:
                self._shown.pop(series.step_key, None)

    def finish(self, *, is_completed: bool) -> Iterator[AgentStreamEvent]:
        """Yield an ended run's remaining events, and end its unfinished parts and tool calls."""
        for series in self._open.values():
            series.is_over = True
        yield from self.take()
        for series in self._unshown.values():
            yield from _ending(series, is_rejected=series.has_failed and is_completed)
        for call in self._unanswered.values() if is_completed else ():
            result = messages.ToolReturnPart(
                call.tool_name,
                messages.INTERRUPTED_TOOL_RETURN_CONTENT,
                call.tool_call_id,
                outcome="interrupted",
                ui_visibility=call.ui_visibility,
            )
            yield messages.FunctionToolResultEvent(result)

    def _parse(self, line: str) -> AgentStreamEvent:
        event = _adapter().validate_json(line)
        return self._custom.validate_json(line) if isinstance(event, _CUSTOM) else event

    @cached_property
    def _custom(self) -> TypeAdapter[AgentStreamEvent]:
        """An adapter that also knows the classes that the program has declared since the first was built."""
        return _adapter.__wrapped__()

    def _show(self, series: _Series) -> Iterator[AgentStreamEvent]:
        for event in series.events[series.shown :]:
            series.shown += 1
            self._shown[series.step_key] = series
            match event:
                case PartEndEvent(part=messages.ToolCallPart() as call):
                    self._answered.discard(call.tool_call_id)  # Some models use an id again.
                case messages.FunctionToolCallEvent() if event.tool_call_id not in self._answered:
                    self._unanswered[event.tool_call_id] = event.part
                case messages.ToolResultEvent() if event.tool_call_id in self._answered:
                    continue
                case messages.ToolResultEvent():
                    self._answered.add(event.tool_call_id)
                    self._unanswered.pop(event.tool_call_id, None)
                case messages.DeferredToolRequestsEvent():
                    for call in event.requests.calls:  # The agent's caller may answer these.
                        self._unanswered.pop(call.tool_call_id, None)
                case _:
                    pass
            yield event


@cache
def _adapter() -> TypeAdapter[AgentStreamEvent]:
    return TypeAdapter(AgentStreamEvent, config=ConfigDict(val_json_bytes="base64"))


def _ending(series: _Series, *, is_rejected: bool) -> Iterator[AgentStreamEvent]:
    """Yield the end of a response's open part and, if the response is no answer, the event that says so."""
    parts: dict[int, Any] = {}
    start, is_open = None, False
    for event in series.events[: series.shown]:
        if isinstance(event, PartStartEvent):
            parts[event.index], start = event.part, event
            is_open = isinstance(
                event.part, (messages.TextPart, messages.ThinkingPart, messages.BaseToolCallPart)
            )
        elif isinstance(event, PartDeltaEvent):
            with suppress(KeyError):
                parts[event.index] = event.delta.apply(parts[event.index])
        elif isinstance(event, PartEndEvent):
            # An adapter keeps a text open if the next part is said to continue it.
            is_open = event.next_part_kind == event.part.part_kind in ("text", "thinking")
    if start is None:
        return
    if is_open:
        yield PartEndEvent(index=start.index, part=parts[start.index], origin=start.origin)
    if is_rejected:
        yield messages.ModelResponseRejectedEvent(
            response=messages.ModelResponse(list(parts.values()), state="interrupted"),
            reason=messages.ModelRequestAttempt(
                model_name="", outcome="rejected", timestamp=datetime.now(UTC), duration=timedelta()
            ),
            run_step=start.origin.run_step if start.origin else 0,
            attempt=start.origin.attempt if start.origin else 1,
        )
