"""The registry of operations: commands that read indexes, wait, or need several rules.

An operation is registered for a command type and runs instead of that type's rule, unless its ``applies``
predicate is false for the command.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

lazy from flowfabric.contracts.base import Command
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

type OperationFunction[C, R] = Callable[[Context, C, Envelope], Awaitable[R]]


class Operation(NamedTuple):
    """The function that executes a command type, and an optional predicate that decides when it is used."""

    function: OperationFunction[Any, Any]
    applies: Callable[[Any], bool] | None


OPERATIONS: Final[dict[type[Command[Any]], Operation]] = {}


def operation_for(command: Command[Any]) -> OperationFunction[Any, Any] | None:
    """Return the operation that executes this command, or None if the command needs only its rule."""
    registered = OPERATIONS.get(type(command))
    if registered is None or (registered.applies is not None and not registered.applies(command)):
        return None
    return registered.function


def operation[C, R](
    command_type: type[C], *, applies: Callable[[C], bool] | None = None
) -> Callable[[OperationFunction[C, R]], OperationFunction[C, R]]:
    """Register a coroutine function that receives the engine, the validated command and its envelope."""

    def register(function: OperationFunction[C, R]) -> OperationFunction[C, R]:
        assert command_type not in OPERATIONS, f"{command_type.__name__} already has an operation"
        OPERATIONS[command_type] = Operation(function, applies)  # type: ignore[index]
        return function

    return register


async def decide_one[R](engine: Context, command: Command[R], envelope: Envelope) -> R:
    """Run a command's rule, bypassing its operation, and raise any refusal."""
    results: list[R | Exception] = await engine.decide([(command, envelope)])
    return unwrap(results[0])


async def execute_all(engine: Context, commands: Sequence[Command[Any]], actor: str = "scanner") -> None:
    """Execute internal commands, and raise the first refusal."""
    for result in await engine.execute_unrestricted(commands, actor=actor):
        unwrap(result)


def unwrap[R](result: R | Exception) -> R:
    """Return a result, or raise it if it is an exception."""
    if isinstance(result, Exception):
        raise result
    return result
