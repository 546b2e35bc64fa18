"""FastAPI and Starlette: a lifespan, a dependency, an event stream and error responses.

FastAPI itself is not imported, so plain Starlette apps can use them too.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from flowfabric import errors
from flowfabric.app import FlowFabric
from flowfabric.client.runs import Run
from flowfabric.server.problems import problem_of
from flowfabric.util.sse import END

__all__ = ["error_response", "event_stream", "find_run", "lifespan"]

log = logging.getLogger("flowfabric")


def lifespan(
    ff: FlowFabric, *, worker: bool = False, **worker_options: Any
) -> Callable[[object], AbstractAsyncContextManager[None]]:
    """Start and stop ``ff`` with the web app: ``FastAPI(lifespan=lifespan(ff))``.

    Args:
        ff: the app whose store is opened.
        worker: also run its handlers in the web process, and drain them at shutdown.
        worker_options: see ``WorkerOptions``.
    """
    if worker_options and not worker:
        raise TypeError(f"{', '.join(worker_options)} would configure a worker; add worker=True")

    @asynccontextmanager
    async def running(_app: object) -> AsyncIterator[None]:
        async with ff, ff.worker(**worker_options) if worker else nullcontext():
            yield

    return running


def find_run(ff: FlowFabric) -> Callable[[str], Awaitable[Run[Any]]]:
    """A dependency that gives the run named by the parameter ``execution_id``, or answers 404.

    It finds every run of the namespace: checking that the user may see this one is up to the route.
    """

    async def dependency(execution_id: str) -> Run[Any]:
        try:
            run = ff.run(execution_id)
            await run.state()
        except (errors.ExecutionNotFound, errors.InvalidInput):
            raise HTTPException(404, "There is no such run.") from None
        return run

    return dependency


def event_stream(request: Request, run: Run[Any]) -> Response:
    """The updates of a run as server-sent events, from the request's ``Last-Event-ID`` on.

    A browser that reconnects after the run's end gets 204, which makes its ``EventSource`` stop.
    """
    cursor = request.headers.get("last-event-id") or None
    if cursor == END:
        return Response(status_code=204)
    return StreamingResponse(
        run.follow(after=cursor).as_sse(),
        media_type="text/event-stream",
        headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"},
    )


async def error_response(request: Request, error: Exception) -> Response:
    """An exception handler for ``FlowFabricError`` that answers with the server's statuses and JSON.

    The details of a store fault go to the log, not to the client.
    """
    if not isinstance(error, errors.FlowFabricError):
        raise error
    problem = problem_of(error)
    if problem.is_fault:
        log.error("a %s request has failed", request.method, exc_info=error)
    return Response(problem.encode(), problem.status, problem.headers, problem.media_type)
