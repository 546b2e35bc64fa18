"""Budgets with ``per`` through a server, which must refuse them if it is of a release up to 0.2.0.

Such a server ignores fields that it does not know, and would create the budget without ``per``. So the
command itself carries a value that it refuses, which also works while old and new servers share an address.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.budgets import PER_MARK_MS, CreateBudgetArgs, DeclareBudgetArgs


def needs_per(command: Command[Any]) -> bool:
    """Return whether a command creates or declares a budget with ``per``."""
    creation = command.budget if isinstance(command, DeclareBudgetArgs) else command
    return isinstance(creation, CreateBudgetArgs) and bool(creation.per_ms)


async def send_with_per(command: Any, send: Callable[[Command[Any]], Awaitable[Any]]) -> Any:
    """Send a command for which ``needs_per`` is true.

    Raises:
        InvalidInput: the server does not know ``per``, and has stored nothing.
    """
    is_declaration = isinstance(command, DeclareBudgetArgs)
    marked = replace(command.budget if is_declaration else command, reset_interval_ms=PER_MARK_MS)
    try:
        return await send(replace(command, budget=marked) if is_declaration else marked)
    except errors.InvalidInput as error:
        if not error.field.endswith("reset_interval_ms"):
            raise
        raise errors.InvalidInput(
            f"The budget {marked.name or marked.budget_id!r} has per, which the server's release does not "
            "support. Upgrade the server, and all other processes that use its store.",
            field="per",
            value=f"{marked.per_ms} ms",
            rule="a server of release 0.3.0 or later",
        ) from None
