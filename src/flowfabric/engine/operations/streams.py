"""Reading frame streams, by range or by tailing.

A read never returns a frame while an earlier frame could still be missing. To ensure this, it loads the
stream's record first, and returns no frame newer than the latest frame listed in that record.
"""

import asyncio
import heapq
import itertools

import msgspec

from flowfabric import errors
from flowfabric.contracts.cursors import StreamCursor
from flowfabric.contracts.streams import (
    FRAMES_REMOVED,
    ReadFramesArgs,
    ReadFramesResult,
    StreamFrame,
    StreamFrames,
    StreamVisibility,
    TailFramesArgs,
)
from flowfabric.core.records import Execution, PastAttempt, StreamMeta, key_for
from flowfabric.core.rules.shared.rounds import RESTARTED
from flowfabric.core.rules.streams import frames_kept
from flowfabric.core.streams import (
    BEFORE_ALL,
    DURABLE,
    LIVE,
    POSITION_MAX,
    SUMMARY,
    Position,
    decode_frame,
    entry_id,
    parse_position,
    position_before,
    stream_key,
)
from flowfabric.core.topics import execution_topic
from flowfabric.core.work import Envelope, Frame
from flowfabric.engine.operations.lists import load_one
from flowfabric.engine.operations.registry import operation
lazy from flowfabric.engine.context import Context

AFTER_ALL: Position = (POSITION_MAX, POSITION_MAX)


@operation(ReadFramesArgs)
async def read_frames(engine: Context, args: ReadFramesArgs, envelope: Envelope) -> ReadFramesResult:
    """Return the frames between two positions, inclusive.

    An attempt that has not started, or never wrote a frame, reads as empty.

    Raises:
        ExecutionNotFound: the execution does not exist.
    """
    first = _parse_cursor(args.from_id, missing_seq=0)
    last = _parse_cursor(args.to_id, missing_seq=POSITION_MAX)
    return await _read_page(engine, args, envelope, first, last)


@operation(TailFramesArgs)
async def tail_frames(engine: Context, args: TailFramesArgs, envelope: Envelope) -> ReadFramesResult:
    """Return the frames after a position. If there are none, wait for a frame or the end of the stream.

    No resource is held while waiting. The commit that appends a frame or ends the attempt wakes the reader,
    which then reads again.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + args.block_ms / 1_000
    ms, seq = parse_position(args.after.value, missing_seq=0)
    first = (ms, seq + 1) if seq < POSITION_MAX else (min(ms + 1, POSITION_MAX), 0)
    with engine.notifier.subscribe(execution_topic(args.execution_id)) as subscription:
        while True:
            page = await _read_page(engine, args, envelope, first, AFTER_ALL)
            remaining_ms = (deadline - loop.time()) * 1_000
            if page.frames or page.is_closed or remaining_ms <= 0:
                return page
            if not await subscription.wait(remaining_ms) or engine.notifier.closed:
                return page


async def _read_page(
    engine: Context,
    args: ReadFramesArgs | TailFramesArgs,
    envelope: Envelope,
    first: Position,
    last: Position,
) -> StreamFrames:
    """Read a page of frames from all visible parts of a stream, in id order."""
    identity, limit = f"{args.execution_id}/{args.attempt_index}", args.count_limit
    keys = [
        key_for(Execution, args.execution_id),
        key_for(PastAttempt, identity),
        key_for(StreamMeta, identity),
    ]
    loaded = await engine.store.load(keys)
    execution, past, stream = map({key: record for key, _, record in loaded.rows}.get, keys)
    if (
        not isinstance(execution, Execution)
        or execution.removing_since is not None
        or envelope.namespace not in (None, execution.namespace)
    ):
        raise errors.ExecutionNotFound(execution_id=args.execution_id)
    attempt = execution.attempt
    if attempt is None or attempt.attempt_index != args.attempt_index:
        attempt = past.attempt if isinstance(past, PastAttempt) else None
    closed_at, reason = (attempt.stream_closed_at, attempt.stream_closed_reason) if attempt else (None, None)
    if attempt is None and execution.round is not None and args.attempt_index < execution.first_attempt:
        closed_at, reason = execution.round.began_at, RESTARTED
    if not isinstance(stream, StreamMeta) or first > (last := min(last, (stream.last_ms, stream.last_seq))):
        return StreamFrames(frames=(), closed_at=closed_at, closed_reason=reason)

    retained = {DURABLE: stream.durable_retained, SUMMARY: stream.summary_retained}
    if args.visibility is StreamVisibility.ALL and (stream.live_expires_at or 0) > loaded.now:
        # Include live frames only until they expire, even if they have not been deleted yet.
        retained[LIVE] = stream.live_retained
    parts = [stream_key(args.execution_id, args.attempt_index, part) for part in retained if retained[part]]
    pages = [await engine.store.read_frames(part, first=first, last=last, limit=limit) for part in parts]
    frames = list(itertools.islice(heapq.merge(*pages, key=_position), limit))
    shown = [decode_frame(frame) for frame in frames]
    # Look for a gap if frames have been trimmed, or if the stream is long enough that they may have been
    # trimmed during this read.
    if stream.removed or 0 < frames_kept(execution) <= 2 * stream.durable_retained:
        at = next((at for at, frame in enumerate(frames) if frame.stream.endswith(f"/{DURABLE}")), None)
        if at is not None and (gap := await _gap_before(engine, frames[at], first)):
            shown.insert(at, gap)
    return StreamFrames(frames=tuple(shown), closed_at=closed_at, closed_reason=reason)


async def _gap_before(engine: Context, frame: Frame, first: Position) -> StreamFrame | None:
    """Return a marker frame that reports the frames trimmed before ``frame``, or None.

    A marker is returned only if frames were trimmed and ``frame`` is the oldest durable frame that remains.
    The number of trimmed frames is read after the page, so that it includes any that were trimmed meanwhile.
    """
    if first > BEFORE_ALL:
        earlier = await engine.store.read_frames(frame.stream, last=position_before(first), limit=1)
        if earlier:
            return None
    stream = await load_one(engine.store, StreamMeta, frame.stream.removesuffix(f"/{DURABLE}"))
    if stream is None or not stream.removed:
        return None
    fields = {
        "encoding": "json",
        "frame_type": FRAMES_REMOVED,
        "mode": DURABLE,
        "source": "engine",
        "ts": str(stream.trimmed_at),
    }
    payload = msgspec.json.encode({"removed": stream.removed})
    return StreamFrame(id=entry_id(position_before(_position(frame))), fields=fields, payload=payload)


def _position(frame: Frame) -> Position:
    return frame.ms, frame.seq


def _parse_cursor(cursor: StreamCursor, *, missing_seq: int) -> Position:
    ends = {"start": BEFORE_ALL, "end": AFTER_ALL}
    return ends.get(cursor.value) or parse_position(cursor.value, missing_seq=missing_seq)
