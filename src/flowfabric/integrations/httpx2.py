"""HTTPX2 integration: the durable client for SDKs that need ``httpx2`` instead of ``httpx``."""

from collections.abc import Callable, Mapping
from typing import Any, overload

import httpx2

from flowfabric import SyncTask, Task
from flowfabric.integrations.http_steps.clients import make_client

__all__ = ["http_client"]


@overload
def http_client(
    task: Task,
    *,
    reserve: Mapping[str, int] | None = None,
    usage: Callable[[httpx2.Response], Mapping[str, int] | None] | None = None,
    **options: Any,
) -> httpx2.AsyncClient: ...


@overload
def http_client(
    task: SyncTask,
    *,
    reserve: Mapping[str, int] | None = None,
    usage: Callable[[httpx2.Response], Mapping[str, int] | None] | None = None,
    **options: Any,
) -> httpx2.Client: ...


def http_client(
    task: Task | SyncTask,
    *,
    reserve: Mapping[str, int] | None = None,
    usage: Callable[[httpx2.Response], Mapping[str, int] | None] | None = None,
    **options: Any,
) -> Any:
    """Return a client like that of ``flowfabric.integrations.httpx.http_client``, made with ``httpx2``."""
    return make_client(httpx2, task, reserve, usage, options)
