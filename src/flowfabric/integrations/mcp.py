"""MCP integration: the session belongs to the worker, and each request is a step."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Final, overload

from mcp import Client, ConnectionClosedError, SessionNotFoundError
from mcp.types import CallToolResult, Tool

from flowfabric import Fatal, FlowFabric, SyncTask, Task
from flowfabric.handlers.dependencies import Dependency
from flowfabric.task.integration import Integration
from flowfabric.util.arguments import refusal

if TYPE_CHECKING:
    from flowfabric import sync

__all__ = ["MCPTools"]

PAGES_MAX: Final = 1_000
"""How many pages of tools are read before the list counts as endless."""

_SESSION_LOST: Final = (ConnectionClosedError, SessionNotFoundError)


class MCPTools:
    """The tools of one MCP server. Create it once, outside handlers.

    Each worker opens one session in the first step that needs it, shares it among its runs, and closes it
    when it stops. Sync handlers call the methods without ``await``.

    Args:
        app: the app, whose ``dependency_overrides`` may replace ``connect``.
        name: the prefix of the steps' names.
        connect: a function that returns a new ``mcp.Client``, or an async context manager that yields one.
    """

    def __init__(
        self,
        app: FlowFabric | sync.FlowFabric,
        name: str,
        connect: Callable[[], AbstractAsyncContextManager[Client]],
    ) -> None:
        if not isinstance(name, str) or not name:
            raise refusal("name", name, "a string that is not empty")
        if not callable(connect):
            raise TypeError(
                f"MCPTools needs a function that makes a client, but got a {type(connect).__name__}. "
                "Pass lambda: Client(...)."
            )
        self._overrides, self._name, self._connect = app.dependency_overrides, name, connect
        self._session = Dependency(self._open_session, "worker")
        self._session.name = f"MCPTools({name!r})"

    @overload
    def list_tools(self, task: Task) -> Coroutine[Any, Any, list[Tool]]: ...

    @overload
    def list_tools(self, task: SyncTask) -> list[Tool]: ...

    def list_tools(self, task: Task | SyncTask) -> Any:
        """Return the tools of all pages, recorded as the step ``NAME tools``.

        Raises:
            Fatal: the list has more than 1,000 pages.
        """
        run = _integration_of(task)

        async def list_tools() -> list[Tool]:
            tools, cursor = [], None
            async with run.borrow(self._session, retire_on=_SESSION_LOST) as client:
                for _ in range(PAGES_MAX):
                    page = await client.list_tools(cursor=cursor)
                    tools += page.tools
                    if not (cursor := page.next_cursor):
                        return tools
            raise Fatal(
                f"the MCP server {self._name!r} lists more than {PAGES_MAX:,} pages of tools. "
                "Check that its last page has no cursor."
            )

        return task.step(f"{self._name} tools", list_tools)

    @overload
    def call_tool(
        self, task: Task, name: str, arguments: Mapping[str, Any] | None = None
    ) -> Coroutine[Any, Any, CallToolResult]: ...

    @overload
    def call_tool(
        self, task: SyncTask, name: str, arguments: Mapping[str, Any] | None = None
    ) -> CallToolResult: ...

    def call_tool(self, task: Task | SyncTask, name: str, arguments: Mapping[str, Any] | None = None) -> Any:
        """Call a tool, and record its result as the step ``NAME.TOOL``, even if it has ``is_error``.

        Args:
            task: the handler's task, or ``task.with_options(...)`` for retries and a timeout.
            name: the tool's name.
            arguments: the tool's arguments.

        Raises:
            mcp.MCPError: the request has failed. If the connection has closed, the tool may have run, and
                the next request opens a new session.
        """
        run = _integration_of(task)
        if arguments and not hasattr(arguments, "keys"):
            raise TypeError(
                f"call_tool takes the tool's arguments as a mapping, but got a {type(arguments).__name__}. "
                "Decode JSON text with json.loads first."
            )

        async def call_tool(arguments: dict[str, Any]) -> CallToolResult:
            async with run.borrow(self._session, retire_on=_SESSION_LOST) as client:
                result: CallToolResult = await client.call_tool(name, arguments)
                return result

        return task.step(f"{self._name}.{name}", call_tool, {**(arguments or {})})

    async def _open_session(self) -> AsyncIterator[Client]:
        try:
            async with self._overrides.get(self._connect, self._connect)() as client:
                yield client
        except ExceptionGroup as group:
            # The client's task groups wrap the error, which hides it from `except` and `retry_on`.
            error: Exception = group
            while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
                error = error.exceptions[0]
            raise error from error.__cause__


def _integration_of(task: object) -> Integration:
    if not isinstance(task, Task | SyncTask):
        raise TypeError(
            f"MCPTools got a {type(task).__name__} instead of a task. Pass the handler's task first."
        )
    return Integration(task)
