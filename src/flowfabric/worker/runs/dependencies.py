"""Opening the dependencies of handlers, and closing them in reverse order."""

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Hashable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from flowfabric.contracts.leases import ClaimedWork
from flowfabric.handlers.dependencies import Dependency, Provider
from flowfabric.handlers.signatures import underlying_function
from flowfabric.reruns.interrupts import ExecutionSuspendedInterrupt
from flowfabric.reruns.sync.threads import HandlerThread
from flowfabric.task.provider_task import ProviderTask

log = logging.getLogger("flowfabric.worker")

CLOSE_S: Final = 30.0
"""How long a stopping worker waits for each of its dependencies to close."""


@dataclass(eq=False)
class _Shared:
    """One opening of a worker-scoped dependency."""

    dependency: Dependency
    value: asyncio.Future[Any]
    closing: asyncio.Event = field(default_factory=asyncio.Event)
    users: set[_Scope] = field(default_factory=set)
    """The open scopes, of runs and of other worker-scoped dependencies, that have requested the value."""


class Providers:
    """The dependencies of one worker.

    Each worker-scoped dependency lives in its own asyncio task. It is therefore not cancelled with the
    handler that first requested it, and it is closed by the task that opened it, as task groups require.

    If one ends with an error, it is retired with all that depend on it: the next run opens new ones.
    A retired dependant stays open until its last user has ended, because it may still work for that user.

    Args:
        overrides: replacement providers, keyed by the provider that they replace.
        common: the app's dependencies, which are opened before those of each handler.
    """

    def __init__(self, overrides: Mapping[Any, Provider], common: Sequence[Dependency] = ()) -> None:
        self.overrides = overrides
        self.common = {str(position): dependency for position, dependency in enumerate(common)}
        self.context = copy_context()
        """The ``contextvars`` context in which worker-scoped dependencies are opened.

        It is the worker's context, not that of the handler that first requests the dependency.
        """
        self.closed = 0
        """The number of times that a worker-scoped dependency has been retired."""
        self._current: dict[Hashable, _Shared] = {}
        self._keepers: dict[asyncio.Task[None], asyncio.Event | None] = {}
        """The asyncio tasks that own the worker-scoped dependencies, in the order of opening.

        Each task maps to an event that is set to close the dependency, or to None while the dependency is
        still being opened.
        """

    @asynccontextmanager
    async def opened(
        self, needs: Mapping[str, Dependency], claim: ClaimedWork, thread: HandlerThread | None = None
    ) -> AsyncIterator[dict[str, Any]]:
        """Open the app's dependencies and then a handler's for one run, and yield the values of the latter.

        If the handler runs in a thread, sync providers are called in that thread too.
        """
        async with _Scope(self, thread, claim) as scope:
            await scope.values(self.common, ())
            yield await scope.values(needs, ())

    @asynccontextmanager
    async def borrow(
        self, dependency: Dependency, retire_on: tuple[type[Exception], ...]
    ) -> AsyncIterator[Any]:
        """Yield the value of a worker-scoped dependency, and retire it if the block raises a listed error."""
        async with _Scope(self, None) as scope:
            value = await self.shared(dependency, (), scope)
            try:
                yield value
            except retire_on:
                # Another user may have retired this value already, and opened its successor.
                if (shared := self._current.get(dependency.key)) is not None and scope in shared.users:
                    self._retire(shared)
                raise

    async def shared(self, dependency: Dependency, within: tuple[Provider, ...], user: _Scope) -> Any:
        """Return the value of a worker-scoped dependency, opening it on first use.

        If the provider fails, all waiting callers get its error, and the next call tries again.
        """
        shared = self._current.get(dependency.key)
        if shared is None:
            value = asyncio.get_running_loop().create_future()
            shared = self._current[dependency.key] = _Shared(dependency, value)
            keeping = self._keep(shared, within)
            self._keepers[self.context.run(asyncio.create_task, keeping, name="flowfabric provider")] = None
        if user not in shared.users:
            shared.users.add(user)
            user.callback(self._release, shared, user)
        return await asyncio.shield(shared.value)

    async def close(self) -> None:
        """Close all worker-scoped dependencies, logging any failures."""
        while self._keepers:
            keeper, closing = self._keepers.popitem()
            if closing is None:
                keeper.cancel()
            else:
                closing.set()
            await asyncio.wait([keeper], timeout=CLOSE_S)
            if keeper.cancel():
                log.warning(
                    "a dependency did not close within %d s; it is left behind, and the worker is shutting "
                    "down without it",
                    CLOSE_S,
                )

    async def _keep(self, shared: _Shared, within: tuple[Provider, ...]) -> None:
        dependency, value, keeper = shared.dependency, shared.value, asyncio.current_task()
        assert keeper is not None
        try:
            # Yield first, because an eager task factory starts this task before it is added to `_keepers`.
            await asyncio.sleep(0)
            async with _Scope(self, None, owner=shared) as scope:
                value.set_result(await scope.open(dependency, within))
                self._keepers.pop(keeper, None)
                self._keepers[keeper] = shared.closing
                await shared.closing.wait()
        except (Exception, SystemExit) as error:
            if value.done():
                log.exception("the dependency %s has ended with an error", dependency.name)
            else:
                value.set_exception(error)
        finally:
            value.cancel()
            self._retire(shared)
            self._keepers.pop(keeper, None)

    def _retire(self, shared: _Shared) -> None:
        """Stop handing out a value and the values that were built on it."""
        if self._current.get(shared.dependency.key) is not shared:
            return
        del self._current[shared.dependency.key]
        self.closed += 1
        for user in shared.users:
            if user.owner is not None:
                self._retire(user.owner)
        if not shared.users:
            shared.closing.set()

    def _release(self, shared: _Shared, user: _Scope) -> None:
        shared.users.remove(user)
        if not shared.users and self._current.get(shared.dependency.key) is not shared:
            shared.closing.set()


class _Scope(AsyncExitStack):
    """The dependencies that are opened and closed together, for a run or for the shared ``owner``."""

    def __init__(
        self,
        providers: Providers,
        thread: HandlerThread | None,
        claim: ClaimedWork | None = None,
        owner: _Shared | None = None,
    ) -> None:
        super().__init__()
        self.owner = owner
        self._claim = claim
        self._providers = providers
        self._thread = thread
        self._values: dict[Hashable, Any] = {}

    async def values(self, needs: Mapping[str, Dependency], within: tuple[Provider, ...]) -> dict[str, Any]:
        """Resolve dependencies to keyword arguments. ``within`` is the chain of providers being resolved."""
        values = {}
        for name, requested in needs.items():
            override = self._providers.overrides.get(requested.key)
            # An override may depend on the provider that it replaces.
            dependency = (
                requested if override is None or override in within else Dependency(override, requested.scope)
            )
            if dependency.provider in within:
                raise TypeError(f"{dependency.name} depends on itself through dependency_overrides")
            if dependency.scope == "worker":
                values[name] = await self._providers.shared(dependency, within, self)
                continue
            if dependency.key not in self._values:
                self._values[dependency.key] = await self.open(dependency, within)
            values[name] = self._values[dependency.key]
        return values

    async def open(self, dependency: Dependency, within: tuple[Provider, ...]) -> Any:
        """Call a dependency provider and return its value.

        A generator provider is run up to its ``yield``.
        """
        provider = dependency.provider
        args, kwargs = [], await self.values(dependency.needs, (*within, provider))
        if (parameter := dependency.task_parameter) is not None:
            assert self._claim is not None
            kwargs[parameter.name] = ProviderTask(self._claim)
            args = [kwargs.pop(parameter.name)] if parameter.kind is parameter.POSITIONAL_ONLY else []
        result = await self._call(partial(provider, *args, **kwargs))
        if inspect.iscoroutine(result):
            return await result
        manager = result
        if inspect.isasyncgen(result):
            manager = asynccontextmanager(lambda: result)()
        elif inspect.isgenerator(result):
            manager = contextmanager(lambda: result)()
        elif not (
            _wraps_generator(provider) and (hasattr(result, "__aenter__") or hasattr(result, "__enter__"))
        ):
            return result
        is_async = hasattr(manager, "__aenter__")
        value = await (manager.__aenter__() if is_async else self._call(manager.__enter__))

        async def close(*exc_info: Any) -> None:
            """Close the dependency.

            If the handler failed, its exception is thrown into the provider's generator. The generator can
            then roll back, but it cannot suppress the exception.
            """
            if _is_suspension(exc_info[1]):
                exc_info = (None, None, None)
            if is_async:
                await manager.__aexit__(*exc_info)
            else:
                await self._call(partial(manager.__exit__, *exc_info))

        self.push_async_exit(close)
        return value

    async def _call(self, function: Provider) -> Any:
        return function() if self._thread is None else await self._thread.run(function)


def _wraps_generator(provider: Provider) -> bool:
    """Return whether a provider is a decorated generator function, or a partial or object of one."""
    functions = map(inspect.unwrap, (provider, underlying_function(provider)))
    return any(inspect.isasyncgenfunction(one) or inspect.isgeneratorfunction(one) for one in functions)


def _is_suspension(error: BaseException | None) -> bool:
    """Return whether an exception only signals a suspension. A task group wraps that signal in a group."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_suspension, error.exceptions))
    return isinstance(error, ExecutionSuspendedInterrupt)
