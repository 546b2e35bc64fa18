"""The warning about a handler name that no worker knows, which the command line and the server share."""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from typing import Any

from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.declarations import ListDeclarationsArgs
from flowfabric.contracts.workers import ListWorkersArgs
from flowfabric.errors import FlowFabricError
from flowfabric.util.spelling import unknown_name_warnings

type Execute = Callable[[Command[Any]], Awaitable[Any]]


async def unknown_handler_warnings(execute: Execute, namespace: str, names: Collection[str]) -> list[str]:
    """Return a warning for each unknown handler name, or none if the known names cannot be read."""
    declarations, registered = ListDeclarationsArgs(namespace=namespace), ListWorkersArgs(namespace=namespace)
    try:
        undeclared = [
            name for name in names if not (await execute(replace(declarations, kind=name))).declarations
        ]
        if not undeclared:
            return []
        workers = [worker async for page in _pages(execute, registered) for worker in page.workers]
        known = {
            one.declaration.kind async for page in _pages(execute, declarations) for one in page.declarations
        }
    except FlowFabricError:
        return []
    known.update(name for worker in workers for name in worker.kinds)
    # Before the first worker every name is unknown, and a worker that lists no names takes them all.
    if not (known and all(worker.kinds for worker in workers)):
        return []
    return unknown_name_warnings(undeclared, known, "no worker has declared the handler")


async def _pages(execute: Execute, query: Command[Any]) -> AsyncIterator[Any]:
    while True:
        yield (page := await execute(query))
        if page.next_cursor is None:
            return
        query = replace(query, cursor=page.next_cursor)
