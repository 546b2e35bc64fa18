"""The source of ``/v1/runs/{id}/follow``, whose messages are plain JSON with a ``type`` field."""

import base64
from typing import Any, TypeAlias

import msgspec

from flowfabric.client.documents import RunAnswer, json_or_bytes, run_document
from flowfabric.client.updates import ExecutionCursor, RunSource
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.states import PublicState
from flowfabric.core.topics import execution_topic
from flowfabric.util.sse import Message
lazy from flowfabric.server.request import ApiRequest


class StateUpdate(msgspec.Struct, tag="state"):
    """The run's state or its number of attempts has changed."""

    public_state: PublicState
    attempts: int


class ProgressUpdate(msgspec.Struct, tag="progress"):
    """The handler has reported its progress."""

    progress_pct: int | None
    progress_message: str | None


class NoteUpdate(msgspec.Struct, tag="note"):
    """All notes at first in each connection, then those that have changed. A removed note is null."""

    notes: dict[str, Any]


class FrameUpdate(msgspec.Struct, tag="frame"):
    """A frame that the handler has emitted. A payload that is neither JSON nor text is in base64."""

    frame_type: str
    payload: Any
    payload_base64: bytes | None
    attempt: int


class ApprovalUpdate(msgspec.Struct, tag="approval"):
    """An approval is open, or its arguments were edited. Each connection starts with those that are open."""

    name: str
    waitpoint_id: str
    question: str
    arguments: dict[str, Any] | None
    editable: bool


class EndedUpdate(msgspec.Struct, tag="ended"):
    """The run has ended. This is the last message."""

    run: RunAnswer


class ErrorUpdate(msgspec.Struct, tag="error"):
    """The stream cannot continue. The message has the fields of an error response."""

    error: str


RunUpdate: TypeAlias = (
    StateUpdate | ProgressUpdate | NoteUpdate | FrameUpdate | ApprovalUpdate | EndedUpdate | ErrorUpdate
)


class RunUpdateSource(RunSource):
    """A source of the updates that ``Run.follow`` yields. It ends with the run."""

    _view: RunView

    def __init__(self, request: ApiRequest, execution_id: str, cursor: ExecutionCursor) -> None:
        super().__init__(request.execute, execution_id, cursor)
        self._notifier = request.engine.notifier

    async def poll(self, block_ms: int) -> list[Message]:
        """Return the run's next updates.

        Raises:
            ExecutionNotFound: there is no such run.
        """
        with self._notifier.subscribe(execution_topic(self._execution_id)) as changes:
            messages = await self.read()
            if not messages and await changes.wait(block_ms):
                messages = await self.read()
        return [Message(message.name, self._update_of(message), message.cursor) for message in messages]

    async def _read_view(self) -> RunView:
        # Keep the view that ends the stream. A second read might find the run replayed.
        self._view = await super()._read_view()
        return self._view

    def _update_of(self, message: Message) -> RunUpdate:
        content = message.content
        match message.name:
            case "state":
                return StateUpdate(content["public_state"], content["total_attempt_count"])
            case "progress":
                return ProgressUpdate(**content)
            case "note":
                return NoteUpdate(content)
            case "approval":
                return ApprovalUpdate(**content)
            case "frame":
                fields = content["fields"]
                return FrameUpdate(fields["frame_type"], *_payload_of(fields), content["attempt_index"])
            case _:
                return EndedUpdate(run_document(self._view))


def _payload_of(fields: dict[str, str]) -> tuple[Any, bytes | None]:
    if "payload" not in fields:
        return None, base64.b64decode(fields["payload_base64"])
    if fields["encoding"] == "utf8":
        return fields["payload"], None
    return json_or_bytes(fields["payload"].encode(), fields["encoding"])
