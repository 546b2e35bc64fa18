"""What operations need of the engine that runs them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.stores.base import Store


class Aside(Protocol):
    """What an operation may use that the outbox's dispatcher runs, too."""

    store: Store

    async def execute_unbounded(self, commands: Sequence[Command[Any]], *, actor: str) -> list[Any]:
        """Carry out commands that may concern any namespace."""
