"""Frame streams: commands that write and read the output of a running attempt."""

from typing import Annotated, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.cursors import BEGINNING, END, START, StreamCursor
from flowfabric.contracts.ids import (
    Amount,
    AttemptId,
    AttemptIndex,
    ExecutionId,
    FenceWrites,
    JsonText,
    LeaseEpoch,
    LeaseId,
    Name,
    OptionalName,
    PositiveMs,
    TimestampMs,
)
from flowfabric.contracts.limits import (
    PAYLOAD_BYTES_MAX,
    STREAM_READ_HARD_CAP,
    TAIL_BLOCK_MS_MAX,
    U32_MAX,
)
from flowfabric.contracts.words import Word
from flowfabric.errors import InvalidInput

_TAIL_LIMIT = 50
_READ_LIMIT = 100
_FLOOR, _CEILING, _ALPHA = 64, 16_384, 0.2

FRAMES_REMOVED = "frames_removed"
"""The type of the placeholder frame that readers receive for frames removed by the stream's length limit.

Its payload gives the number of removed frames, such as ``{"removed": 600}``.
"""

Uint32: TypeAlias = Annotated[int, Meta(ge=0, le=U32_MAX)]


class DurableMode(Value, tag_field="mode", tag="durable"):
    """A stream mode that keeps frames until the stream exceeds its maximum length."""


class SummaryMode(Value, tag_field="mode", tag="summary"):
    """A stream mode in which each frame is a JSON merge patch to one summary document."""

    patch_kind: Name = "json-merge-patch"


class BestEffortMode(Value, tag_field="mode", tag="best_effort"):
    """A stream mode for live output. The number of frames kept depends on the write rate and ``ttl_ms``."""

    ttl_ms: PositiveMs
    maxlen_floor: Uint32 = _FLOOR
    maxlen_ceiling: Uint32 = _CEILING
    ema_alpha: Annotated[float, Meta(gt=0.0, le=1.0)] = _ALPHA


StreamMode: TypeAlias = DurableMode | SummaryMode | BestEffortMode


class StreamVisibility(Word):
    """A filter that selects which of a stream's frames a read returns."""

    ALL = "all"
    EXCLUDE_BEST_EFFORT = "exclude_best_effort"


class FrameAppended(Outcome, tag="Appended"):
    """The frame was appended. ``frame_count`` is the total number of frames ever written to the stream."""

    entry_id: str
    frame_count: Amount
    summary_version: Amount | None = None


AppendFrameResult: TypeAlias = FrameAppended


class AppendFrameArgs(Command[AppendFrameResult]):
    """Append one frame to an attempt's stream.

    A payload larger than ``max_payload_bytes`` (default 65536) is rejected with ``retention_limit_exceeded``.
    """

    execution_id: ExecutionId
    attempt_index: AttemptIndex
    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    attempt_id: AttemptId
    frame_type: Name
    timestamp: TimestampMs | None = None
    payload: Annotated[bytes, Meta(max_length=PAYLOAD_BYTES_MAX)]
    encoding: OptionalName | None = None
    metadata_json: JsonText | None = None
    correlation_id: OptionalName | None = None
    source: OptionalName | None = None
    mode: StreamMode = DurableMode()
    retention_maxlen: Uint32 | None = None
    max_payload_bytes: Uint32 | None = None
    writes: FenceWrites | None = None


class StreamFrame(Value):
    """A frame of a stream, consisting of an id, named text fields and a payload.

    On the wire, the payload is sent among the text fields. Its name is ``payload`` if it is valid UTF-8, and
    ``payload_base64`` otherwise.
    """

    id: str
    fields: dict[str, str]
    payload: bytes = b""


class StreamFrames(Value):
    """A page of frames. If the stream is closed, the page also gives the time and reason of the closure.

    If older frames were removed, a ``frames_removed`` frame precedes the oldest retained frame. It does not
    count towards the requested number of frames.
    """

    frames: tuple[StreamFrame, ...] = ()
    closed_at: TimestampMs | None = None
    closed_reason: str | None = None

    @property
    def is_closed(self) -> bool:
        """Whether the stream is closed, so that no more frames will be appended."""
        return self.closed_at is not None


ReadFramesResult: TypeAlias = StreamFrames


class ReadFramesArgs(Command[ReadFramesResult]):
    """Read the frames between two stream positions, inclusive."""

    execution_id: ExecutionId
    attempt_index: AttemptIndex
    from_id: StreamCursor = START
    to_id: StreamCursor = END
    count_limit: int = _READ_LIMIT
    visibility: StreamVisibility = StreamVisibility.ALL

    def validate(self) -> None:
        """Check that ``count_limit`` is within range."""
        _check_count_limit(self.count_limit)


class TailFramesArgs(Command[ReadFramesResult]):
    """Read the frames after a stream position, waiting up to ``block_ms`` if there are none yet."""

    execution_id: ExecutionId
    attempt_index: AttemptIndex
    after: StreamCursor = BEGINNING
    block_ms: Annotated[int, Meta(ge=0, le=TAIL_BLOCK_MS_MAX)] = 0
    count_limit: int = _TAIL_LIMIT
    visibility: StreamVisibility = StreamVisibility.ALL

    def validate(self) -> None:
        """Check that ``count_limit`` is within range and that ``after`` is an entry id."""
        _check_count_limit(self.count_limit)
        if not self.after.is_concrete:
            raise InvalidInput(field="after", value=self.after, rule="a concrete cursor such as 0-0")


class SummaryDocument(Value):
    """The summary of a stream: a JSON document and the number of patches that have been applied to it."""

    document: bytes
    version: Amount
    patch_kind: str
    first_applied_ms: TimestampMs
    last_updated_ms: TimestampMs


class ReadSummaryArgs(Command[SummaryDocument | None]):
    """Read a stream's summary; ``None`` when there is none."""

    execution_id: ExecutionId
    attempt_index: AttemptIndex


def _check_count_limit(count_limit: int) -> None:
    if count_limit < 1:
        raise InvalidInput(
            field="count_limit", value=count_limit, rule="count_limit must be >= 1", rule_is="problem"
        )
    if count_limit > STREAM_READ_HARD_CAP:
        raise InvalidInput(field="count_limit", value=count_limit, rule="count_limit_exceeds_hard_cap")
