"""The event loop that owns an engine, and how calls from elsewhere get into it.

Connections, locks and queues of an engine work in the event loop that started it, and in no other. A
call from another loop or from a plain thread is carried there, and its answer back. A loop that has
ended, that is blocked, or that a fork has left behind would never answer: whoever waits keeps looking,
and gets an error that says what to do.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import time
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Final, Generic, Self, TypeVar

from flowfabric.engine.outages import FaultLog, OutageGuard, current_guard, is_outage
from flowfabric.errors import Unavailable

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.engine.layers import EntryPoint, Layer

T = TypeVar("T")

LOOK_S: Final = 1.0
"""How often whoever waits for an answer looks whether the loop is still there."""
BLOCKED_S: Final = 60.0
"""How long a loop may take to begin with a call before it counts as blocked."""

FORKED: Final = (
    "FlowFabric was started in the process that this one was forked from, and works only there. "
    "Start it here as well."
)
ENDED: Final = (
    "FlowFabric was started in an event loop that does not run any more. Use it inside of `async with ff:`, "
    "in the function that is given to asyncio.run, or take flowfabric.sync, which has a loop of its own."
)
BLOCKED: Final = (
    "The event loop in which FlowFabric was started is blocked, so nothing was done. Does it wait for this "
    "call? Await the call there instead of waiting for a thread."
)
CUT_OFF: Final = "FlowFabric was stopped while this call was under way. Whether it acted is not known."


def running_loop() -> asyncio.AbstractEventLoop | None:
    """The event loop that runs in this thread, if there is one."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class OwnerLoop:
    """The event loop in which this is made, as others see it. Calls raise ``Unavailable`` if it is gone."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._process = os.getpid()

    def require_alive(self) -> None:
        """Refuse to wait for a loop that has ended, or that a fork has left behind."""
        if self.is_of_another_process:
            raise Unavailable(FORKED)
        if not self.loop.is_running():
            raise Unavailable(ENDED)

    @property
    def is_alive(self) -> bool:
        """Whether the loop can answer."""
        return self.loop.is_running() and not self.is_of_another_process

    @property
    def is_of_another_process(self) -> bool:
        """True in a process that was forked since."""
        return self._process != os.getpid()

    async def carry(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Have a coroutine run in the loop, and await it from another one."""
        call = _Call(self, make)
        answer = asyncio.wrap_future(call.future)
        try:
            while not answer.done():
                await asyncio.wait([answer], timeout=LOOK_S)
                call.require_progress()
        finally:
            answer.cancel()
        if answer.cancelled():
            raise Unavailable(CUT_OFF)
        return answer.result()

    def call(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Have a coroutine run in the loop, and block this thread until it has ended."""
        call = _Call(self, make)
        try:
            while True:
                try:
                    return call.future.result(LOOK_S)
                except TimeoutError:
                    if call.future.done():  # just now, or the coroutine has raised this itself
                        return call.future.result()
                call.require_progress()
        except concurrent.futures.CancelledError as error:
            raise Unavailable(CUT_OFF) from error
        finally:
            call.future.cancel()


class _Call(Generic[T]):
    """A coroutine on its way into a loop."""

    def __init__(self, owner: OwnerLoop, make: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._owner = owner
        self._make = make
        self._has_begun = self._is_given_up = False
        self._patience_ends = time.monotonic() + BLOCKED_S
        owner.require_alive()
        work = self._run()
        try:
            self.future = asyncio.run_coroutine_threadsafe(work, owner.loop)
        except RuntimeError as closed:
            work.close()
            raise Unavailable(ENDED) from closed

    async def _run(self) -> T:
        self._has_begun = True
        if self._is_given_up:  # whoever asked was told that nothing was done
            raise asyncio.CancelledError
        return await self._make()

    def require_progress(self) -> None:
        """Raise ``Unavailable`` if no answer can come any more."""
        has_ended = not self._owner.loop.is_running()
        if has_ended and not self.future.done():
            raise Unavailable(CUT_OFF if self._has_begun else ENDED)
        if not self._has_begun and time.monotonic() > self._patience_ends:
            self._is_given_up = True
            raise Unavailable(CUT_OFF if self._has_begun else BLOCKED)


class BaseEngine(ABC):
    """What local and remote engines share: a call enters the owning event loop, then the layers."""

    def __init__(self, core: EntryPoint, layers: Iterable[Layer]) -> None:
        self._owner: OwnerLoop | None = None
        self._entry_point = core
        for layer in layers:
            self._entry_point = layer(self._entry_point)
        self.fault_log = FaultLog()

    @abstractmethod
    async def start(self) -> object:
        """Begin to work in the running event loop."""

    @abstractmethod
    async def stop(self) -> None:
        """Finish what is in flight."""

    def _owner_elsewhere(self) -> OwnerLoop | None:
        """The loop to which a call has to be carried; None if it is the running one."""
        owner = self._owner
        return None if owner is None or owner.loop is asyncio.get_running_loop() else owner

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def execute(
        self,
        command: Command[T],
        *,
        request_id: str | None = None,
        namespace: str | None = None,
        actor: str = "",
    ) -> T:
        """Carry out one command and return its outcome.

        Args:
            command: what to do.
            request_id: repeat it to ask again after a lost answer; minted when absent.
            namespace: the only namespace the command may see or change.
            actor: who asks, for the record.

        Raises:
            InvalidInput: a field, the request id or the actor breaks a rule; nothing was changed.
            FlowFabricError: the refusal of the command's rule; nothing was changed.
            Contention: other writers kept changing the same records; try again.
            StoreError: the store failed. Ask again with the same ``request_id``.
        """
        if request_id is None and (guard := self._guard()) is not None:
            return await guard.repeat(
                lambda same_id: self.execute(command, request_id=same_id, namespace=namespace, actor=actor)
            )
        if (elsewhere := self._owner_elsewhere()) is not None:
            return await elsewhere.carry(
                lambda: self.execute(command, request_id=request_id, namespace=namespace, actor=actor)
            )
        return await self._entry_point.execute(
            command, request_id=request_id, namespace=namespace, actor=actor
        )

    async def execute_many(
        self,
        commands: Sequence[Command[T]],
        *,
        request_ids: Sequence[str | None] | None = None,
        namespace: str | None = None,
        actor: str = "",
    ) -> list[T | Exception]:
        """Carry out many commands; each has its own outcome, or the exception that refused it.

        Raises:
            InvalidInput: a request id or the actor breaks a rule; nothing was sent.
        """
        if request_ids is None and (guard := self._guard()) is not None:
            return await self._execute_many_guarded(guard, commands, namespace, actor)
        if (elsewhere := self._owner_elsewhere()) is not None:
            return await elsewhere.carry(
                lambda: self.execute_many(commands, request_ids=request_ids, namespace=namespace, actor=actor)
            )
        return await self._entry_point.execute_many(
            commands, request_ids=request_ids, namespace=namespace, actor=actor
        )

    def _guard(self) -> OutageGuard | None:
        """The guard of the handler whose code is calling, if its worker uses this engine."""
        guard = current_guard.get()
        return guard if guard is not None and guard.covers(self) else None

    async def _execute_many_guarded(
        self, guard: OutageGuard, commands: Sequence[Command[T]], namespace: str | None, actor: str
    ) -> list[T | Exception]:
        """Send again those commands that meet an outage, each with its first request id."""
        answers: dict[int, T | Exception] = {}

        async def send(prefix: str) -> list[T | Exception]:
            left = [place for place in range(len(commands)) if place not in answers]
            outcomes = await self.execute_many(
                [commands[place] for place in left],
                request_ids=[f"{prefix}-{place}" for place in left],
                namespace=namespace,
                actor=actor,
            )
            outage: Exception | None = None
            for place, outcome in zip(left, outcomes, strict=True):
                if isinstance(outcome, Exception) and is_outage(outcome):
                    outage = outcome
                else:
                    answers[place] = outcome
            if outage is not None:
                raise outage
            return [answers[place] for place in range(len(commands))]

        return await guard.repeat(send)
