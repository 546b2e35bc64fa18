"""Frame streams: the output that an attempt writes while it runs.

A stream is closed exactly when its attempt ends, so closing writes nothing here. Entry ids increase strictly
within an attempt, the counts in ``StreamMeta`` match the retained frames, and only the lease holder appends.
An append checks the execution's version but does not write the execution, so it does not conflict with other
commands that change the execution.
"""

import math
from typing import Final, NamedTuple

from flowfabric import errors
from flowfabric.contracts.limits import FRAME_BYTES_MAX, STREAM_RETENTION_MAXLEN
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.contracts.streams import (
    AppendFrameArgs,
    AppendFrameResult,
    BestEffortMode,
    DurableMode,
    FrameAppended,
    ReadSummaryArgs,
    SummaryDocument,
    SummaryMode,
)
from flowfabric.core.commands import ExpireLiveFramesArgs, Settled
from flowfabric.core.payloads.merge_patch import EMPTY_DOCUMENT, patch_document
from flowfabric.core.projection import project
from flowfabric.core.records import Execution, Key, StreamMeta, StreamSummary, key_for
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.shared.fencing import check_writes
from flowfabric.core.rules.shared.transitions import regain_lease
from flowfabric.core.streams import DURABLE, LIVE, SUMMARY, encode_frame, entry_id, stream_key
from flowfabric.core.vocabulary import LeaseState
from flowfabric.core.work import Trim, Work

PATCH_KIND: Final = "json-merge-patch"
SUMMARY_WINDOW: Final = 64
LIVE_HORIZON: Final = 2
"""How long a live frame is kept, as a multiple of its TTL."""
SLACK_DIVISOR: Final = 100
"""The divisor that determines how far a stream may grow past its size limit before it is trimmed.

Unless the caller set the limit explicitly, the stream may hold ``size // SLACK_DIVISOR`` extra frames. A
large stream is therefore trimmed occasionally instead of on every append.
"""

ENCODING: Final = "utf8"
SOURCE: Final = "worker"


class Window(NamedTuple):
    """A limit on the number of durable or live frames that a stream keeps.

    A ``size`` of None means no limit.
    """

    size: int | None
    slack: int = 0
    reports_removals: bool = False
    """Whether readers see a gap marker in place of trimmed frames.

    This is true only for durable frames whose limit comes from the execution's stream policy.
    """


def stream_identity(execution_id: str, attempt_index: int) -> str:
    """Return the identity shared by the records of one attempt's stream."""
    return f"{execution_id}/{attempt_index}"


def position_among_frames(work: Work, execution: Execution, *, is_progress: bool) -> tuple[int, ...]:
    """Return a key that sorts a write of notes or progress after the frames and notes that precede it.

    The key starts with the attempt and the id of its last frame, because times are too coarse to sort by.
    """
    attempt_index = execution.attempt_count - 1
    stream = work.read(StreamMeta, stream_identity(execution.execution_id, attempt_index))
    last = (0, 0) if stream is None else (stream.last_ms, stream.last_seq)
    return attempt_index, *last, execution.notes_version, int(is_progress)


def _subject(args: AppendFrameArgs) -> Key:
    return key_for(StreamMeta, stream_identity(args.execution_id, args.attempt_index))


def _reads(args: AppendFrameArgs) -> tuple[Key, ...]:
    execution = key_for(Execution, args.execution_id)
    if isinstance(args.mode, SummaryMode):
        return execution, key_for(StreamSummary, stream_identity(args.execution_id, args.attempt_index))
    return (execution,)


@rule(AppendFrameArgs, subject=_subject, reads=_reads, idempotent=False)
def append_frame(work: Work, args: AppendFrameArgs) -> AppendFrameResult:
    """Append a frame to the attempt's stream, and trim old frames according to the frame's mode.

    ``retention_maxlen`` is an exact limit on durable frames, and 0 keeps all of them. If it is unset, the
    execution's stream policy sets the limit.

    Raises:
        RetentionLimitExceeded: the payload, or the resulting summary, is too large.
        ExecutionNotFound: the execution does not exist.
        StreamClosed: the execution is not running.
        StaleOwnerCannotAppend: the lease was revoked, or the caller does not hold the current attempt.
        InvalidInput: a summary patch is not a JSON object, or is nested too deeply.
    """
    size, cap = (
        len(args.payload),
        FRAME_BYTES_MAX if args.max_payload_bytes is None else args.max_payload_bytes,
    )
    if size > cap:
        raise errors.RetentionLimitExceeded(
            field="payload", value=f"{size} bytes", rule=f"at most {cap} bytes"
        )
    execution = work.execution(args.execution_id)
    _check_owner(work, execution, args)
    stream = work.edit(
        work.read(StreamMeta, stream_identity(args.execution_id, args.attempt_index))
        or StreamMeta(execution_id=args.execution_id, attempt_index=args.attempt_index, created_at=work.now)
    )
    # Entry ids must increase strictly, even if the clock was set back.
    position = max((work.now, 0), (stream.last_ms, stream.last_seq + 1))
    stream.last_ms, stream.last_seq = position
    stream.frame_count += 1
    stream.total_bytes += size
    stream.last_frame_at = work.now
    timestamp = work.now if args.timestamp is None else args.timestamp
    fields = frame_fields(args, str(timestamp))
    version: int | None = None
    match args.mode:
        case DurableMode() if args.retention_maxlen is not None:
            part, window = DURABLE, Window(args.retention_maxlen or None)
        case DurableMode():
            kept = frames_kept(execution)
            part, window = DURABLE, Window(kept or None, slack=kept // SLACK_DIVISOR, reports_removals=True)
        case SummaryMode():
            part, window = SUMMARY, Window(SUMMARY_WINDOW)
            version = _patch_summary(work, stream, args, args.mode)
            fields["summary_version"] = str(version)
        case BestEffortMode():
            part, window = LIVE, _live_window(work, stream, args.mode)
            fields["ttl_ms"] = str(args.mode.ttl_ms)
    key = stream_key(args.execution_id, args.attempt_index, part)
    work.append(encode_frame(key, position, fields, args.payload))
    _retain(work, stream, part, window)
    return FrameAppended(entry_id=entry_id(position), frame_count=stream.frame_count, summary_version=version)


def _check_owner(work: Work, execution: Execution, args: AppendFrameArgs) -> None:
    """Raise unless the caller holds the lease and is writing to the current attempt."""
    lease, attempt = execution.lease, execution.attempt
    if execution.phase is not LifecyclePhase.ACTIVE or lease is None or attempt is None:
        raise errors.StreamClosed(
            execution_id=args.execution_id,
            attempt_index=args.attempt_index,
            lifecycle_phase=execution.phase,
            terminal_outcome=execution.outcome,
        )
    held = (lease.lease_id, lease.epoch, attempt.attempt_id, attempt.attempt_index)
    claimed = (args.lease_id, args.lease_epoch, args.attempt_id, args.attempt_index)
    if lease.state is LeaseState.REVOKED or held != claimed:
        raise errors.StaleOwnerCannotAppend(
            execution_id=args.execution_id, attempt_index=args.attempt_index, current_epoch=lease.epoch
        )
    if args.writes is not None:
        check_writes(work, execution, lease, args.writes)
    if lease.state is LeaseState.EXPIRED:
        regain_lease(work, work.edit(execution))


def frame_fields(args: AppendFrameArgs, timestamp: str) -> dict[str, str]:
    """Return a frame's metadata fields as strings."""
    fields = {
        "frame_type": args.frame_type,
        "ts": timestamp,
        "encoding": args.encoding or ENCODING,
        "source": args.source or SOURCE,
        "mode": str(args.mode.__struct_config__.tag),
    }
    if args.correlation_id is not None:
        fields["correlation_id"] = args.correlation_id
    if args.metadata_json:
        fields["metadata_json"] = args.metadata_json
    return fields


def frames_kept(execution: Execution) -> int:
    """Return how many durable frames the execution's policy keeps per attempt. 0 means all."""
    policy = None if execution.policy is None else execution.policy.stream_policy
    return STREAM_RETENTION_MAXLEN if policy is None else policy.retention_maxlen


def _live_window(work: Work, stream: StreamMeta, mode: BestEffortMode) -> Window:
    """Return the retention window for live frames, sized from their measured rate and their TTL."""
    if mode.maxlen_floor > mode.maxlen_ceiling:
        raise errors.InvalidInput(
            field="mode.maxlen_floor",
            value=mode.maxlen_floor,
            rule="at most mode.maxlen_ceiling",
            rule_is="condition",
        )
    if stream.live_expires_at is not None and stream.live_expires_at <= work.now:
        _expire_live(work, stream)
    horizon_ms = mode.ttl_ms * LIVE_HORIZON
    if stream.live_rate_hz is None or stream.live_last_at is None:
        stream.live_rate_hz = mode.maxlen_floor * 1_000 / horizon_ms
    else:
        # Estimate the frame rate with an exponential moving average.
        sample = 1_000 / max(work.now - stream.live_last_at, 1)
        stream.live_rate_hz = mode.ema_alpha * sample + (1 - mode.ema_alpha) * stream.live_rate_hz
    stream.live_last_at = work.now
    # Appending a frame with a short TTL must not make earlier frames with a longer TTL expire early.
    stream.live_expires_at = max(stream.live_expires_at or 0, work.now + horizon_ms)
    wanted = stream.live_rate_hz * horizon_ms / 1_000
    size = math.ceil(min(max(wanted, mode.maxlen_floor), mode.maxlen_ceiling))
    return Window(size, slack=size // SLACK_DIVISOR)


def _patch_summary(work: Work, stream: StreamMeta, args: AppendFrameArgs, mode: SummaryMode) -> int:
    """Merge the frame into the summary document, and return the document's new version."""
    if mode.patch_kind != PATCH_KIND:
        raise errors.InvalidInput(field="mode.patch_kind", value=mode.patch_kind, rule=f"only {PATCH_KIND}")
    before = work.read(StreamSummary, stream.identity)
    document = patch_document(EMPTY_DOCUMENT if before is None else before.document, args.payload)
    stream.summary_version += 1
    work.add(
        StreamSummary(
            execution_id=args.execution_id,
            attempt_index=args.attempt_index,
            document=document,
            version=stream.summary_version,
            patch_kind=mode.patch_kind,
            first_applied_ms=work.now if before is None else before.first_applied_ms,
            last_updated_ms=work.now,
        )
    )
    return stream.summary_version


def _retain(work: Work, stream: StreamMeta, part: str, window: Window) -> None:
    """Count a newly appended durable or live frame, and trim the frames of that type to ``window``."""
    retained = getattr(stream, f"{part}_retained") + 1
    if window.size is not None and retained > window.size + window.slack:
        stream.removed += retained - window.size if window.reports_removals else 0
        _trim(work, stream, part, window.size)
    elif stream.trimmed_at == work.now:
        # A commit applies its trims after all its appends, and only the last trim of each stream part counts.
        # An earlier command in the same commit may have requested a trim. Repeat it with the new frame count,
        # so that the new frame does not push out an older frame.
        _trim(work, stream, part, retained)
    else:
        setattr(stream, f"{part}_retained", retained)


def _trim(work: Work, stream: StreamMeta, part: str, keep: int) -> None:
    work.trim(Trim(stream_key(stream.execution_id, stream.attempt_index, part), keep))
    setattr(stream, f"{part}_retained", keep)
    stream.trimmed_at = work.now


def _expire_live(work: Work, stream: StreamMeta) -> None:
    """Delete a stream's live frames and reset their rate estimate."""
    _trim(work, stream, LIVE, 0)
    stream.live_expires_at = stream.live_rate_hz = stream.live_last_at = None


@rule(
    ExpireLiveFramesArgs,
    subject=no_subject,
    reads=lambda args: (key_for(StreamMeta, args.stream_id),),
)
def expire_live_frames(work: Work, args: ExpireLiveFramesArgs) -> Settled:
    """Delete a stream's live frames once they have expired, keeping its other frames."""
    stream = work.read(StreamMeta, args.stream_id)
    if stream is None or stream.live_expires_at is None:
        return Settled(action="gone")
    if stream.live_expires_at > work.now:
        return Settled(action="kept")
    _expire_live(work, work.edit(stream))
    return Settled(action="expired")


@rule(
    ReadSummaryArgs,
    subject=no_subject,
    reads=lambda args: (
        key_for(Execution, args.execution_id),
        key_for(StreamSummary, stream_identity(args.execution_id, args.attempt_index)),
    ),
)
def read_summary(work: Work, args: ReadSummaryArgs) -> SummaryDocument | None:
    """Return the summary of an attempt's stream, or None if it has no summary."""
    work.execution(args.execution_id)
    summary = work.read(StreamSummary, stream_identity(args.execution_id, args.attempt_index))
    if summary is None:
        return None
    return project(SummaryDocument, summary)
