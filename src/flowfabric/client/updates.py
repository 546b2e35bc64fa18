"""Following a run's state, progress, notes, frames and approvals, for ``Run.follow`` and live routes.

No state is kept per reader. A reader's cursor is a position in the store, so it can resume in any process.
"""

import base64
import re
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol, Self

import msgspec

from flowfabric import errors
from flowfabric.client.approvals import open_approval
from flowfabric.client.timeline import AMONG_FRAMES, Entry, Moment, Page, Timeline
from flowfabric.codec import JSON, Undecodable, decode_value
from flowfabric.contracts.base import Command
from flowfabric.contracts.cursors import BEGINNING, StreamCursor
from flowfabric.contracts.events import FROM_START
from flowfabric.contracts.notes import ReadNotesArgs
from flowfabric.contracts.questions import ListQuestionsArgs, QuestionInfo
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.streams import FRAMES_REMOVED, StreamFrame, TailFramesArgs
from flowfabric.core.payloads.payload_marks import without_class_tags
from flowfabric.core.topics import execution_topic
from flowfabric.reruns.branches import waiting_for_others
from flowfabric.util.json_text import exact_text, parse_exact
from flowfabric.util.sse import END, Message, encoded, heartbeat
lazy from flowfabric.contracts.wire import to_wire
lazy from flowfabric.core.call_secrets import without_call_secrets
lazy from flowfabric.engine.interface import AnyEngine

FRAME_ROWS: Final = 16
"""The number of frames per page. It is small, because frames may be large and a page is held in memory."""
AFTER_ALL_FRAMES: Final = (sys.maxsize,)
APPROVAL_FIELDS: Final = ("name", "waitpoint_id", "question", "arguments", "editable")
POLL_MS: Final = 2_000
"""The shortest interval at which a reader polls the store, in case it missed a notification."""
HEARTBEAT_S: Final = 15
"""The interval between heartbeats on an idle stream, since proxies close connections that stay silent."""


class Update(msgspec.Struct, frozen=True):
    """One change to a run: a new state, progress, note, stream frame or approval."""

    name: str
    """The type of update: ``state``, ``progress``, ``note``, ``frame``, ``approval`` or ``ended``."""
    content: dict[str, Any]
    cursor: str
    """The cursor to pass to ``follow(after=...)`` to resume after this update."""


class Updates:
    """The async iterator of ``Update`` objects that ``Run.follow`` returns. It stops when the run ends."""

    def __init__(
        self,
        engine: Callable[[], AnyEngine],
        namespace: str,
        find: Callable[[], Awaitable[str]],
        after: str | None,
    ) -> None:
        self._engine = engine
        self._namespace = namespace
        self._find = find
        self._after = after or FROM_START
        self._position = ExecutionCursor.parse(FROM_START if after == END else self._after)
        self._updates = self._read_updates()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Update:
        return await anext(self._updates)

    async def aclose(self) -> None:
        """Stop following the run."""
        await self._updates.aclose()

    async def as_sse(self) -> AsyncGenerator[str]:
        """Yield the updates as server-sent events, in the format of the server's live route.

        The HTTP response has already started when this runs, so a not-found error becomes a final event named
        ``error``.
        """
        cursor, sent_at = self._after, time.monotonic()
        try:
            async with aclosing(self._read_messages()) as messages:
                async for message in messages:
                    if message is None and time.monotonic() - sent_at < HEARTBEAT_S:
                        continue
                    cursor, sent_at = message.cursor if message else cursor, time.monotonic()
                    yield (encoded([message]) if message else heartbeat(cursor)).decode()
        except errors.NotFound as error:
            # A run that was never found may still be submitted. Otherwise, reconnecting repeats the error.
            cursor = FROM_START if cursor == FROM_START else END
            yield encoded([Message("error", {"code": error.code, "message": error.message}, cursor)]).decode()

    async def _read_updates(self) -> AsyncGenerator[Update]:
        async with aclosing(self._read_messages()) as messages:
            async for message in messages:
                if message is not None:
                    yield Update(message.name, _content_of(message, self._parse), message.cursor)

    async def _read_messages(self) -> AsyncGenerator[Message | None]:
        """Yield each update message, and yield None whenever the reader has caught up with the store."""
        if self._after == END:
            return
        execution_id = await self._find()
        source = RunSource(self._execute, execution_id, self._position)
        # Frames that were removed before they could be read cause an error. The exception is a reader that
        # began without a cursor and has not caught up yet: it starts each attempt at the oldest frame that is
        # still stored.
        is_new_reader, current_attempt = self._after == FROM_START, None
        with self._engine().notifier.subscribe(execution_topic(execution_id)) as changes:
            while not source.is_finished:
                messages = await source.read()
                for message in messages:
                    if message.name == "frame" and message.content["fields"]["mode"] == "durable":
                        fields, attempt = message.content["fields"], message.content["attempt_index"]
                        if (fields["frame_type"], fields["source"]) == (FRAMES_REMOVED, "engine"):
                            if is_new_reader and attempt != current_attempt:
                                continue
                            raise errors.EventsTrimmed(
                                "Frames were removed before they were read. Follow the run without a "
                                "cursor, or keep more frames with @ff.handler(max_frames=...)."
                            )
                        current_attempt = attempt
                    yield message
                if not (source.is_behind or source.is_finished):
                    yield None
                if not messages:
                    is_new_reader = False
                    async with waiting_for_others():
                        await changes.wait_or_poll(POLL_MS)

    async def _execute[R](self, command: Command[R]) -> R:
        return await self._engine().execute(command, namespace=self._namespace)

    @staticmethod
    def _parse(data: bytes) -> Any:
        return decode_value(data, JSON)


class ExactUpdates(Updates):
    """Updates whose notes and frames are results of ``parse_exact``, for a reader that prints them."""

    def __init__(self, engine: Callable[[], AnyEngine], namespace: str, execution_id: str) -> None:
        async def find() -> str:
            return execution_id

        super().__init__(engine, namespace, find, None)

    @staticmethod
    def _parse(data: bytes) -> Any:
        try:
            return parse_exact(without_class_tags(data))
        except ValueError, RecursionError:  # The frame may contain NaN.
            return decode_value(data, JSON)


def _content_of(message: Message, parse: Callable[[bytes], Any]) -> dict[str, Any]:
    """Convert a message from the server's live route to the content of an ``Update``.

    The fields are renamed, and the payload is decoded.
    """
    content: dict[str, Any] = message.content
    match message.name:
        case "progress":
            return {"percent": content["progress_pct"], "message": content["progress_message"]}
        case "frame":
            fields = content["fields"]
            return {
                "type": fields["frame_type"],
                "payload": _payload_of(fields, parse),
                "attempt": content["attempt_index"],
            }
        case "state" | "ended":
            return {"state": content["public_state"], **content}
        case "note" | "approval":
            return {name: parse(exact_text(value).encode()) for name, value in content.items()}
        case _:
            return content


def _payload_of(fields: dict[str, str], parse: Callable[[bytes], Any]) -> Any:
    if "payload" not in fields:
        return base64.b64decode(fields["payload_base64"])
    if fields["encoding"] == JSON:
        # Another client may have labelled a payload as JSON although it is not valid JSON.
        with suppress(Undecodable):
            return parse(fields["payload"].encode())
    return fields["payload"] if fields["encoding"] == "utf8" else fields["payload"].encode()


_CURSOR: Final = re.compile(r"([0-9a-f]*|start)\.(\d{1,9})\.(\d{1,18}-\d{1,18})(?:\.(\d{1,18}))?")


class ExecutionCursor(msgspec.Struct):
    """A cursor into an execution's history.

    It combines three positions: in the event log, in the frames of one attempt, and in the journal.

    >>> str(ExecutionCursor.parse("0200.1.1700-0"))
    '0200.1.1700-0'
    """

    events: str
    attempt_index: int = 0
    frames: str = BEGINNING.value
    steps_since: int = 0
    is_resumed: bool = False
    """Whether the reader has been connected before, and so may hold notes."""

    @classmethod
    def parse(cls, text: str) -> ExecutionCursor:
        """Parse a cursor that a client has sent back.

        Raises:
            InvalidEventCursor: the text is not a valid cursor.
        """
        if text == FROM_START:
            return cls(FROM_START)
        parts = _CURSOR.fullmatch(text)
        if parts is None:
            raise errors.InvalidEventCursor(
                field="cursor", value=repr(text[:64]), rule="a cursor that this stream has sent"
            )
        return cls(parts[1], int(parts[2]), parts[3], int(parts[4] or 0), is_resumed=True)

    def move_to(self, attempt_index: int, frame_id: str) -> None:
        """Move the cursor past a frame."""
        self.attempt_index, self.frames = attempt_index, frame_id

    def __str__(self) -> str:
        steps = f".{self.steps_since}" if self.steps_since else ""
        return f"{self.events}.{self.attempt_index}.{self.frames}{steps}"


class Execute(Protocol):
    """A function that executes commands with the reader's permissions."""

    async def __call__[R](self, command: Command[R]) -> R:
        """Execute one command."""


class Change(NamedTuple):
    """The current notes, progress or state of a run."""

    after: tuple[int, ...]
    """The position among the frames, which is comparable with the result of ``_frame_position``."""
    name: str
    value: Any


class RunSource:
    """A reader of an execution's updates.

    ``is_finished`` becomes True once the execution has ended and all its frames have been read.
    """

    def __init__(self, execute: Execute, execution_id: str, position: ExecutionCursor) -> None:
        self._execute = execute
        self._execution_id = execution_id
        self._position = position
        self._attempt_index: int | None = None
        """The attempt being read. The cursor stays at its last frame, whose time ``_rewind`` needs."""
        self._timeline = Timeline(self._frames)
        self._sent: dict[str, Any] = {
            "note": None if position.is_resumed else {},
            "progress": None,
            "state": None,
        }
        """The values that the reader has. The notes are None while they are unknown."""
        self._notes: dict[str, Any] = {}
        self._notes_version = (0, 0)
        self._notes_position: tuple[int, ...] = ()
        self._waitpoint_ids: tuple[str, ...] = ()
        """The open waitpoints among which approvals were last looked for."""
        self._approvals: dict[str, str] = {}
        """The arguments of the open approvals that the reader has, by their waitpoints."""
        self.is_finished = False

    @property
    def cursor(self) -> str:
        """The cursor from which to resume after all messages read so far."""
        return str(self._position)

    @property
    def is_behind(self) -> bool:
        """Whether the last read may have left stored history unread."""
        return self._timeline.is_behind

    async def read(self) -> list[Message]:
        """Return the next messages, without waiting.

        The state is read before the frames, so that the ``ended`` message follows every frame. The current
        notes, progress and state are held back until the history that precedes them has been returned.

        Raises:
            ExecutionNotFound: the execution does not exist.
        """
        view = await self._read_view()
        entries = await self._timeline.read(view)
        has_frames = any(entry.name == "frame" for entry in entries)
        if has_frames and view.completed_at is None:
            # Values may have been written between the first read and these frames.
            view = await self._read_view()
        changes = self._changes(view)
        messages = []
        for entry in entries:
            while changes and entry.name == "frame" and changes[0].after < _frame_position(entry):
                messages.append(self._message_of(changes.pop(0)))
            entry.advance()
            messages.append(Message(entry.name, entry.content, self.cursor))
        if not self._timeline.is_behind:
            if has_frames:
                # More frames may precede the remaining values, so the next read places those that it can.
                changes = [one for one in changes if one.after == AFTER_ALL_FRAMES and one.name != "state"]
            else:
                messages += await self._new_approvals(view)
            messages += map(self._message_of, changes)
        if view.completed_at is not None and not entries:
            self.is_finished = True
            messages.append(Message("ended", _state_of(view), END))
        return messages

    async def _read_view(self) -> RunView:
        """Return the run's view, and read its notes again if they have changed."""
        view = await self._execute(ReadRunArgs(execution_id=self._execution_id))
        if (version := (view.generation, view.notes_version)) != self._notes_version:
            notes = await self._execute(ReadNotesArgs(execution_id=self._execution_id))
            self._notes, self._notes_version = parse_exact(notes.document), version
            self._notes_position = notes.position
        return view

    async def _new_approvals(self, view: RunView) -> list[Message]:
        """Report the approvals that have opened or were edited, without secrets, as for a browser."""
        opened, known = view.open_waitpoint_ids, self._approvals
        if opened == self._waitpoint_ids and not known:
            return []
        questions, cursor = list[QuestionInfo](), None
        while opened:
            page = await self._execute(
                ListQuestionsArgs(execution_id=self._execution_id, approvals_only=True, cursor=cursor)
            )
            # One that is newer than the view may follow frames that have not been read.
            questions += [one for one in page.questions if one.waitpoint_id in opened]
            if (cursor := page.next_cursor) is None:
                break
        self._waitpoint_ids, self._approvals = opened, {one.waitpoint_id: one.arguments for one in questions}
        approvals = [
            open_approval(without_call_secrets(one), is_exact=True)
            for one in questions
            if known.get(one.waitpoint_id) != one.arguments
        ]
        return [
            Message("approval", {name: getattr(one, name) for name in APPROVAL_FIELDS}, self.cursor)
            for one in approvals
        ]

    def _changes(self, view: RunView) -> list[Change]:
        """Return the current values that have not been sent, in their order among the frames."""
        is_active = view.public_state is PublicState.ACTIVE
        values = [
            Change(self._notes_position or AFTER_ALL_FRAMES, "note", self._notes),
            Change(view.progress_position or AFTER_ALL_FRAMES, "progress", _progress_of(view)),
            Change(
                (view.current_attempt_index,) if is_active else AFTER_ALL_FRAMES, "state", _state_of(view)
            ),
        ]
        if values[1].value is None:
            self._sent["progress"] = None
        if self._sent["note"] is None and self._notes_version == (0, 0):
            self._sent["note"] = {}  # The run has never had notes.
        if self._sent["note"] is not None and not _changed_notes(self._sent["note"], self._notes):
            self._sent["note"] = self._notes  # Later reads need not compare them again.
        return sorted(filter(self._is_unsent, values), key=attrgetter("after"))

    def _is_unsent(self, change: Change) -> bool:
        sent = self._sent[change.name]
        return change.value is not sent if change.name == "note" else bool(change.value != sent)

    def _message_of(self, change: Change) -> Message:
        """Record a value as sent, and return its message. That of the notes has only the changed notes."""
        previous, content = self._sent[change.name], change.value
        self._sent[change.name] = content
        if change.name == "note":
            content = _changed_notes(previous or {}, content)
        return Message(change.name, content, self.cursor)

    async def _frames(self, view: RunView) -> Page:
        """Return the next frames, moving to the next attempt when the current attempt's stream is closed."""
        position, index = self._position, self._attempt_index
        if index is None or index >= view.total_attempt_count:
            await self._rewind(view)
            index = position.attempt_index
        while True:
            page = await self._execute(
                TailFramesArgs(
                    execution_id=self._execution_id,
                    attempt_index=index,
                    after=StreamCursor(position.frames) if index == position.attempt_index else BEGINNING,
                    count_limit=FRAME_ROWS,
                )
            )
            has_next_attempt = index + 1 < view.total_attempt_count
            if page.frames or not page.is_closed or not has_next_attempt:
                break
            index += 1
        self._attempt_index = index
        entries = [
            Entry(
                Moment(int(frame.id.partition("-")[0]), index, AMONG_FRAMES),
                "frame",
                frame_message(frame, index, "").content,
                partial(position.move_to, index, frame.id),
            )
            for frame in page.frames
        ]
        return Page(entries, has_more=len(entries) >= FRAME_ROWS or has_next_attempt)

    async def _rewind(self, view: RunView) -> None:
        """Move the cursor back to the first attempt that can have frames later than the cursor's frame.

        That is an earlier attempt only if a restore or a failover has undone the cursor's own. Frame ids are
        times, so the frames written since then follow the cursor's id in any attempt.
        """
        position = self._position
        index = min(position.attempt_index, max(0, view.total_attempt_count - 1))
        frame_ms = int(position.frames.partition("-")[0])
        while index and frame_ms:
            earlier = await self._execute(
                TailFramesArgs(
                    execution_id=self._execution_id,
                    attempt_index=index - 1,
                    after=StreamCursor(position.frames),
                    count_limit=1,
                )
            )
            if earlier.closed_at is None or earlier.closed_at <= frame_ms:
                break
            index -= 1
        position.attempt_index = index


def _changed_notes(previous: dict[str, Any], notes: dict[str, Any]) -> dict[str, Any]:
    """Return the notes that differ as JSON, in which ``false`` is not ``0``. A removed note is None."""
    if previous is notes:
        return {}
    names = previous | notes
    return {
        name: notes.get(name)
        for name in names
        if exact_text(notes.get(name)) != exact_text(previous.get(name))
    }


def _frame_position(frame: Entry) -> tuple[int, ...]:
    """Return a frame's attempt and the two numbers of its id."""
    return frame.moment.attempt_index, *map(int, frame.content["id"].split("-"))


def _state_of(view: RunView) -> dict[str, Any]:
    return {
        "execution_id": view.execution_id,
        "public_state": view.public_state,
        "current_attempt_index": view.current_attempt_index,
        "total_attempt_count": view.total_attempt_count,
        "generation": view.generation,
        "failure_reason": view.failure_reason,
        "failure_category": view.failure_category,
        "cancellation_reason": view.cancellation_reason,
        "completed_at": view.completed_at,
    }


def _progress_of(view: RunView) -> dict[str, Any] | None:
    if view.progress_pct is None and view.progress_message is None:
        return None
    return {"progress_pct": view.progress_pct, "progress_message": view.progress_message}


def frame_message(frame: StreamFrame, attempt_index: int, cursor: str) -> Message:
    """Convert a stream frame to the message that the server sends to clients that follow a run."""
    return Message("frame", {**to_wire(frame), "attempt_index": attempt_index}, cursor)
