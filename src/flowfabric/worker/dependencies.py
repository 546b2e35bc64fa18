"""Opens the dependencies of handlers, and closes them in the opposite order."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from flowfabric.handlers.dependencies import Dependency, Provider
from flowfabric.handlers.interrupts import ExecutionSuspendedInterrupt

if TYPE_CHECKING:
    from flowfabric.handlers.threads import HandlerThread

log = logging.getLogger("flowfabric.worker")

CLOSE_S: Final = 30.0
"""How long a worker that ends waits for each of its dependencies to close."""


class Providers:
    """The dependencies of one worker.

    Each of the scope ``worker`` lives in an asyncio task of its own: it is not cancelled with the handler
    that has asked first, and is closed by the task that has opened it, as task groups need.

    Args:
        overrides: providers that take the place of others.
    """

    def __init__(self, overrides: Mapping[Provider, Provider]) -> None:
        self.overrides = overrides
        self.context = copy_context()
        """What they are opened in: the worker's context, not that of a handler."""
        self._values: dict[Provider, asyncio.Future[Any]] = {}
        self._keepers: dict[asyncio.Task[None], asyncio.Event | None] = {}
        """With what tells each to close, once it is open; in the order in which they opened."""

    @asynccontextmanager
    async def opened(
        self, needs: Mapping[str, Dependency], thread: HandlerThread | None = None
    ) -> AsyncIterator[dict[str, Any]]:
        """The values for one run of a handler. Plain providers run in its thread, if it has one."""
        async with _Scope(self, thread) as scope:
            yield await scope.values(needs, ())

    async def shared(self, dependency: Dependency, within: tuple[Provider, ...]) -> Any:
        """The worker's value. If the provider fails, all who wait get its error, and the next tries again."""
        value = self._values.get(dependency.provider)
        if value is None:
            value = self._values[dependency.provider] = asyncio.get_running_loop().create_future()
            keeping = self._keep(dependency, within, value)
            self._keepers[self.context.run(asyncio.create_task, keeping, name="flowfabric provider")] = None
        return await asyncio.shield(value)

    async def close(self) -> None:
        """Close all of the scope ``worker``. What goes wrong with one is logged."""
        while self._keepers:
            keeper, closing = self._keepers.popitem()
            if closing is None:
                keeper.cancel()
            else:
                closing.set()
            await asyncio.wait([keeper], timeout=CLOSE_S)
            if keeper.cancel():
                log.warning("a dependency did not close within %d s; it is left behind", CLOSE_S)

    async def _keep(
        self, dependency: Dependency, within: tuple[Provider, ...], value: asyncio.Future[Any]
    ) -> None:
        keeper = asyncio.current_task()
        assert keeper is not None
        try:
            await asyncio.sleep(0)  # an eager task factory runs this before it is among the keepers
            async with _Scope(self, None) as scope:
                value.set_result(await scope.open(dependency, within))
                self._keepers.pop(keeper, None)
                closing = self._keepers[keeper] = asyncio.Event()
                await closing.wait()
        except (Exception, SystemExit) as error:
            if value.done():
                log.exception("the dependency %s has ended with an error", dependency.name)
            else:
                value.set_exception(error)
        finally:
            value.cancel()
            del self._values[dependency.provider]
            self._keepers.pop(keeper, None)


class _Scope(AsyncExitStack):
    """What is opened together and closed together."""

    def __init__(self, providers: Providers, thread: HandlerThread | None) -> None:
        super().__init__()
        self._providers = providers
        self._thread = thread
        self._values: dict[Provider, Any] = {}

    async def values(self, needs: Mapping[str, Dependency], within: tuple[Provider, ...]) -> dict[str, Any]:
        """Arguments by name. ``within`` are the providers that wait for them."""
        values = {}
        for name, asked in needs.items():
            other = self._providers.overrides.get(asked.provider)
            # An override may depend on the provider that it replaces.
            dependency = asked if other is None or other in within else Dependency(other, asked.scope)
            if dependency.provider in within:
                raise TypeError(f"{dependency.name} depends on itself through dependency_overrides")
            if dependency.scope == "worker":
                values[name] = await self._providers.shared(dependency, within)
                continue
            if dependency.provider not in self._values:
                self._values[dependency.provider] = await self.open(dependency, within)
            values[name] = self._values[dependency.provider]
        return values

    async def open(self, dependency: Dependency, within: tuple[Provider, ...]) -> Any:
        """Call a provider, and run a generator up to its ``yield``."""
        provider = dependency.provider
        made = await self._call(partial(provider, **await self.values(dependency.needs, (*within, provider))))
        if inspect.iscoroutine(made):
            return await made
        manager, inner = made, inspect.unwrap(provider)
        if inspect.isasyncgen(made):
            manager = asynccontextmanager(lambda: made)()
        elif inspect.isgenerator(made):
            manager = contextmanager(lambda: made)()
        elif not (inspect.isasyncgenfunction(inner) or inspect.isgeneratorfunction(inner)):
            return made
        is_async = hasattr(manager, "__aenter__")
        value = await (manager.__aenter__() if is_async else self._call(manager.__enter__))

        async def close(*raised: Any) -> None:
            """The generator sees a failure, so that it can roll back, and cannot swallow it."""
            if isinstance(raised[1], ExecutionSuspendedInterrupt):
                raised = (None, None, None)
            if is_async:
                await manager.__aexit__(*raised)
            else:
                await self._call(partial(manager.__exit__, *raised))

        self.push_async_exit(close)
        return value

    async def _call(self, function: Provider) -> Any:
        return function() if self._thread is None else await self._thread.run(function)
