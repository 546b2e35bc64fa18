"""MCP integration: the session belongs to the worker, and each request is a step.

A session is checked before each call by listing its tools, which is safe to repeat, unlike the call. A ping
would not renew the tool's schema, and the protocol has dropped it in version 2026-07-28.

The listing counts towards the step's timeout, and costs a request for each page up to the tool's. If it fails
twice, the step continues with a new session, and the old one closes when its calls have ended. A session
outlasts a call's timeout, an error response and a cancellation.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass
from typing import Any, Final, NoReturn, overload

from mcp import Client, ConnectionClosedError, MCPError, SessionNotFoundError
from mcp.server import Server
from mcp.server.mcpserver import MCPServer
from mcp.types import CallToolResult, Tool

from flowfabric import Fatal, FlowFabric, SyncTask, Task
from flowfabric.handlers.dependencies import Dependency
from flowfabric.reruns.branches import current_tries
from flowfabric.reruns.calls import engine_code
from flowfabric.task.integration import Integration
from flowfabric.util.arguments import refusal
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric import sync

__all__ = ["MCPTools"]

PAGES_MAX: Final = 1_000
"""How many pages of tools are read before the list counts as endless."""

log = logging.getLogger("flowfabric.worker")


class _CheckFailed(Exception):
    """Retires the session whose block it leaves."""


_SESSION_LOST: Final = (_CheckFailed, ConnectionClosedError, SessionNotFoundError)


@dataclass
class _Session:
    """An open client, with the outcome of its latest check."""

    client: Client
    opened_at: float
    calls: int = 0
    """The number of calls in flight."""
    is_silent: bool = False
    """Whether a step has timed out while it waited for the check."""
    tolerated: tuple[type[Exception], object] | None = None
    """The class and code of a check's error that a new session has not cured, while calls still succeed."""


class MCPTools:
    """The tools of one MCP server. Create it once, outside handlers.

    Each worker opens one session in the first step that needs it, shares it among its runs, and closes it
    when it stops. Before each call it lists the server's tools, and replaces the session if that fails.
    Sync handlers call the methods without ``await``.

    Args:
        app: the app, whose ``dependency_overrides`` may replace ``connect``.
        name: the prefix of the steps' names.
        connect: a function that returns a new ``mcp.Client``, or an async context manager that yields one.
            Give an HTTP client ``keep_open_on_network_error=True``.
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
            async with self._checked_session(run) as (_, listing):
                if isinstance(listing, Exception):
                    raise listing
                return listing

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
            async with self._checked_session(run, name) as (client, listing):
                if isinstance(listing, Exception):
                    _skip_schema_lookup(client, name)
                with _apart_from_run(client):
                    result: CallToolResult = await client.call_tool(name, arguments)
                return result

        return task.step(f"{self._name}.{name}", call_tool, {**(arguments or {})})

    @asynccontextmanager
    async def _checked_session(
        self, run: Integration, tool: str | None = None
    ) -> AsyncIterator[tuple[Client, list[Tool] | Exception]]:
        """Yield a client with the tools that it has just listed, after replacing the session if necessary.

        If the replacement cannot list them either, yield it with its error.
        """
        began = time.monotonic()
        for may_replace in (True, False):
            with suppress(_CheckFailed):
                async with run.borrow(self._session, retire_on=_SESSION_LOST) as session:
                    if may_replace and session.is_silent:
                        self._replace("TimeoutError")
                    listing: list[Tool] | Exception
                    try:
                        listing, failure = await self._check(session, tool, twice=may_replace), None
                    except asyncio.CancelledError:
                        # A step that has waited for the opening may have left no time for the check, and a
                        # server that serves one request at a time may be busy with another call.
                        is_free = session.opened_at < began and not session.calls
                        session.is_silent |= is_free and _has_timed_out()
                        raise
                    except Exception as error:  # noqa: BLE001 - servers refuse a lost session in many ways
                        listing, failure = error, (type(error), getattr(error, "code", None))
                    if may_replace and failure not in (None, session.tolerated):
                        self._replace(type(listing).__name__)
                    session.is_silent, session.tolerated = False, failure
                    session.calls += 1
                    try:
                        yield session.client, listing
                    except Exception:
                        session.tolerated = None
                        raise
                    finally:
                        session.calls -= 1
                    return

    async def _check(self, session: _Session, tool: str | None, *, twice: bool) -> list[Tool]:
        """List the tools. One refusal, as by a rate limit, is no reason to lose the server's state."""
        if twice and session.tolerated is None:
            with suppress(MCPError):
                return await self._read_tools(session.client, tool)
        return await self._read_tools(session.client, tool)

    def _replace(self, cause: str) -> NoReturn:
        log.info("the MCP server %r has not listed its tools (%s); opening a new session", self._name, cause)
        raise _CheckFailed

    async def _read_tools(self, client: Client, wanted: str | None) -> list[Tool]:
        """Return the tools up to the page with the wanted one. The client keeps their schemas."""
        # A cached page says nothing about the session. A test's substitute for a client has no cache.
        options: dict[str, Any] = {"cache_mode": "refresh"} if isinstance(client, Client) else {}
        tools, cursor = [], None
        for _ in range(PAGES_MAX):
            with _apart_from_run(client):
                page = await client.list_tools(cursor=cursor, **options)
            tools += page.tools
            if not (cursor := page.next_cursor) or any(tool.name == wanted for tool in page.tools):
                return tools
        raise Fatal(
            f"the MCP server {self._name!r} lists more than {PAGES_MAX:,} pages of tools. "
            "Check that its last page has no cursor."
        )

    async def _open_session(self) -> AsyncIterator[_Session]:
        try:
            async with self._overrides.get(self._connect, self._connect)() as client:
                if _closes_on_network_error(client):
                    warn(
                        log,
                        Code.MCP_CLIENT_FRAGILE,
                        f"the HTTP client of MCPTools {self._name!r} closes after one network error, which "
                        "fails the calls of all runs that share it",
                        "Pass keep_open_on_network_error=True to Client, or to streamable_http_client if "
                        "you call that",
                    )
                yield _Session(client, time.monotonic())
        except ExceptionGroup as group:
            # The client's task groups wrap the error, which hides it from `except` and `retry_on`.
            error: Exception = group
            while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
                error = error.exceptions[0]
            raise error from error.__cause__


def _closes_on_network_error(client: Client) -> bool:
    """Return whether an open client is known to use HTTP without ``keep_open_on_network_error``."""
    server = getattr(client, "server", None)
    if isinstance(server, str):
        return not client.keep_open_on_network_error
    # A transport from `streamable_http_client` has the option only in the frame of its generator.
    frame = getattr(getattr(server, "gen", None), "ag_frame", None)
    return frame is not None and not frame.f_locals.get("keep_open_on_network_error", True)


def _apart_from_run(client: Client) -> AbstractContextManager[None]:
    """Return a block whose requests start no asyncio task that is cancelled with the current run.

    The HTTP transport starts a task in the caller's context for each request, and closes if one is cancelled.
    The tools of a server in this process remain a part of the step.
    """
    is_in_process = not isinstance(client, Client) or isinstance(client.server, Server | MCPServer)
    return nullcontext() if is_in_process else engine_code()


def _has_timed_out() -> bool:
    """Return whether the current step, or one around it, has reached its timeout or deadline."""
    return any(one.timeout is not None and one.timeout.is_over for one in current_tries())


def _skip_schema_lookup(client: Client, tool: str) -> None:
    """Keep a client from listing the tools after a call, where an error would discard the tool's result.

    The package has no public way to do that on an open client.
    """
    with suppress(AttributeError):
        client.session._tool_output_schemas.setdefault(tool, None)  # noqa: SLF001


def _integration_of(task: object) -> Integration:
    if not isinstance(task, Task | SyncTask):
        raise TypeError(
            f"MCPTools got a {type(task).__name__} instead of a task. Pass the handler's task first."
        )
    return Integration(task)
