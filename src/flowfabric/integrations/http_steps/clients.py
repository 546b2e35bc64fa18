"""Client classes that run each request as a step, for ``httpx`` and ``httpx2`` alike.

They override ``send`` instead of wrapping the transport. So redirects and the requests of an ``auth`` flow
happen inside the step, and the tokens in their responses are not recorded.
"""

from __future__ import annotations

import asyncio
import functools
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, closing, suppress
from types import ModuleType
from typing import Any

from flowfabric.integrations.http_steps.exchanges import Exchange, Settings
from flowfabric.integrations.http_steps.signing import Signer
from flowfabric.integrations.http_steps.transfers import Transfer
from flowfabric.reruns.sync.threads import run_in_thread
from flowfabric.task.integration import Integration
from flowfabric.task.sync import SyncTask
from flowfabric.task.task import Task
from flowfabric.util.arguments import refusal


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
    client = _subclass(mixin, base)(**options)
    client._steps = Settings(library, async_task, run, dict(reserve or {}), usage, is_sync)  # noqa: SLF001 - ours
    return client


class _AsyncClient:
    _steps: Settings

    async def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        send = super().send  # type: ignore[misc]

        async def receive(exchange: Exchange, transfer: Transfer) -> None:
            async with aclosing(await send(request, stream=True, **options)) as response:
                exchange.add_response(transfer, response)
                async for chunk in response.aiter_bytes():
                    transfer.add_chunk(chunk)

        await request.aread()
        stream_class = _subclass(_AsyncStream, self._steps.library.AsyncByteStream)
        as_stream = functools.partial(stream_class, self._steps.run) if stream else None
        signer = Signer(self._steps.library, self, request, options, send)
        return await Exchange(self._steps, self, signer, receive, as_stream).response()


class _Client:
    _steps: Settings

    def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        send = super().send  # type: ignore[misc]
        run = self._steps.run
        in_loop = run.loop.call_soon_threadsafe

        def receive_in_thread(exchange: Exchange, transfer: Transfer) -> None:
            with closing(send(request, stream=True, **options)) as response:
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


@functools.cache
def _subclass(mixin: type, base: type) -> Any:
    return type(base.__name__, (mixin, base), {"__module__": __name__})
