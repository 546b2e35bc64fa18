"""Client classes that run each request as a step, for ``httpx`` and ``httpx2`` alike.

They override ``send`` instead of wrapping the transport. So redirects and the requests of an ``auth`` flow
happen inside the step, and the tokens in their responses are not recorded.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, closing, suppress
from types import ModuleType
from typing import Any

from flowfabric.engine.event_loop import running_loop
from flowfabric.integrations.http_steps.exchanges import Exchange, Settings
from flowfabric.integrations.http_steps.formats import token_usage
from flowfabric.integrations.http_steps.transfers import Transfer
from flowfabric.reruns.branches import current_branch
from flowfabric.reruns.threads import run_in_thread
from flowfabric.task.base import runtime_of
from flowfabric.task.runtime import Runtime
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
    amounts = dict(reserve or {"tokens": 0})
    task.reserve(**amounts)  # validates the amounts now, before an SDK can wrap the error

    # Step options are reset, because a second try cannot take back what a reader has received.
    is_sync = isinstance(task, SyncTask)
    plain_task = (task._task if isinstance(task, SyncTask) else task).with_options()  # noqa: SLF001
    client = _subclass(*((_Client, library.Client) if is_sync else (_AsyncClient, library.AsyncClient)))(
        **options
    )
    client._steps = Settings(library, plain_task, amounts, usage or token_usage)  # noqa: SLF001 - ours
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
        as_stream = functools.partial(stream_class, runtime_of(self._steps.task)) if stream else None
        return await Exchange(self._steps, request, receive, as_stream).response()


class _Client:
    _steps: Settings

    def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        send = super().send  # type: ignore[misc]
        runtime = runtime_of(self._steps.task)
        in_loop = runtime.run.loop.call_soon_threadsafe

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
        as_stream = functools.partial(stream_class, runtime) if stream else None
        return runtime.block_on(Exchange(self._steps, request, receive, as_stream).response())


class _AsyncStream:
    def __init__(self, runtime: Runtime, transfer: Transfer) -> None:
        self._runtime, self._transfer = runtime, transfer

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while chunk := await self._transfer.read():
            yield chunk

    async def aclose(self) -> None:
        if _is_running(self._runtime):
            await self._transfer.close()
        else:
            self._transfer.stop()


class _Stream:
    def __init__(self, runtime: Runtime, transfer: Transfer) -> None:
        self._runtime, self._transfer = runtime, transfer

    def __iter__(self) -> Iterator[bytes]:
        while chunk := self._runtime.block_on(self._transfer.read()):
            yield chunk

    def close(self) -> None:
        loop = self._runtime.run.loop
        if _is_running(self._runtime) and running_loop() is not loop:
            self._runtime.block_on(self._transfer.close())
        else:
            with suppress(RuntimeError):  # the loop is closed, so the step has ended
                loop.call_soon_threadsafe(self._transfer.stop)


def _is_running(runtime: Runtime) -> bool:
    """Return whether the caller is the run's handler. The garbage collector closes streams anywhere."""
    branch = current_branch()
    return branch is not None and branch.run is runtime.run and not branch.run.is_over


@functools.cache
def _subclass(mixin: type, base: type) -> Any:
    return type(base.__name__, (mixin, base), {"__module__": __name__})
