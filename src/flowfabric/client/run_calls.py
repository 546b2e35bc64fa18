"""Calls to runs, flows and schedules, which are journalled when a handler makes them.

``Run``, ``FlowRun`` and the app describe each call once, as a function of a ``Sender``. Outside of handlers,
inside of steps and in handlers without a ``task``, that function is simply called. Otherwise it is handed to
the handler's ``RunCalls``; see ``flowfabric.task.run_calls``.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeAlias, TypeVar

from flowfabric.engine.ids import new_uuid4
from flowfabric.handlers.branches import active_branch
from flowfabric.handlers.calls import current_call
from flowfabric.util.arguments import seconds

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Awaitable, Callable, Sequence
    from datetime import timedelta

    from flowfabric.contracts.base import Command
    from flowfabric.engine.interface import AnyEngine

T = TypeVar("T")

CallName: TypeAlias = tuple[str, ...]
"""The method, such as ``run.signal``, and what it acts on. Journals keep it, so it must never change."""


class Sender:
    """Sends the commands of one call to a namespace of an engine."""

    __slots__ = ("engine", "namespace")

    def __init__(self, engine: Callable[[], AnyEngine], namespace: str) -> None:
        self.engine = engine
        self.namespace = namespace

    def execute(self, command: Command[T], *, namespace: str | None = None) -> Awaitable[T]:
        """Carry out one command."""
        return self.engine().execute(command, namespace=namespace or self.namespace)

    def execute_many(self, commands: Sequence[Command[T]]) -> Awaitable[list[T | Exception]]:
        """Carry out commands that are idempotent. Each has its outcome, or the exception that refused it."""
        return self.engine().execute_many(commands, namespace=self.namespace)

    async def now(self) -> int:
        """The store's clock, in milliseconds."""
        return await self.engine().now()

    def uuid(self, index: int = 0) -> str:
        """The id of something that the call creates. A journalled call gets the same ones in every run."""
        return new_uuid4()


class Ended(NamedTuple):
    """A run or flow has ended.

    Attributes:
        value: what the wait returns.
        at: when it ended; None if the store does not say.
        error: what the wait raises instead.
    """

    value: Any
    at: int | None
    error: Exception | None = None

    def unwrap(self) -> Any:
        """Return the value, or raise the error."""
        if self.error is not None:
            raise self.error
        return self.value


class Open(NamedTuple):
    """A run or flow has not ended.

    Attributes:
        execution_id: the execution at whose end it is worth looking again; None if there is none.
        may_end_earlier: whether it can also end while that execution goes on.
    """

    execution_id: str | None
    may_end_earlier: bool = False


class Awaited(NamedTuple):
    """The end of a run or flow, as something to wait for.

    Attributes:
        what: names it in a ``TimeoutError``.
        look: reads whether it has ended.
        returns: the type of ``Ended.value``.
        wait_here: waits for the end without leaving the worker.
    """

    what: str
    look: Callable[[Sender], Awaitable[Ended | Open]]
    returns: Any
    wait_here: Callable[[], Awaitable[object]]


class RunCalls(Protocol):
    """Makes the calls of one run of a handler as parts of its journal.

    Attributes:
        loop: the event loop of its worker.
    """

    loop: asyncio.AbstractEventLoop

    async def call(
        self,
        sender: Sender,
        name: CallName,
        perform: Callable[[Sender], Awaitable[T]],
        returns: Any,
        arguments: tuple[Any, ...],
    ) -> T:
        """See ``journalled``."""

    async def send(self, sender: Sender, name: CallName, command: Command[T]) -> T:
        """See ``send``."""

    async def wait(self, sender: Sender, name: CallName, awaited: Awaited, timeout_ms: int | None) -> Any:
        """Return the recorded end of a run or flow. Until there is one, the handler leaves its worker."""

    def block(self, make: Callable[[], Awaitable[T]]) -> T:
        """Have the worker's event loop await something for the thread that calls."""


def handler_calls() -> RunCalls | None:
    """Return the current handler's recorder of run calls; None inside steps, or without a ``task``."""
    branch = active_branch.get()
    if branch is None or branch.is_in_step or current_call.get() is not None:
        return None
    calls: RunCalls | None = branch.run.run_calls
    return calls


def timeout_ms_of(timeout: timedelta | float | None) -> int | None:
    """The ``timeout`` of a wait, read as ``asyncio.timeout`` reads it."""
    timeout_s = seconds(timeout, "timeout")
    return None if timeout_s is None or timeout_s == math.inf else round(max(timeout_s, 0) * 1_000)


def journalled(
    sender: Sender,
    name: CallName,
    perform: Callable[[Sender], Awaitable[T]],
    returns: Any,
    arguments: tuple[Any, ...] = (),
) -> Awaitable[T]:
    """Make a call. In a handler its value or error is recorded, and later runs get that.

    Args:
        sender: leads to the engine.
        name: names the call in the journal.
        perform: makes the call. After a crash it is called again, with the same ids from its sender.
        returns: the type of its value.
        arguments: what tells it from other calls with this name, for its fingerprint.
    """
    calls = handler_calls()
    return perform(sender) if calls is None else calls.call(sender, name, perform, returns, arguments)


def send(sender: Sender, name: CallName, command: Command[T]) -> Awaitable[T]:
    """``journalled`` for a call that is one command."""
    calls = handler_calls()
    return sender.execute(command) if calls is None else calls.send(sender, name, command)
