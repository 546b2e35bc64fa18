"""Batching commands into HTTP requests, and delivering each command's own result.

- Commands issued in one iteration of the event loop share a request, up to the request's size limits.
- The commands of one ``execute_many`` reach the server in order: if they need several requests, each is sent
  after the response to the previous one.
- The client gives every command a request id, so it can safely resend a command whose response was lost.
- When a batch is rejected as a whole, the command at fault is unknown. The batch is split in half and each
  half is resent, until the rejected command is alone in its request.
"""

import asyncio
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Final, Protocol

import msgspec

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.packed import MSGPACK, pack
from flowfabric.core.registry import result_type_of
from flowfabric.engine.event_loop import CUT_OFF, stop_times
from flowfabric.engine.layers import operation_name
from flowfabric.remote.connection import Connection
from flowfabric.remote.problems import error_of
from flowfabric.remote.version_skew import read_answer

COMMANDS_MAX: Final = 256
BYTES_MAX: Final = 1_000_000
"""The maximum total size of the commands in one request. A larger single command is sent by itself.

Servers accept more, but proxies allow only 1 MiB by default.
"""
REQUESTS_MAX: Final = 4
"""The maximum number of command requests in flight. At this limit, new commands wait in a queue."""


class Result(msgspec.Struct):
    """The result of one command in a batch response."""

    outcome: msgspec.Raw = msgspec.Raw()
    status: int = 200
    problem: dict[str, Any] | None = None


class Results(msgspec.Struct):
    """A batch response, with one result per command in request order."""

    answers: list[Result]


class PendingCommand(msgspec.Struct, eq=False):
    """A command that is queued or in flight to the server."""

    kind: type[Command[Any]]
    data: bytes
    """The encoded command, including its request id."""
    namespace: str | None
    answer: asyncio.Future[Any]
    caller: Any = None
    """The context of the span that issued the command, if tracing is enabled."""
    series: object = None
    """An object shared by the commands that must reach the server in order, if there are any."""


class RequestTracing(Protocol):
    """The tracing interface that opens a span around each command request."""

    def caller(self) -> Any:
        """Return the current span's context."""

    def asking(
        self, method: str, route: str, callers: Iterable[Any], *, server: str = ""
    ) -> AbstractContextManager[dict[str, str]]:
        """Open the tracing span for an HTTP request, and yield the trace headers to send with it.

        ``callers`` are the span contexts in which the request's commands were issued.
        """

    def answered(self, status: int) -> None:
        """Record the response status on the current request span."""


class Commands:
    """Batches commands and sends them to a server."""

    def __init__(self, connection: Connection, tracing: RequestTracing | None) -> None:
        self._connection = connection
        self._tracing = tracing
        self._queue: list[PendingCommand] = []
        self._senders: set[asyncio.Task[None]] = set()
        self._series_in_flight: set[object] = set()
        self._is_closing = False

    def open(self) -> None:
        """Allow failed requests to be retried again, which ``close`` had disabled."""
        self._is_closing = False

    async def close(self) -> None:
        """Wait until every pending command has a result, without retrying any more requests.

        A command that the server does not answer in time raises ``Unavailable``.
        """
        self._is_closing = True
        with suppress(TimeoutError):
            async with asyncio.timeout_at(stop_times()[0]):
                await asyncio.gather(*self._senders, return_exceptions=True)
        _cut_off(self._queue)
        self._queue = []

    async def send(
        self, command: Command[Any], request_id: str, namespace: str | None, series: object = None
    ) -> Any:
        """Send a command, batched with others that are issued at the same time, and return its result.

        Raises:
            FlowFabricError: the server refused the command or did not respond.
        """
        kind = type(command)
        body = {"operation": operation_name(kind), "command": command, "request_id": request_id}
        answer = asyncio.get_running_loop().create_future()
        queued = PendingCommand(kind, pack(body, MSGPACK), namespace, answer, self._caller(), series)
        self._queue.append(queued)
        if sum(not sender.done() for sender in self._senders) < REQUESTS_MAX:
            sender = asyncio.get_running_loop().create_task(self._send_queued())
            self._senders.add(sender)
            sender.add_done_callback(self._senders.discard)
        return await queued.answer

    async def send_alone(self, command: Command[Any], request_id: str, namespace: str | None) -> Any:
        """Send a long-polling command in its own request."""
        kind = type(command)
        path, key = f"/v1/commands/{operation_name(kind)}", {"Idempotency-Key": request_id}
        data = await self._post(path, pack(command, MSGPACK), key, namespace, [self._caller()], waits=True)
        return read_answer(data, result_type_of(kind))

    async def _send_queued(self) -> None:
        # Yield to the event loop first. With an eager task factory, this task would otherwise send the first
        # command before the rest of its batch is queued.
        await asyncio.sleep(0)
        # The rest of a series that is in flight is left to the sender that awaits its response.
        while ready := [queued for queued in self._queue if queued.series not in self._series_in_flight]:
            batch: list[PendingCommand] = []
            namespace, size = ready[0].namespace, 0
            for queued in ready:
                if queued.namespace == namespace:
                    size += len(queued.data)
                    if batch and (size > BYTES_MAX or len(batch) == COMMANDS_MAX):
                        break
                    batch.append(queued)
            taken = set(map(id, batch))
            self._queue = [queued for queued in self._queue if id(queued) not in taken]
            series = {queued.series for queued in batch} - {None}
            self._series_in_flight |= series
            try:
                await self._send(batch, namespace)
            except asyncio.CancelledError:
                _cut_off(batch)
                raise
            finally:
                self._series_in_flight -= series

    async def _send(self, batch: list[PendingCommand], namespace: str | None) -> None:
        """Send a batch of commands from one namespace, and resolve each command's future."""
        body = pack({"commands": [msgspec.Raw(queued.data) for queued in batch]}, MSGPACK)
        try:
            data = await self._post("/v1/commands", body, {}, namespace, [queued.caller for queued in batch])
            answers = read_answer(data, Results).answers
            for queued, result in zip(batch, answers, strict=True):
                _settle(queued, result)
            return
        except Exception as error:  # noqa: BLE001 - passed on to the unresolved commands, or narrowed down to one
            refusal = error
        pending = [queued for queued in batch if not queued.answer.done()]
        if len(pending) > 1 and _may_be_caused_by_one_command(refusal):
            half = len(pending) // 2
            await self._send(pending[:half], namespace)
            await self._send(pending[half:], namespace)
            return
        for queued in pending:
            queued.answer.set_exception(refusal)

    async def _post(
        self,
        path: str,
        body: bytes,
        headers: dict[str, str],
        namespace: str | None,
        callers: list[Any],
        *,
        waits: bool = False,
    ) -> bytes:
        tracing, server = self._tracing, self._connection.url
        span = nullcontext({}) if tracing is None else tracing.asking("POST", path, callers, server=server)
        with span as trace_headers:
            response = await self._connection.request(
                "POST",
                path,
                waits=waits,
                may_repeat=lambda: not self._is_closing,
                on_answer=None if tracing is None else tracing.answered,
                content=body,
                headers={"Content-Type": MSGPACK, **headers, **namespace_header(namespace), **trace_headers},
            )
        return response.content

    def _caller(self) -> Any:
        return None if self._tracing is None else self._tracing.caller()


def namespace_header(namespace: str | None) -> dict[str, bytes]:
    """Return the header that restricts a request to one namespace, in UTF-8.

    Raises:
        InvalidInput: a header cannot hold the name.
    """
    if namespace is None:
        return {}
    if not namespace.isprintable() or namespace != namespace.strip():
        rule = "printable characters without spaces at either end, if the URL points to a server"
        raise errors.InvalidInput(field="namespace", value=ascii(namespace), rule=rule)
    return {"FlowFabric-Namespace": namespace.encode()}


def _may_be_caused_by_one_command(error: Exception) -> bool:
    """Return whether a batch request may have failed because of a single command.

    Authentication and connection errors affect all commands alike.
    """
    if isinstance(error, errors.InvalidInput):
        return not isinstance(error, errors.Unauthorized)
    return isinstance(error, errors.StoreError) and not error.retryable


def _cut_off(commands: list[PendingCommand]) -> None:
    for queued in commands:
        if not queued.answer.done():
            queued.answer.set_exception(errors.Unavailable(CUT_OFF))


def _settle(queued: PendingCommand, result: Result) -> None:
    """Resolve a command's future. An undecodable result fails only that command."""
    # The future is already done if the task that awaited it was cancelled.
    if queued.answer.done():
        return
    if result.problem is not None:
        queued.answer.set_exception(error_of(result.status, result.problem))
        return
    try:
        queued.answer.set_result(read_answer(result.outcome, result_type_of(queued.kind)))
    except errors.FlowFabricError as error:
        queued.answer.set_exception(error)
