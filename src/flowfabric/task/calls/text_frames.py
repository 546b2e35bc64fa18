"""Text that arrives in pieces, such as a model's tokens, and is stored as frames while more of it arrives.

The first piece is sent at once, and each further frame takes the text that has gathered in ``JOIN_S``. The
number of frames thus depends on timing, so they are no events of the handler. Only a flush is one, and it
occurs at the same places of the text in every run.
"""

import asyncio
from contextlib import suppress
from typing import Final, Self

from msgspec.structs import replace

from flowfabric.contracts.limits import FRAME_BYTES_MAX, PAYLOAD_BYTES_MAX
from flowfabric.reruns.calls import engine_code
from flowfabric.task.calls import reports
from flowfabric.task.runtime import Runtime

FRAME_CHARS_MAX: Final = FRAME_BYTES_MAX // 4
"""The maximum number of characters in a frame. A character takes up to four bytes in UTF-8."""
JOIN_S: Final = 0.1
"""How long a piece waits for further ones, since each frame is a commit."""


class TextFrames:
    """A writer of text frames, used as an ``async with`` block inside a step.

    All text is stored when the block ends, also with an error. A cancellation or an interrupt drops the text
    that has not been sent. ``Task.emit`` inside the block waits for the text that was written before it.

    A frame that fails or is refused cancels the block and raises its error from it, as in a task group.
    Otherwise a run that has lost its lease would keep waiting for its source.

    Args:
        runtime: the handler run.
        frame_type: the type of the frames.
        correlation_id: the id that they share.
        is_value: whether the text is a part of a step's result, which the app's codecs must hide.
    """

    _last_frame: asyncio.Future[None]
    """Done once the frame with the latest text is stored."""

    def __init__(
        self, runtime: Runtime, frame_type: str, correlation_id: str | None, *, is_value: bool = False
    ) -> None:
        self._runtime, self._frame_type, self._correlation_id = runtime, frame_type, correlation_id
        self._is_hidden = is_value and runtime.leased.hides_values
        self._gathered: list[str] = []
        self._unflushed_chars = 0
        self._sending: asyncio.Task[None] | None = None
        self._is_due = asyncio.Event()
        self._is_due.set()
        self._is_flushing = self._has_cancelled = self._is_closed = False

    async def __aenter__(self) -> Self:
        owner = asyncio.current_task()
        assert owner is not None
        self._owner, self._cancelling = owner, owner.cancelling()
        self._token = reports.before_emit.set(self._until_stored)
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self._is_closed = True
        with suppress(ValueError):  # the garbage collector may close a coroutine in another context
            reports.before_emit.reset(self._token)
        is_own_cancellation = self._has_cancelled and self._owner.uncancel() <= self._cancelling
        if is_own_cancellation and isinstance(error, asyncio.CancelledError):
            error = None
        try:
            if self._unflushed_chars and (error is None or isinstance(error, Exception)):
                await self._flush()
        finally:
            if self._sending is not None:
                self._sending.cancel()

    async def write(self, text: str, *, at_once: bool = False, is_output: bool = True) -> None:
        """Add text. Wait for the store once in ``FRAME_CHARS_MAX`` characters, to bound frames and memory.

        Args:
            text: the text.
            at_once: whether to send it without waiting for further pieces.
            is_output: False if the text only describes other work, so that it makes no step interruptible.
        """
        if text and is_output:
            reports.make_interruptible()
        for start in range(0, len(text), FRAME_CHARS_MAX):
            piece = text[start : start + FRAME_CHARS_MAX]
            if self._unflushed_chars + len(piece) > FRAME_CHARS_MAX:
                await self._flush()
            if not self._gathered:
                self._last_frame = asyncio.Future()
            self._gathered.append(piece)
            self._unflushed_chars += len(piece)
            if at_once:
                self._is_due.set()
            if self._sending is None:
                with engine_code():
                    self._sending = asyncio.create_task(self._send(), name="flowfabric frames")
                    self._sending.add_done_callback(self._cancel_if_failed)
            await asyncio.sleep(0)  # A source that never waits must not keep the frames from being sent.

    async def _flush(self) -> None:
        """Wait until all text is stored, or raise the error of the frame that has failed."""
        self._unflushed_chars, self._is_flushing = 0, True
        async with self._runtime.journal.unjournalled("emit"):
            if (sending := self._hurry()) is not None:
                await asyncio.wait([sending])  # Awaiting the task itself would let it delay a cancellation.
                sending.result()
        self._is_flushing = False

    async def _until_stored(self) -> None:
        if (sending := self._hurry()) is not None:
            await asyncio.wait([self._last_frame, sending], return_when=asyncio.FIRST_COMPLETED)

    def _hurry(self) -> asyncio.Task[None] | None:
        """Let the gathered text wait no longer, and return the task that sends frames, if there is one."""
        if self._gathered:
            self._is_due.set()
        return self._sending

    async def _send(self) -> None:
        """Send frames until no text is left. Only a task that fails stays in ``_sending``."""
        runtime = self._runtime
        while self._gathered:
            timer = asyncio.get_running_loop().call_later(JOIN_S, self._is_due.set)
            try:
                await self._is_due.wait()
            finally:
                timer.cancel()
            self._is_due.clear()
            text, stored, self._gathered = "".join(self._gathered), self._last_frame, []
            frame = reports.new_frame(runtime, self._frame_type, text, self._correlation_id, None)
            if self._is_hidden:
                data, encoding = await runtime.leased.encode(frame.payload, frame.encoding, offloads=False)
                frame = replace(frame, payload=data, encoding=encoding, max_payload_bytes=PAYLOAD_BYTES_MAX)
            async with runtime.frames.admitted():
                # A frame that followed the handler's suspension would be refused, as if the lease were lost.
                await runtime.journal.save(None)
                await runtime.leased.execute(frame)
            stored.set_result(None)
        self._sending = None

    def _cancel_if_failed(self, sending: asyncio.Task[None]) -> None:
        # The task ends as cancelled if the store refuses its frame because the run is cancelled.
        has_failed = sending.cancelled() or sending.exception() is not None
        if has_failed and not (self._is_flushing or self._is_closed):
            self._has_cancelled = self._owner.cancel()
