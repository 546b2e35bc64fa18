"""HTTPX integration: a client that makes the requests of any SDK durable and counts their usage."""

from collections.abc import Callable, Mapping
from typing import Any, overload

import httpx

from flowfabric import SyncTask, Task
from flowfabric.integrations.http_steps.clients import make_client

__all__ = ["http_client"]


@overload
def http_client(
    task: Task,
    *,
    reserve: Mapping[str, int] | None = None,
    usage: Callable[[httpx.Response], Mapping[str, int] | None] | None = None,
    **options: Any,
) -> httpx.AsyncClient: ...


@overload
def http_client(
    task: SyncTask,
    *,
    reserve: Mapping[str, int] | None = None,
    usage: Callable[[httpx.Response], Mapping[str, int] | None] | None = None,
    **options: Any,
) -> httpx.Client: ...


def http_client(
    task: Task | SyncTask,
    *,
    reserve: Mapping[str, int] | None = None,
    usage: Callable[[httpx.Response], Mapping[str, int] | None] | None = None,
    **options: Any,
) -> Any:
    """Return an ``httpx`` client that records each response as a step, without credentials and cookies.

    A streamed body passes through live and is recorded at its end. After a 429 or 503 that asks for a
    pause, the handler sleeps without a worker and the request is sent again, five times at most. A 429 also
    holds the request's budgets that have ``per``, and is then sent again for an hour. The caller gets the
    response if the error is permanent, the pause passes the run's deadline, or a 429's is above five minutes.

    Args:
        task: the handler's task. A ``Task`` gets an ``AsyncClient``, and a ``SyncTask`` a ``Client``.
        reserve: the amounts to reserve before each request, such as ``{"tokens": 4_000}``. They count in full
            if the usage is unknown, or an estimate of the tokens does if it is more. An error response counts
            only in ``requests``, where every request that is sent counts 1 unless this names another amount.
        usage: a function that takes a complete response and returns the amounts spent, or None if they are
            unknown. By default, ``tokens`` are read in the formats of the common model providers.
        **options: keyword arguments for the client, such as ``timeout`` or ``proxy``.

    Raises:
        InvalidInput: ``task``, ``reserve`` or ``usage`` is invalid.
    """
    return make_client(httpx, task, reserve, usage, options)
