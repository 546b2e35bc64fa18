"""The event loop that owns an engine, and the forwarding of calls from other loops and threads.

An engine's connections, locks and queues work only in the event loop that started it. A call from another
loop or thread is forwarded to that loop, and the result is passed back. The owning loop would never respond
if it had ended, were blocked, or belonged to the parent of a forked process. A waiting caller therefore
checks the loop periodically, and in these cases raises an error that explains the fix.
"""

import asyncio
import concurrent.futures
import logging
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, Final, Self

from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.flows import SubmitFlowArgs
from flowfabric.engine.outages import FaultLog, OutageGuard, current_guard, is_outage
from flowfabric.errors import Unavailable
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.engine.codecs import Codecs
lazy from flowfabric.engine.layers import EntryPoint, Layer

log = logging.getLogger("flowfabric.engine")

_SUBMISSIONS: Final = frozenset({CreateExecutionArgs, SubmitFlowArgs})

POLL_S: Final = 1.0
"""The interval at which a waiting caller checks that the owning loop is still running."""
BLOCKED_S: Final = 60.0
"""How long the owning loop may take to start a call before it counts as blocked."""
SIMULATION_BLOCKED_S: Final = 5.0
"""How long a simulation's loop may take to start a call before a warning says that it is blocked."""
STOP_S: Final = 10.0
"""How long stopping an engine may take. The commands in flight get the first half, and closing the rest."""

FORKED: Final = (
    "FlowFabric was started in the process that this one was forked from, and works only "
    "there. Start it again in this process."
)
ENDED: Final = (
    "FlowFabric was started in an event loop that is no longer running. Use it within "
    "`async with ff:` in the function that you pass to asyncio.run, or use flowfabric.sync, "
    "which runs its own event loop."
)
BLOCKED: Final = (
    "The event loop in which FlowFabric was started is blocked, so nothing was done. If "
    "that loop is waiting for this thread, await the call in the loop instead of making it "
    "from a thread."
)
CUT_OFF: Final = "FlowFabric was stopped during this call. It is not known whether the call took effect."


def stop_times() -> tuple[float, float]:
    """Return the loop's times by which an engine that stops now must have its answers, and be closed."""
    now = asyncio.get_running_loop().time()
    return now + STOP_S / 2, now + STOP_S


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop running in this thread, or None."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class OwnerLoop:
    """A handle for calling into the event loop in which the handle was created.

    Calls raise ``Unavailable`` once that loop has ended.

    Attributes:
        is_simulated: whether the calls go to a simulation, which usually runs in the loop of a test.
    """

    is_simulated = False

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._process = os.getpid()

    def require_alive(self) -> None:
        """Raise ``Unavailable`` if the loop has ended, or belongs to the parent of this forked process."""
        if self.is_of_another_process:
            raise Unavailable(FORKED)
        if not self.loop.is_running():
            raise Unavailable(ENDED)

    @property
    def is_alive(self) -> bool:
        """Whether the loop is running in this process."""
        return self.loop.is_running() and not self.is_of_another_process

    @property
    def is_of_another_process(self) -> bool:
        """Whether this process was forked after the handle was created."""
        return self._process != os.getpid()

    async def carry[T](self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine in the owning loop, and await its result from another loop."""
        call = _Call(self, make)
        future = asyncio.wrap_future(call.future)
        try:
            while not future.done():
                await asyncio.wait([future], timeout=POLL_S)
                call.require_progress()
        finally:
            future.cancel()
        if future.cancelled():
            raise Unavailable(CUT_OFF)
        return future.result()

    def call[T](self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine in the owning loop, and block this thread until it finishes."""
        call = _Call(self, make)
        try:
            while True:
                try:
                    return call.future.result(POLL_S)
                except TimeoutError:
                    if call.future.done():
                        # Either the call finished just after the wait timed out, or the call itself raised
                        # TimeoutError.
                        return call.future.result()
                call.require_progress()
        except concurrent.futures.CancelledError as error:
            raise Unavailable(CUT_OFF) from error
        finally:
            call.future.cancel()


class _Call[T]:
    """A coroutine submitted to the owning loop from outside."""

    def __init__(self, owner: OwnerLoop, make: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._owner = owner
        self._make = make
        self._has_begun = self._is_given_up = False
        self._sent_at = time.monotonic()
        owner.require_alive()
        work = self._run()
        try:
            self.future = asyncio.run_coroutine_threadsafe(work, owner.loop)
        except RuntimeError as closed:
            work.close()
            raise Unavailable(ENDED) from closed

    async def _run(self) -> T:
        self._has_begun = True
        if self._is_given_up:
            # Do not start the call: its caller has already received an error stating that it had no effect.
            raise asyncio.CancelledError
        return await self._make()

    def require_progress(self) -> None:
        """Raise ``Unavailable`` if the loop has ended or has not started the call in time."""
        has_ended = not self._owner.loop.is_running()
        if has_ended and not self.future.done():
            raise Unavailable(CUT_OFF if self._has_begun else ENDED)
        if self._has_begun:
            return
        waited_s = time.monotonic() - self._sent_at
        if self._owner.is_simulated and waited_s >= SIMULATION_BLOCKED_S:
            warn(
                log,
                Code.SIMULATION_BLOCKED,
                "a call from another thread is waiting for the simulation's event loop, which is blocked, as "
                "it is by FastAPI's TestClient in an async test",
                "Await the call instead of blocking the loop; in place of TestClient, use "
                "httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url='http://test')",
            )
        if waited_s > BLOCKED_S:
            self._is_given_up = True
            raise Unavailable(CUT_OFF if self._has_begun else BLOCKED)


class BaseEngine(ABC):
    """The base class of local and remote engines.

    It forwards each call to the event loop that owns the engine, where the call goes through the middleware
    layers.
    """

    def __init__(self, core: EntryPoint, layers: Iterable[Layer]) -> None:
        self._owner: OwnerLoop | None = None
        self._entry_point = core
        self.codecs: Codecs | None = None
        """The layer that applies an app's codecs, if there is one."""
        for layer in layers:
            self._entry_point = layer(self._entry_point)
            self.codecs = layer if isinstance(layer, Codecs) else self.codecs
        self.fault_log = FaultLog()
        self.is_outdated = False
        """Whether a newer version has upgraded the store. Never true for the client of a server."""

    @abstractmethod
    async def start(self) -> object:
        """Start the engine in the running event loop."""

    @abstractmethod
    async def stop(self) -> None:
        """Finish the commands in flight and stop the engine."""

    def _owner_elsewhere(self) -> OwnerLoop | None:
        """Return the owning loop if calls must be forwarded to it, or None if it is the running loop."""
        owner = self._owner
        return None if owner is None or owner.loop is asyncio.get_running_loop() else owner

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def execute[T](
        self,
        command: Command[T],
        *,
        request_id: str | None = None,
        namespace: str | None = None,
        actor: str = "",
    ) -> T:
        """Execute one command and return its outcome.

        Args:
            command: the command to execute.
            request_id: the idempotency id. Reuse it to retry after a lost response. Generated if omitted.
            namespace: the only namespace that the command may read or change.
            actor: the caller's identity, for the operator log.

        Raises:
            InvalidInput: a field, the request id or the actor is invalid; nothing was changed.
            FlowFabricError: the command's rule refused it; nothing was changed.
            Contention: other writers kept changing the same records; try again.
            StoreError: the store failed. Retry with the same ``request_id``.
        """
        is_submission = type(command) in _SUBMISSIONS
        guard = current_guard.get() if request_id is None or is_submission else None
        if guard is not None and is_submission:
            command = _with_submitter(command, guard.submitter_id)
        if guard is not None and request_id is None and guard.covers(self):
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

    async def execute_many[T](
        self,
        commands: Sequence[Command[T]],
        *,
        request_ids: Sequence[str | None] | None = None,
        namespace: str | None = None,
        actor: str = "",
    ) -> list[T | Exception]:
        """Execute several commands, and return each command's outcome or the exception that refused it.

        Raises:
            InvalidInput: a request id or the actor is invalid; nothing was sent.
        """
        if (guard := current_guard.get()) is not None:
            if not _SUBMISSIONS.isdisjoint(map(type, commands)):
                commands = [_with_submitter(command, guard.submitter_id) for command in commands]
            if request_ids is None and guard.covers(self):
                return await self._execute_many_guarded(guard, commands, namespace, actor)
        if (elsewhere := self._owner_elsewhere()) is not None:
            return await elsewhere.carry(
                lambda: self.execute_many(commands, request_ids=request_ids, namespace=namespace, actor=actor)
            )
        return await self._entry_point.execute_many(
            commands, request_ids=request_ids, namespace=namespace, actor=actor
        )

    async def _execute_many_guarded[T](
        self, guard: OutageGuard, commands: Sequence[Command[T]], namespace: str | None, actor: str
    ) -> list[T | Exception]:
        """Execute commands, resending those that hit an outage under their original request ids."""
        results: dict[int, T | Exception] = {}

        async def send(prefix: str) -> list[T | Exception]:
            pending = [index for index in range(len(commands)) if index not in results]
            outcomes = await self.execute_many(
                [commands[index] for index in pending],
                request_ids=[f"{prefix}-{index}" for index in pending],
                namespace=namespace,
                actor=actor,
            )
            outage: Exception | None = None
            for index, outcome in zip(pending, outcomes, strict=True):
                if isinstance(outcome, Exception) and is_outage(outcome):
                    outage = outcome
                else:
                    results[index] = outcome
            if outage is not None:
                raise outage
            return [results[index] for index in range(len(commands))]

        return await guard.repeat(send)


def _with_submitter(command: Any, execution_id: str) -> Any:
    """Name the execution whose handler sends a submission, which makes it part of accepted work."""
    if type(command) is SubmitFlowArgs:
        members = tuple(_with_submitter(member, execution_id) for member in command.executions)
        return replace(command, executions=members)
    if type(command) is CreateExecutionArgs and command.submitted_by is None:
        return replace(command, submitted_by=execution_id)
    return command
