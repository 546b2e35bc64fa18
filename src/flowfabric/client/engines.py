"""The engines of an app: one for each event loop that has started the app.

An app may be used from many loops: some web servers give each request a loop, each test has its own, and a
sync handler may call ``asyncio.run``. An engine runs in the loop that started it. Code in a loop that has
not started the app uses another loop's engine, which forwards the calls to its own loop.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any, Final, Unpack

from flowfabric.contracts.base import Command
from flowfabric.errors import Unavailable
lazy from flowfabric.engine.duties import DutyRunner
lazy from flowfabric.engine.event_loop import OwnerLoop, running_loop
lazy from flowfabric.engine.interface import AnyEngine
lazy from flowfabric.engine.layers import BatchOptions, CallOptions

FORKED_MEMORY_STORE: Final = (
    "The store is in the memory of the process that this one was forked from. Start FlowFabric after the "
    "fork, or use a store that processes can share, such as sqlite:///work.db."
)

_starting: Final[ContextVar[Sequence[Engines]]] = ContextVar("flowfabric_starting", default=())
"""The ``Engines`` objects that are running their ``on_start`` functions in the current context."""


class LoopState:
    """The engine and background duties that one event loop has started."""

    def __init__(self) -> None:
        self.owner = OwnerLoop()
        self.lock = asyncio.Lock()
        """The lock that is held while the engine starts or stops."""
        self.users = 0
        self.engine: AnyEngine | None = None
        self.duties: DutyRunner | None = None


class Engines:
    """The manager of an app's engines, which starts and stops them and finds the right engine for a caller.

    It also executes commands itself, on behalf of objects that can outlive an engine, such as a ``Budget``.

    Args:
        make_engine: a function that creates and starts an engine.
        make_duties: a function that returns an engine's unstarted duties, or None if a server runs them.
        is_shared: a function that returns whether all event loops must share one engine, because opening
            the store again would create a separate store.
        on_start: a function that runs after an engine has started, and before its duties start.

    Attributes:
        simulated: the engine that replaces all other engines while the app is in a simulation.
    """

    def __init__(
        self,
        make_engine: Callable[[], Awaitable[AnyEngine]],
        make_duties: Callable[[AnyEngine], DutyRunner | None],
        is_shared: Callable[[], bool],
        on_start: Callable[[], Awaitable[None]],
    ) -> None:
        self.simulated: AnyEngine | None = None
        self._on_start = on_start
        self._make_engine = make_engine
        self._make_duties = make_duties
        self._is_shared = is_shared
        self._started: dict[asyncio.AbstractEventLoop, LoopState] = {}

    def find(self) -> AnyEngine | None:
        """Return the engine of the running event loop, or else the engine of another loop.

        Return None if no engine is running.
        """
        if self.simulated is not None:
            return self.simulated
        loop = running_loop()
        state = None if loop is None else self._started.get(loop)
        if state is not None and state.engine is not None:
            return state.engine
        other = max(self._other_states(), key=lambda started: started.owner.is_alive, default=None)
        return None if other is None else other.engine

    def owner(self) -> OwnerLoop | None:
        """Return the event loop of the engine that ``find`` returns, if that loop runs in this process."""
        owner: OwnerLoop | None = getattr(self.find(), "_owner", None)
        return owner if owner is not None and owner.is_alive else None

    def run_in(self, loop: asyncio.AbstractEventLoop | None) -> bool:
        """Return whether an event loop has an engine of its own."""
        return loop in self._started and self._started[loop].engine is not None

    def now(self) -> AnyEngine:
        """Return the current engine, for a handle that may outlive the engine that it was created with.

        Raises:
            Unavailable: no engine is running.
        """
        engine = self.find()
        if engine is None:
            raise Unavailable(
                "FlowFabric was stopped. Start it again before using its runs or other handles."
            )
        return engine

    async def start(self, *, scanners: bool) -> None:
        """Start an engine in the running event loop, or increase the use count of the running engine.

        Raises:
            Unavailable: the store is in the memory of the process that this process was forked from.
            FlowFabricError: the engine failed to start.
        """
        if self.is_kept_open():
            return
        for host in self._other_states() if self._is_shared() else ():
            if host.owner.is_of_another_process:
                raise Unavailable(FORKED_MEMORY_STORE)
            if host.owner.is_alive:
                await host.owner.carry(lambda: self.start(scanners=scanners))
                return
        state = self._current_state()
        async with state.lock:
            state.users += 1
            try:
                if state.engine is None:
                    await self._open(state)
            except BaseException:
                state.users -= 1
                raise
            assert state.engine is not None
            if scanners and state.duties is None:
                state.duties = self._make_duties(state.engine)
                if state.duties is not None:
                    state.duties.start()

    async def _open(self, state: LoopState) -> None:
        engine = state.engine = await self._make_engine()
        starting = [self]
        token = _starting.set(starting)
        try:
            await self._on_start()
        except BaseException:
            state.engine = None
            await engine.stop()
            raise
        finally:
            # Clear the list as well as resetting the variable: tasks started in on_start share the list, and
            # may outlive on_start.
            starting.clear()
            _starting.reset(token)

    def is_kept_open(self) -> bool:
        """Return whether calls to ``start`` and ``stop`` are currently ignored.

        They are ignored during a simulation and inside ``on_start``.
        """
        return self.simulated is not None or self in _starting.get()

    async def stop(self) -> None:
        """Stop the engine if ``stop`` has now been called as many times as ``start``.

        Do nothing if no engine is running.
        """
        if self.is_kept_open():
            return
        state = self._current_state()
        if state.engine is None:
            for host in self._other_states():
                if host.owner.is_alive:
                    await host.owner.carry(self.stop)
                    return
        async with state.lock:
            state.users = max(0, state.users - 1)
            if state.users or state.engine is None:
                return
            engine, state.engine = state.engine, None
            duties, state.duties = state.duties, None
            try:
                if duties is not None:
                    await duties.stop()
            finally:
                await engine.stop()

    def _current_state(self) -> LoopState:
        """Return the running event loop's state, creating it if necessary, and forget closed loops."""
        for loop, started in list(self._started.items()):
            # Do not discard state that was inherited through a fork, because releasing it would affect the
            # parent process.
            if loop.is_closed() and not started.owner.is_of_another_process:
                self._started.pop(loop, None)
        return self._started.setdefault(asyncio.get_running_loop(), LoopState())

    def _other_states(self) -> list[LoopState]:
        """Return the states of the other event loops that have a running engine."""
        loop = running_loop()
        others = [state for state in list(self._started.values()) if state.owner.loop is not loop]
        return [state for state in others if state.engine is not None]

    async def execute[R](self, command: Command[R], **options: Unpack[CallOptions]) -> R:
        """Execute one command on the current engine."""
        return await self.now().execute(command, **options)

    async def execute_many(
        self, commands: Sequence[Command[Any]], **options: Unpack[BatchOptions]
    ) -> list[Any]:
        """Execute several commands on the current engine."""
        return await self.now().execute_many(commands, **options)
