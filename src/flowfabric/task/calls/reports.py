"""Stream frames and progress reports, which have no journal entries."""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final

from flowfabric.codec import encode_value
from flowfabric.contracts.executions import UpdateProgressArgs
from flowfabric.contracts.streams import AppendFrameArgs, DurableMode, StreamMode
from flowfabric.reruns.branches import current_tries, is_inside_step
lazy from flowfabric.task.calls.repeated_frames import is_stored
lazy from flowfabric.task.runtime import Runtime

before_emit: Final[ContextVar[Callable[[], Awaitable[None]] | None]] = ContextVar(
    "flowfabric_before_emit", default=None
)
"""A function that waits for the text that a new frame must not overtake; see ``text_frames``."""


async def emit(
    runtime: Runtime, frame_type: str, payload: Any, correlation_id: str | None, mode: StreamMode | None
) -> None:
    """Implement ``Task.emit``."""
    frame = new_frame(runtime, frame_type, payload, correlation_id, mode)
    make_interruptible()
    async with runtime.journal.minor_call("emit") as call:
        # A step sends its text again whenever it runs, and so the frames among that text.
        if is_inside_step() and (until_sent := before_emit.get()) is not None:
            await until_sent()
        elif runtime.matcher.is_rerun and is_stored(runtime, call, frame):
            return
        async with runtime.frames.admitted():
            await runtime.leased.execute(frame)


def make_interruptible() -> None:
    """Let a cancellation interrupt the steps around the caller at once, because they stream their output."""
    for enclosing in current_tries():
        enclosing.is_interruptible = True


def new_frame(
    runtime: Runtime, frame_type: str, payload: Any, correlation_id: str | None, mode: StreamMode | None
) -> AppendFrameArgs:
    """Return the command that appends a frame under the current lease."""
    data, encoding = (
        (payload.encode(), "utf8") if isinstance(payload, str) else encode_value(payload, labels_values=False)
    )
    return AppendFrameArgs(
        execution_id=runtime.execution_id,
        attempt_index=runtime.claim.attempt_index,
        lease_id=runtime.claim.lease_id,
        lease_epoch=runtime.claim.lease_epoch,
        attempt_id=runtime.claim.attempt_id,
        frame_type=frame_type,
        payload=data,
        encoding=encoding,
        correlation_id=correlation_id,
        mode=mode or DurableMode(),
    )


async def progress(runtime: Runtime, percent: int | None, message: str | None) -> None:
    """Implement ``Task.progress``."""
    update = UpdateProgressArgs(
        execution_id=runtime.execution_id,
        lease_id=runtime.claim.lease_id,
        lease_epoch=runtime.claim.lease_epoch,
        attempt_id=runtime.claim.attempt_id,
        progress_pct=percent,
        progress_message=message,
    )
    send = runtime.leased.report_progress_soon if is_inside_step() else runtime.leased.execute
    async with runtime.journal.minor_call("progress"):
        await send(update)
