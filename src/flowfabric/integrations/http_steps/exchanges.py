"""One request as a step: reserving its cost, sending it, recording the response and sending it again."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from types import ModuleType
from typing import Any, Final

from flowfabric.core.roles import JournalKey, Role
from flowfabric.integrations.http_steps import formats
from flowfabric.integrations.http_steps.recordings import FailedResponse, Headers, Recorder, Recording
from flowfabric.integrations.http_steps.transfers import Transfer
from flowfabric.task.base import runtime_of
from flowfabric.task.calls.backoff import hint_ms
from flowfabric.task.calls.steps import run_step
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.exceptions import StepFailure, error_of
from flowfabric.task.task import Task

RESENDS_MAX: Final = 5
RESENT_STATUSES: Final = (429, 503)


@dataclass(frozen=True)
class Settings:
    """The task, reservation and usage function of a client. ``library`` is ``httpx`` or ``httpx2``."""

    library: ModuleType
    task: Task
    reserve: dict[str, int]
    usage: Callable[[Any], Mapping[str, int] | None]


class Exchange:
    """A request and its response. Its methods run in the worker's event loop.

    Args:
        settings: the client's settings.
        request: the request, whose body has been read.
        receive: a function that sends the request, and passes the response to a ``Transfer``.
        as_stream: a function that wraps a ``Transfer`` as a stream, or None to read the whole body.
    """

    def __init__(
        self,
        settings: Settings,
        request: Any,
        receive: Callable[[Exchange, Transfer], Awaitable[None]],
        as_stream: Callable[[Transfer], Any] | None,
    ) -> None:
        self._settings, self._library, self._task = settings, settings.library, settings.task
        self._runtime = runtime_of(settings.task)
        self._request, self._receive, self._as_stream = request, receive, as_stream
        self._recorder = Recorder(request)
        self._name, self._digest = self._recorder.step_name(), self._recorder.digest()
        self._began = time.monotonic()

    async def response(self) -> Any:
        """Return the recorded or the live response, after any waits that the server asks for."""
        resends = 0
        while True:
            transfer = Transfer(self._library, self._request)
            try:
                if self._as_stream is None:
                    recording = await self._step(transfer)
                    return self._build(recording.status, recording.headers, content=recording.body)
                status, headers = await transfer.start(self._step(transfer))
                return self._build(status, headers, stream=self._as_stream(transfer))
            except FailedResponse as failure:
                response = self._error_response(failure)
            if response.status_code not in RESENT_STATUSES or "retry-after" not in response.headers:
                return response
            error = self._library.HTTPStatusError("", request=self._request, response=response)
            if (delay_ms := hint_ms(error, await self._task.now())) is None:
                return response
            if resends == RESENDS_MAX:
                # Without this header, an SDK would wait on the worker and then start the resends again.
                response.headers["x-should-retry"] = "false"
                return response
            resends += 1
            await self._task.sleep(delay_ms / 1_000, "Retry-After")

    def add_response(self, transfer: Transfer, response: Any) -> None:
        """Accept the server's response, whose body is still to come."""
        transfer.response = response
        self._recorder.note_credentials(response.request)  # the client's `auth` may have added some
        if not response.is_error:
            transfer.add_head(response.status_code, self._recorder.headers(response))

    async def _step(self, transfer: Transfer) -> Recording:
        async def send(_digest: str) -> Recording:  # the argument is the step's fingerprint
            return await self._send(transfer)

        journal_key = self._runtime.journal.next_key(self._name, alike=self._digest)
        if self._as_stream is not None and (recorded := self._look_up(journal_key)) is not None:
            # The step returns only after the calls that the reader made meanwhile in the first run, and
            # the reader needs the body to repeat those calls.
            transfer.add_head(recorded.status, recorded.headers)
            transfer.add_chunk(recorded.body)
        recording: Recording = await run_step(
            self._runtime, journal_key, functools.partial(send, self._digest)
        )
        return recording

    def _look_up(self, journal_key: JournalKey) -> Recording | None:
        """Return the recorded response of a stream, or None if the request must be sent."""
        journal = self._runtime.journal
        if (entry := journal.recorded.get(journal_key)) is not None:
            recording: Recording = journal.value_of(entry, Recording)
            return recording
        retries = journal.count(journal_key, Role.RETRY)
        entry = journal.recorded.get(attachment_key(journal_key, Role.FAILURE, retries))
        if entry is None and journal.repeats_failures:
            entry = journal.recorded.get(attachment_key(journal_key, Role.FAILURE, retries - 1))
        if entry is None:
            return None
        failure = error_of(journal.value_of(entry, StepFailure), self._send, journal.leased.hold_back)
        if isinstance(failure, FailedResponse) and not self._library.codes.is_error(failure.recording.status):
            return failure.recording
        return None

    async def _send(self, transfer: Transfer) -> Recording:
        """Send the request under a reservation, and return the response if it is complete and no error."""
        library, reserve = self._library, self._settings.reserve
        nothing = dict.fromkeys(reserve, 0)
        async with self._task.reserve(**reserve) as spent:
            spent.settle(**reserve)  # a request that times out or is cancelled may have been processed
            broken = None
            try:
                await self._receive_until_closed(transfer)
            except Exception as error:
                self._recorder.mask_error(error)
                unsent = (library.ConnectError, library.ConnectTimeout, library.PoolTimeout)
                refused = (library.UnsupportedProtocol, library.LocalProtocolError, library.HTTPStatusError)
                if isinstance(error, unsent + refused) or (transfer.response and transfer.head is None):
                    spent.settle(**nothing)
                if self._as_stream is None or transfer.head is None:
                    raise
                broken = error

            body = b"".join(transfer.chunks)
            recording = self._recorder.recording(transfer.response, body)
            if not transfer.response.is_success:
                spent.settle(**nothing)
            if transfer.response.is_error:
                raise FailedResponse(f"the server responded with status {recording.status}", recording)
            has_events = formats.is_event_stream(transfer.response.headers.get("content-type", ""))
            if has_events and formats.has_error_event(body):
                raise FailedResponse("the stream ended with an error event", recording)
            if not (has_events and formats.has_last_event(body)):
                if broken is not None:
                    raise FailedResponse(f"the stream broke: {broken}", recording, type(broken).__name__)
                if transfer.receiving is not None and transfer.receiving.cancelled():
                    raise FailedResponse("the stream was closed before its end", recording, "ReadError")
            if transfer.response.is_success:
                response = self._build(recording.status, recording.headers, content=body)
                spent.settle(**self._settings.usage(response) or {})
            return recording

    async def _receive_until_closed(self, transfer: Transfer) -> None:
        if self._as_stream is None:
            await self._receive(self, transfer)
            return
        transfer.receiving = asyncio.ensure_future(self._receive(self, transfer))
        try:
            await transfer.receiving
        except asyncio.CancelledError:
            step = asyncio.current_task()
            if not transfer.is_closed or (step is not None and step.cancelling()):
                raise

    def _error_response(self, failure: FailedResponse) -> Any:
        """Build a response whose status error has the step's failure as its cause.

        That link tells the next attempt to repeat the request, even if other steps ran in between.
        """
        recording = failure.recording
        response = self._build(recording.status, recording.headers, content=recording.body)

        def raise_for_status() -> Any:
            try:
                return self._library.Response.raise_for_status(response)
            except self._library.HTTPStatusError as error:
                self._recorder.mask_error(error)
                raise error from failure

        response.raise_for_status = raise_for_status
        return response

    def _build(self, status: int, headers: Headers, **body: Any) -> Any:
        encoded = [(name.encode(), value.encode()) for name, value in headers]
        response = self._library.Response(status, headers=encoded, request=self._request, **body)
        response.elapsed = timedelta(seconds=time.monotonic() - self._began)
        return response
