"""Commands on their way to a server: gathered into requests, and each given its own answer.

- Commands that come up in one turn of the event loop travel in one request, as far as they fit.
- Every command has a request id from here, so that a lost answer is learned by asking again.
- What is refused of a request with many says nothing of each of them: it is cut and sent again, in the
  end one by one.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from flowfabric import errors
from flowfabric.contracts.packed import MSGPACK, pack
from flowfabric.core.registry import result_type_of
from flowfabric.engine.layers import operation_name
from flowfabric.remote.problems import error_of
from flowfabric.remote.version_skew import read_answer

if TYPE_CHECKING:
    from collections.abc import Iterable
    from contextlib import AbstractContextManager

    from flowfabric.contracts.base import Command
    from flowfabric.remote.connection import Connection

COMMANDS_MAX: Final = 256
BYTES_MAX: Final = 1_000_000
"""How many bytes of commands go into one request; one command may have more. Servers take four times as
much, and proxies let through a MiB unless they are told otherwise."""
REQUESTS_MAX: Final = 4
"""How many requests with commands are in flight at once; while they are, the next one fills."""


class Result(msgspec.Struct):
    """One answer of a request with many commands."""

    outcome: msgspec.Raw = msgspec.Raw()
    status: int = 200
    problem: dict[str, Any] | None = None


class Results(msgspec.Struct):
    """The answers to many commands, in their order."""

    answers: list[Result]


class Sent(msgspec.Struct, eq=False):
    """One command on its way to the server."""

    kind: type[Command[Any]]
    data: bytes
    """The command with its request id, as it travels."""
    namespace: str | None
    answer: asyncio.Future[Any]
    caller: Any = None
    """The span in which it was asked for, if there are spans."""


class RequestTracing(Protocol):
    """What opens a span around each request with commands."""

    def caller(self) -> Any:
        """The span in which we are."""

    def asking(
        self, method: str, route: str, callers: Iterable[Any], *, server: str = ""
    ) -> AbstractContextManager[dict[str, str]]:
        """The span of a request that carries commands of these callers. Yields its headers."""

    def answered(self, status: int) -> None:
        """The server has answered the request in whose span we are."""


class Commands:
    """Batches commands and sends them to a server."""

    def __init__(self, connection: Connection, tracing: RequestTracing | None) -> None:
        self._connection = connection
        self._tracing = tracing
        self._queue: list[Sent] = []
        self._senders: set[asyncio.Task[None]] = set()
        self._is_closing = False

    def open(self) -> None:
        """Begin, or begin again."""
        self._is_closing = False

    async def close(self) -> None:
        """Give every command its answer. Nothing is sent again from now on."""
        self._is_closing = True
        await asyncio.gather(*self._senders, return_exceptions=True)

    async def send(self, command: Command[Any], request_id: str, namespace: str | None) -> Any:
        """Send a command together with the others that come up now. Returns its outcome.

        Raises:
            FlowFabricError: the server's refusal, or that no answer came.
        """
        kind = type(command)
        body = {"operation": operation_name(kind), "command": command, "request_id": request_id}
        sent = Sent(
            kind, pack(body, MSGPACK), namespace, asyncio.get_running_loop().create_future(), self._caller()
        )
        self._queue.append(sent)
        if sum(not sender.done() for sender in self._senders) < REQUESTS_MAX:
            sender = asyncio.get_running_loop().create_task(self._send_queued())
            self._senders.add(sender)
            sender.add_done_callback(self._senders.discard)
        return await sent.answer

    async def send_alone(self, command: Command[Any], request_id: str, namespace: str | None) -> Any:
        """Send a command that the server may answer late, in a request of its own."""
        kind = type(command)
        path, key = f"/v1/commands/{operation_name(kind)}", {"Idempotency-Key": request_id}
        data = await self._post(path, pack(command, MSGPACK), key, namespace, [self._caller()], waits=True)
        return read_answer(data, result_type_of(kind))

    async def _send_queued(self) -> None:
        await asyncio.sleep(0)  # an eager task factory runs this before the rest of the batch is there
        while self._queue:
            batch: list[Sent] = []
            namespace, size = self._queue[0].namespace, 0
            for sent in self._queue:
                if sent.namespace == namespace:
                    size += len(sent.data)
                    if batch and (size > BYTES_MAX or len(batch) == COMMANDS_MAX):
                        break
                    batch.append(sent)
            taken = set(map(id, batch))
            self._queue = [sent for sent in self._queue if id(sent) not in taken]
            await self._send(batch, namespace)

    async def _send(self, batch: list[Sent], namespace: str | None) -> None:
        """Send commands of one namespace, and give each its answer."""
        body = pack({"commands": [msgspec.Raw(sent.data) for sent in batch]}, MSGPACK)
        try:
            data = await self._post("/v1/commands", body, {}, namespace, [sent.caller for sent in batch])
            answers = read_answer(data, Results).answers
            for sent, result in zip(batch, answers, strict=True):
                _settle(sent, result)
            return
        except Exception as error:  # noqa: BLE001 - it is the answer of all that are left, or of one of them
            refusal = error
        left = [sent for sent in batch if not sent.answer.done()]
        if len(left) > 1 and _may_be_about_one(refusal):
            half = len(left) // 2
            await self._send(left[:half], namespace)
            await self._send(left[half:], namespace)
            return
        for sent in left:
            sent.answer.set_exception(refusal)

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
        with span as carried:
            answer = await self._connection.request(
                "POST",
                path,
                waits=waits,
                may_repeat=lambda: not self._is_closing,
                on_answer=None if tracing is None else tracing.answered,
                content=body,
                headers={"Content-Type": MSGPACK, **headers, **bounds(namespace), **carried},
            )
        return answer.content

    def _caller(self) -> Any:
        return None if self._tracing is None else self._tracing.caller()


def bounds(namespace: str | None) -> dict[str, str]:
    """The header that names the only namespace which a request may see."""
    return {} if namespace is None else {"FlowFabric-Namespace": namespace}


def _may_be_about_one(error: Exception) -> bool:
    """Whether a request with many commands may have failed because of one of them.

    Who we are, and whether the server can be reached, concerns all.
    """
    if isinstance(error, errors.InvalidInput):
        return not isinstance(error, errors.Unauthorized)
    return isinstance(error, errors.StoreError) and not error.retryable


def _settle(sent: Sent, result: Result) -> None:
    """Give a command its answer. One that cannot be read is no other's trouble."""
    if sent.answer.done():  # whoever asked was cancelled
        return
    if result.problem is not None:
        sent.answer.set_exception(error_of(result.status, result.problem))
        return
    try:
        sent.answer.set_result(read_answer(result.outcome, result_type_of(sent.kind)))
    except errors.FlowFabricError as error:
        sent.answer.set_exception(error)
