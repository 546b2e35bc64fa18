"""Client classes that run each request as a step, for ``httpx`` and ``httpx2`` alike.

They override ``send`` instead of wrapping the transport. So redirects and the requests of an ``auth`` flow
happen inside the step, and the tokens in their responses are not recorded.
"""

import asyncio
import functools
import os
import sys
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Mapping
from contextlib import aclosing, closing, contextmanager, suppress
from contextvars import ContextVar
from types import ModuleType
from typing import Any, Final

from flowfabric.integrations.http_steps.exchanges import Exchange, Settings
from flowfabric.integrations.http_steps.resends import RESENT_STATUSES
from flowfabric.integrations.http_steps.signing import Signer
from flowfabric.integrations.http_steps.transfers import Transfer
from flowfabric.reruns.sync.threads import run_in_thread
from flowfabric.task.integration import Integration
from flowfabric.task.sync import SyncTask
from flowfabric.task.task import Task
from flowfabric.util.arguments import refusal

_receiving: Final[ContextVar[Transfer | None]] = ContextVar("flowfabric_transfer", default=None)
"""The transfer for which the library is sending. Only its private method sees every request of a redirect."""


def make_client(
    library: ModuleType,
    task: Task | SyncTask,
    reserve: Mapping[str, int] | None,
    usage: Callable[[Any], Mapping[str, int] | None] | None,
    options: dict[str, Any],
) -> Any:
    """Return a client of ``library`` for a task; see ``flowfabric.integrations.httpx.http_client``."""
    if not isinstance(task, (Task, SyncTask)):
        raise refusal("task", task, "the handler's Task or SyncTask")
    if not isinstance(reserve, Mapping | None):
        raise refusal("reserve", reserve, 'amounts by dimension, such as {"tokens": 4_000}')
    if not (usage is None or callable(usage)):
        raise refusal("usage", usage, "a function from a response to amounts")
    run = Integration(task)
    run.paid_call("", reserve)  # validates the amounts now, before an SDK can wrap the error

    is_sync = isinstance(task, SyncTask)
    async_task = task._task if isinstance(task, SyncTask) else task  # noqa: SLF001
    mixin, base = (_Client, library.Client) if is_sync else (_AsyncClient, library.AsyncClient)
    if options.keys().isdisjoint(("verify", "cert", "transport")):
        files = os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR")
        context = _tls_context(library, options.get("trust_env", True), options.get("http2", False), files)
        options = options | {"verify": context}
    client = _subclass(mixin, base)(**options)
    client._steps = Settings(library, async_task, run, dict(reserve or {}), usage, is_sync)  # noqa: SLF001 - ours
    return client


class _AsyncClient:
    _steps: Settings

    async def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        send = super().send  # type: ignore[misc]

        async def receive(exchange: Exchange, transfer: Transfer) -> None:
            with _sending_for(transfer):
                response = await send(request, stream=True, **options)
            async with aclosing(response):
                exchange.add_response(transfer, response)
                async for chunk in response.aiter_bytes():
                    transfer.add_chunk(chunk)

        await request.aread()
        stream_class = _subclass(_AsyncStream, self._steps.library.AsyncByteStream)
        as_stream = functools.partial(stream_class, self._steps.run) if stream else None
        signer = Signer(self._steps.library, self, request, options, send)
        return await Exchange(self._steps, self, signer, receive, as_stream).response()

    async def _send_single_request(self, request: Any) -> Any:
        transfer = _receiving.get() or Transfer(self._steps.library, request)
        with transfer.sending():
            transfer.latest = await super()._send_single_request(request)  # type: ignore[misc]
        if _hook_may_hide_body(self, transfer.latest):
            async with aclosing(transfer.latest.stream) as stream:
                transfer.keep_refusal(b"".join([chunk async for chunk in stream]))
        return transfer.latest


class _Client:
    _steps: Settings

    def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        send = super().send  # type: ignore[misc]
        run = self._steps.run
        in_loop = run.loop.call_soon_threadsafe

        def receive_in_thread(exchange: Exchange, transfer: Transfer) -> None:
            with _sending_for(transfer):
                response = send(request, stream=True, **options)
            with closing(response):
                in_loop(exchange.add_response, transfer, response)
                for chunk in response.iter_bytes():
                    if transfer.is_closed:
                        return
                    in_loop(transfer.add_chunk, chunk)

        async def receive(exchange: Exchange, transfer: Transfer) -> None:
            try:
                await run_in_thread(receive_in_thread, exchange, transfer, name="flowfabric-http")
            except asyncio.CancelledError:
                transfer.is_closed = True
                raise

        request.read()
        stream_class = _subclass(_Stream, self._steps.library.SyncByteStream)
        as_stream = functools.partial(stream_class, run) if stream else None
        signer = Signer(self._steps.library, self, request, options, send)
        return run.block_on(Exchange(self._steps, self, signer, receive, as_stream).response())

    def _send_single_request(self, request: Any) -> Any:
        transfer = _receiving.get() or Transfer(self._steps.library, request)
        with transfer.sending():
            transfer.latest = super()._send_single_request(request)  # type: ignore[misc]
        if _hook_may_hide_body(self, transfer.latest):
            with closing(transfer.latest.stream) as stream:
                transfer.keep_refusal(b"".join(stream))
        return transfer.latest


class _AsyncStream:
    def __init__(self, run: Integration, transfer: Transfer) -> None:
        self._run, self._transfer = run, transfer

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while chunk := await self._transfer.read():
            yield chunk

    async def aclose(self) -> None:
        # The garbage collector closes streams anywhere.
        if self._run.is_in_handler:
            await self._transfer.close(sys.exception())
        else:
            self._transfer.stop()


class _Stream:
    def __init__(self, run: Integration, transfer: Transfer) -> None:
        self._run, self._transfer = run, transfer

    def __iter__(self) -> Iterator[bytes]:
        while chunk := self._run.block_on(self._transfer.read()):
            yield chunk

    def close(self) -> None:
        if self._run.is_in_handler and not self._run.is_in_loop:
            self._run.block_on(self._transfer.close(sys.exception()))
        else:
            with suppress(RuntimeError):  # the loop is closed, so the step has ended
                self._run.loop.call_soon_threadsafe(self._transfer.stop)


def _hook_may_hide_body(client: Any, response: Any) -> bool:
    """Return whether a hook may raise for a refusal, which closes it before its reason has been read."""
    is_refusal = response.status_code in RESENT_STATUSES
    return is_refusal and not response.is_closed and bool(client.event_hooks["response"])


@contextmanager
def _sending_for(transfer: Transfer) -> Generator[None]:
    token = _receiving.set(transfer)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector may close a coroutine in another context
            _receiving.reset(token)


@functools.cache
def _subclass(mixin: type, base: type) -> Any:
    return type(base.__name__, (mixin, base), {"__module__": __name__})


@functools.lru_cache(16)
def _tls_context(library: ModuleType, trust_env: bool, *_affected_by: object) -> Any:  # noqa: FBT001
    """Return the library's default TLS context. Loading one for each client would block the loop.

    A connection sets the context's protocols, so clients with and without HTTP/2 do not share one.
    """
    return library.create_ssl_context(trust_env=trust_env)
