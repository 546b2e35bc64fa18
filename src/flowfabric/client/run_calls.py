"""Calls on runs, flows and schedules, which are journalled when a handler makes them.

``Run``, ``FlowRun`` and the app implement each call as a function that takes a ``Sender``. Outside handlers,
inside steps, and in handlers without a ``Task``, that function is called directly. Otherwise it is passed to
the handler's ``RunCalls``, which journals it; see ``flowfabric.task.calls.run_calls``.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple, Protocol, TypeAlias

from flowfabric.client.uncommitted import explained, uncommitted
from flowfabric.contracts.base import Command
from flowfabric.engine.ids import new_uuid4
from flowfabric.reruns.branches import active_branch
from flowfabric.reruns.calls import current_call
from flowfabric.util.arguments import seconds
lazy from flowfabric.contracts.replies import AwaitedValue
lazy from flowfabric.engine.interface import AnyEngine

CallName: TypeAlias = tuple[str, ...]
"""The name under which a call is journalled: the method, such as ``run.signal``, and the call's target.

These names are stored in journals, so they must never change.
"""


class Sender:
    """The engine and namespace to which a call on a run, flow or schedule sends its commands."""

    __slots__ = ("engine", "namespace")

    def __init__(self, engine: Callable[[], AnyEngine], namespace: str) -> None:
        self.engine = engine
        self.namespace = namespace

    def execute[T](self, command: Command[T], *, namespace: str | None = None) -> Awaitable[T]:
        """Execute one command."""
        answer = self.engine().execute(command, namespace=namespace or self.namespace)
        return explained(answer) if uncommitted else answer

    def execute_many[T](self, commands: Sequence[Command[T]]) -> Awaitable[list[T | Exception]]:
        """Execute idempotent commands, and return a result or an exception for each."""
        return self.engine().execute_many(commands, namespace=self.namespace)

    async def now(self) -> int:
        """Return the store's current time in milliseconds."""
        return await self.engine().now()

    def uuid(self, index: int = 0) -> str:
        """Return a UUID for an object that the call creates.

        If the call is journalled, it gets the same UUIDs when the handler re-runs.
        """
        return new_uuid4()


class Ended(NamedTuple):
    """The outcome of a run or flow that has ended.

    Attributes:
        value: the value that the wait returns.
        at: the end time in milliseconds, or None if the store does not record it.
        error: the exception that the wait raises instead of returning ``value``.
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
    """The status of a run or flow that has not ended.

    Attributes:
        execution_id: the execution whose end should trigger the next check, if there is any.
        may_end_earlier: whether the run or flow can end while that execution is still unfinished.
        value: the reply or the note of that execution that ends the wait too.
    """

    execution_id: str | None
    may_end_earlier: bool = False
    value: AwaitedValue | None = None


class Awaited(NamedTuple):
    """A description of how to wait for the end of a run or flow.

    Attributes:
        what: the name of the run or flow, for the message of a ``TimeoutError``.
        look: a function that checks whether the run or flow has ended.
        returns: the type of ``Ended.value``.
        wait_here: a function that waits for the end in this process, without suspending the handler.
    """

    what: str
    look: Callable[[Sender], Awaitable[Ended | Open]]
    returns: Any
    wait_here: Callable[[], Awaitable[object]]


class RunCalls(Protocol):
    """The recorder that journals a handler's calls on runs, flows and schedules.

    Attributes:
        loop: the event loop of the handler's worker.
        execution_id: the id of the handler's execution.
    """

    loop: asyncio.AbstractEventLoop
    execution_id: str

    def note_result(self, value: Any, kind: Any) -> None:
        """Take note of another run's decoded result, which the handler is about to receive."""

    async def call[T](
        self,
        sender: Sender,
        name: CallName,
        perform: Callable[[Sender], Awaitable[T]],
        returns: Any,
        arguments: tuple[Any, ...],
    ) -> T:
        """Make a call once and journal its outcome; see ``journalled``."""

    async def send[T](self, sender: Sender, name: CallName, command: Command[T]) -> T:
        """Execute a command once and journal its outcome; see ``send``."""

    async def wait(self, sender: Sender, name: CallName, awaited: Awaited, timeout_ms: int | None) -> Any:
        """Return the recorded outcome of a run or flow, suspending the handler until there is an outcome."""

    def block[T](self, make: Callable[[], Awaitable[T]]) -> T:
        """Await ``make()`` in the worker's event loop, blocking the calling thread until it finishes."""


def handler_calls() -> RunCalls | None:
    """Return the object that journals the current handler's calls on runs, flows and schedules.

    Return None outside a handler, inside a step, and in a handler that takes no ``Task``.
    """
    branch = active_branch.get()
    if branch is None or branch.is_in_step or current_call.get() is not None:
        return None
    calls: RunCalls | None = branch.run.run_calls
    return calls


def timeout_ms_of(timeout: timedelta | float | None) -> int | None:
    """Convert a wait's timeout to milliseconds: 0 if it is negative, and None if it is infinite.

    This matches the interpretation of ``asyncio.timeout``.
    """
    timeout_s = seconds(timeout, "timeout")
    return None if timeout_s is None or timeout_s == math.inf else round(max(timeout_s, 0) * 1_000)


def journalled[T](
    sender: Sender,
    name: CallName,
    perform: Callable[[Sender], Awaitable[T]],
    returns: Any,
    arguments: tuple[Any, ...] = (),
) -> Awaitable[T]:
    """Call ``perform``. In a handler, journal its value or error, so that re-runs get the same outcome.

    Args:
        sender: the sender of the call's commands.
        name: the call's name in the journal.
        perform: the function that makes the call. After a crash it runs again, and gets the same ids from
            its sender.
        returns: the type of the call's value.
        arguments: the values that distinguish this call from others with the same name, for its fingerprint.
    """
    calls = handler_calls()
    return perform(sender) if calls is None else calls.call(sender, name, perform, returns, arguments)


def send[T](sender: Sender, name: CallName, command: Command[T]) -> Awaitable[T]:
    """Execute a single command, journalling its outcome in a handler; see ``journalled``."""
    calls = handler_calls()
    return sender.execute(command) if calls is None else calls.send(sender, name, command)
