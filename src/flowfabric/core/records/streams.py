"""Records of frame streams and their summary documents."""

from flowfabric.core.records.base import Record


class StreamMeta(Record):
    """The state of one attempt's frame stream."""

    KIND = "stream"

    execution_id: str
    attempt_index: int
    created_at: int
    last_ms: int = 0
    last_seq: int = -1
    frame_count: int = 0
    """The total number of frames ever appended. Trimming does not reduce it."""
    durable_retained: int = 0
    """The number of durable frames still stored. Summary and live frames have their own counters."""
    summary_retained: int = 0
    live_retained: int = 0
    total_bytes: int = 0
    last_frame_at: int | None = None
    trimmed_at: int | None = None
    """The time at which frames of any mode were last trimmed."""
    removed: int = 0
    """The number of durable frames that were deleted to keep the stream within its length limit.

    Readers of the stream are given this number.
    """
    live_rate_hz: float | None = None
    live_last_at: int | None = None
    live_expires_at: int | None = None
    summary_version: int = 0

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.attempt_index}"


class StreamSummary(Record):
    """The JSON summary document of a stream. Every summary-mode frame updates this document."""

    KIND = "summary"
    LARGE = True

    execution_id: str
    attempt_index: int
    document: bytes
    version: int
    patch_kind: str
    first_applied_ms: int
    last_updated_ms: int

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.attempt_index}"
