"""FastAPI and Starlette integration: a lifespan, a dependency, an event stream and error responses.

FastAPI itself is not imported, so this module also works in plain Starlette apps.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from typing import Any, overload

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from flowfabric import errors, sync
from flowfabric.app import FlowFabric
from flowfabric.client.runs import Run
from flowfabric.server.problems import problem_of
from flowfabric.util.sse import END

__all__ = ["error_response", "event_stream", "find_run", "lifespan"]

log = logging.getLogger("flowfabric")


def lifespan(
    ff: FlowFabric | sync.FlowFabric, *, worker: bool = False, **worker_options: Any
) -> Callable[[object], AbstractAsyncContextManager[None]]:
    """Return a lifespan that starts and stops ``ff`` with the web app: ``FastAPI(lifespan=lifespan(ff))``.

    Args:
        ff: the FlowFabric app to start: an async one for ``async def`` routes, or a sync one for ``def``.
        worker: whether to also run a worker in the web process, which drains at shutdown.
        worker_options: options for the worker; see ``WorkerOptions``.
    """
    if worker_options and not worker:
        raise TypeError(f"Worker options ({', '.join(worker_options)}) can be used only with worker=True.")

    @asynccontextmanager
    async def running(_app: object) -> AsyncIterator[None]:
        if isinstance(ff, FlowFabric):
            async with ff, ff.worker(**worker_options) if worker else nullcontext():
                yield
            return
        # Starting and draining block, so they are kept out of the web app's event loop.
        stack = ExitStack()
        try:
            await asyncio.to_thread(stack.enter_context, ff)
            if worker:
                await asyncio.to_thread(lambda: stack.enter_context(ff.worker(**worker_options)))
            yield
        finally:
            await asyncio.to_thread(stack.close)

    return running


@overload
def find_run(ff: FlowFabric) -> Callable[[str], Awaitable[Run[Any]]]: ...


@overload
def find_run(ff: sync.FlowFabric) -> Callable[[str], sync.Run[Any]]: ...


def find_run(ff: FlowFabric | sync.FlowFabric) -> Callable[[str], Any]:
    """Return a dependency that looks up the run identified by the ``execution_id`` parameter.

    The dependency responds with 404 if there is no such run. It finds any run in the namespace, so the route
    must check that the user is allowed to see the run. For a sync app, it is a ``def`` that gives a sync run.
    """
    if isinstance(ff, sync.FlowFabric):

        def sync_dependency(execution_id: str) -> sync.Run[Any]:
            with _or_not_found():
                run = ff.run(execution_id)
                run.state()
            return run

        return sync_dependency

    async def dependency(execution_id: str) -> Run[Any]:
        with _or_not_found():
            run = ff.run(execution_id)
            await run.state()
        return run

    return dependency


@contextmanager
def _or_not_found() -> Iterator[None]:
    try:
        yield
    except errors.ExecutionNotFound, errors.InvalidInput:
        raise HTTPException(404, "There is no such run.") from None


def event_stream(request: Request, run: Run[Any] | sync.Run[Any]) -> Response:
    """Stream a run's updates as server-sent events, resuming after the request's ``Last-Event-ID``.

    A browser that reconnects after the run has ended gets 204, which stops its ``EventSource``.
    """
    cursor = request.headers.get("last-event-id") or None
    if cursor == END:
        return Response(status_code=204)
    # A blocking stream would keep one of the few threads that serve `def` routes for as long as it is open.
    followed = run if isinstance(run, Run) else run._inner  # noqa: SLF001 - the two runs are one to their users
    return StreamingResponse(
        followed.follow(after=cursor).as_sse(),
        media_type="text/event-stream",
        headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"},
    )


async def error_response(request: Request, error: Exception) -> Response:
    """Turn a ``FlowFabricError`` into a status code and a JSON body like those of the FlowFabric server.

    The details of a store failure are logged, not sent to the client.
    """
    if not isinstance(error, errors.FlowFabricError):
        raise error
    problem = problem_of(error, is_control_plane=False)
    if problem.is_fault:
        log.error("a %s request has failed", request.method, exc_info=error)
    return Response(problem.encode(), problem.status, problem.headers, problem.media_type)
