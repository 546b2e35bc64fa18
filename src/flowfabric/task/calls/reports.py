"""Stream frames and progress reports, which have no journal entries and are sent again by every run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flowfabric.codec import encode_value
from flowfabric.contracts.executions import UpdateProgressArgs
from flowfabric.contracts.streams import AppendFrameArgs, DurableMode, StreamMode

if TYPE_CHECKING:
    from flowfabric.task.runtime import Runtime


async def emit(
    runtime: Runtime, frame_type: str, payload: Any, correlation_id: str | None, mode: StreamMode | None
) -> None:
    """Implement ``Task.emit``."""
    data, encoding = (payload.encode(), "utf8") if isinstance(payload, str) else encode_value(payload)
    frame = AppendFrameArgs(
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
    async with runtime.journal.unjournalled("emit"), runtime.frames.admitted():
        await runtime.leased.execute(frame)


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
    async with runtime.journal.unjournalled("progress"):
        await runtime.leased.execute(update)
