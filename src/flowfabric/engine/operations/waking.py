"""The commands with which the wakers of budgets and of quotas unblock executions."""

from collections.abc import Sequence
from typing import Any, Final

from flowfabric.contracts.base import Command
from flowfabric.core.commands import UnblockWaiterArgs
from flowfabric.engine.operations.lists import Row, members
lazy from flowfabric.engine.context import OutboxContext

ACTOR: Final = "headroom"


async def unblock_waiters(engine: OutboxContext, rows: Sequence[Row], waits_for: str) -> list[Any]:
    """Unblock the executions of some index rows, and return each one's result or error."""
    commands = [UnblockWaiterArgs(execution_id=member, waits_for=waits_for) for member in members(rows)]
    return await engine.execute_unrestricted(commands, actor=ACTOR)


async def execute_one(engine: OutboxContext, command: Command[Any]) -> Any:
    """Execute a waker's command, and return its result or error."""
    return (await engine.execute_unrestricted([command], actor=ACTOR))[0]


def any_failed(results: Sequence[Any]) -> bool:
    """Return whether one of the results is an error."""
    return any(isinstance(result, Exception) for result in results)
