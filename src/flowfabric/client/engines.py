"""The engines of an app: one for each event loop that has started it.

Web servers give requests event loops of their own, tests have one each, and a plain handler makes one with
``asyncio.run``. An engine works in the loop that started it; whoever has not started the app uses another
loop's, which carries its calls over.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, TypeVar, Unpack

from flowfabric.engine.event_loop import OwnerLoop, running_loop
from flowfabric.errors import Unavailable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.engine.duties import Scanners
    from flowfabric.engine.interface import AnyEngine
    from flowfabric.engine.layers import BatchOptions, CallOptions

R = TypeVar("R")

ONLY_THERE: Final = (
    "The store is in the memory of the process that this one was forked from. Start FlowFabric after the "
    "fork, or use a store that processes can share, such as sqlite:///work.db."
)

_starting: Final[ContextVar[Sequence[Engines]]] = ContextVar("flowfabric_starting", default=())
"""Whose ``on_start`` this code runs in."""


class Started:
    """An engine with its background duties, as one event loop has started it."""

    def __init__(self) -> None:
        self.owner = OwnerLoop()
        self.changing = asyncio.Lock()
        """Held by whoever starts or stops."""
        self.users = 0
        self.engine: AnyEngine | None = None
        self.scanners: Scanners | None = None


class Engines:
    """Starts and stops the engines of one app, and finds the one that is meant.

    It can carry out commands, too, for what outlasts an engine, such as a budget that somebody keeps.

    Args:
        make_engine: starts an engine.
        make_scanners: makes its background duties, if they are ours to do; they are not started yet.
        is_shared: whether all event loops share one engine, because whoever opened the store again would have
            another one.
        on_start: runs when an engine has started, before its duties do.

    Attributes:
        simulated: the engine that stands in for all others while the app is in a simulation.
    """

    def __init__(
        self,
        make_engine: Callable[[], Awaitable[AnyEngine]],
        make_scanners: Callable[[AnyEngine], Scanners | None],
        is_shared: Callable[[], bool],
        on_start: Callable[[], Awaitable[None]],
    ) -> None:
        self.simulated: AnyEngine | None = None
        self._on_start = on_start
        self._make_engine = make_engine
        self._make_scanners = make_scanners
        self._is_shared = is_shared
        self._started: dict[asyncio.AbstractEventLoop, Started] = {}

    def find(self) -> AnyEngine | None:
        """The engine of the running event loop, else that of another one, if there is any."""
        if self.simulated is not None:
            return self.simulated
        loop = running_loop()
        mine = None if loop is None else self._started.get(loop)
        if mine is not None and mine.engine is not None:
            return mine.engine
        found = max(self._elsewhere(), key=lambda started: started.owner.is_alive, default=None)
        return None if found is None else found.engine

    def now(self) -> AnyEngine:
        """The engine of the moment, for a run or a budget that may outlast the one it was made with.

        Raises:
            Unavailable: there is none.
        """
        found = self.find()
        if found is None:
            raise Unavailable("FlowFabric was stopped. Start it before using what it has given out.")
        return found

    async def start(self, *, scanners: bool) -> None:
        """Start an engine in the running event loop, or take part in the one that there is.

        Raises:
            Unavailable: the store lives in the process that this one was forked from.
            FlowFabricError: as the engine's own start does.
        """
        if self._is_kept_open():
            return
        for host in self._elsewhere() if self._is_shared() else ():
            if host.owner.is_of_another_process:
                raise Unavailable(ONLY_THERE)
            if host.owner.is_alive:
                await host.owner.carry(lambda: self.start(scanners=scanners))
                return
        mine = self._here()
        async with mine.changing:
            mine.users += 1
            try:
                if mine.engine is None:
                    await self._open(mine)
            except BaseException:
                mine.users -= 1
                raise
            assert mine.engine is not None
            if scanners and mine.scanners is None:
                mine.scanners = self._make_scanners(mine.engine)
                if mine.scanners is not None:
                    mine.scanners.start()

    async def _open(self, mine: Started) -> None:
        engine = mine.engine = await self._make_engine()
        starting = [self]
        token = _starting.set(starting)
        try:
            await self._on_start()
        except BaseException:
            mine.engine = None
            await engine.stop()
            raise
        finally:
            starting.clear()  # for tasks that were begun there, and go on
            _starting.reset(token)

    def _is_kept_open(self) -> bool:
        """Whether starting and stopping do nothing: in a simulation, and in the start itself."""
        return self.simulated is not None or self in _starting.get()

    async def stop(self) -> None:
        """Stop an engine once everyone who started it has stopped. Harmless if nothing is started."""
        if self._is_kept_open():
            return
        mine = self._here()
        if mine.engine is None:
            for host in self._elsewhere():
                if host.owner.is_alive:
                    await host.owner.carry(self.stop)
                    return
        async with mine.changing:
            mine.users = max(0, mine.users - 1)
            if mine.users or mine.engine is None:
                return
            engine, mine.engine = mine.engine, None
            scanners, mine.scanners = mine.scanners, None
            try:
                if scanners is not None:
                    await scanners.stop()
            finally:
                await engine.stop()

    def _here(self) -> Started:
        """What the running event loop has started, or is about to."""
        for loop, started in list(self._started.items()):
            # What a fork has copied stays as it is: to let go of it would reach into the other process.
            if loop.is_closed() and not started.owner.is_of_another_process:
                self._started.pop(loop, None)
        return self._started.setdefault(asyncio.get_running_loop(), Started())

    def _elsewhere(self) -> list[Started]:
        """What is started in other event loops than the running one."""
        loop = running_loop()
        others = [one for one in list(self._started.values()) if one.owner.loop is not loop]
        return [one for one in others if one.engine is not None]

    async def execute(self, command: Command[R], **options: Unpack[CallOptions]) -> R:
        """Carry out one command by the engine of the moment."""
        return await self.now().execute(command, **options)

    async def execute_many(
        self, commands: Sequence[Command[Any]], **options: Unpack[BatchOptions]
    ) -> list[Any]:
        """Carry out many commands by the engine of the moment."""
        return await self.now().execute_many(commands, **options)
