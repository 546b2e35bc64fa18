"""Operations that one rule alone cannot answer: they read indexes, wait, or take several commands.

An operation is registered for a command type and is carried out instead of a rule, unless its
``applies`` says that the rule alone is enough for this command.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar

if TYPE_CHECKING:
    from flowfabric.contracts.base import Command
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context

C = TypeVar("C")
R = TypeVar("R")

CarryOut: TypeAlias = "Callable[[Context, C, Envelope], Awaitable[R]]"


class Operation(NamedTuple):
    """How a command type is carried out."""

    carry_out: CarryOut[Any, Any]
    applies: Callable[[Any], bool] | None


OPERATIONS: Final[dict[type[Command[Any]], Operation]] = {}


def operation_for(command: Command[Any]) -> CarryOut[Any, Any] | None:
    """The operation that carries this command out, or None if its rule does."""
    found = OPERATIONS.get(type(command))
    if found is None or (found.applies is not None and not found.applies(command)):
        return None
    return found.carry_out


def operation(
    command_type: type[C], *, applies: Callable[[C], bool] | None = None
) -> Callable[[CarryOut[C, R]], CarryOut[C, R]]:
    """Register a coroutine function that gets the engine, the checked command and its envelope."""

    def register(carry_out: CarryOut[C, R]) -> CarryOut[C, R]:
        assert command_type not in OPERATIONS, f"{command_type.__name__} already has an operation"
        OPERATIONS[command_type] = Operation(carry_out, applies)  # type: ignore[index]
        return carry_out

    return register


async def decide_one(engine: Context, command: Command[R], envelope: Envelope) -> R:
    """Run the rule of a command, bypassing its operation. A refusal is raised."""
    answers: list[R | Exception] = await engine.decide([(command, envelope)])
    return unwrap(answers[0])


async def execute_all(engine: Context, commands: Sequence[Command[Any]], actor: str = "scanner") -> None:
    """Carry out commands of the engine's own, and raise the first refusal."""
    for answer in await engine.execute_unrestricted(commands, actor=actor):
        unwrap(answer)


def unwrap(answer: R | Exception) -> R:
    """Return an outcome, or raise the exception that stands in its place."""
    if isinstance(answer, Exception):
        raise answer
    return answer
