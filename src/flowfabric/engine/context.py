"""What operations need of the engine that runs them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from flowfabric.engine.layers import EntryPoint

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.core.work import Envelope
    from flowfabric.engine.cache import RecordCache
    from flowfabric.engine.claims.planner import ClaimPlanner
    from flowfabric.engine.notifications.notifier import Notifier
    from flowfabric.engine.observer import Observer
    from flowfabric.engine.outages import FaultLog
    from flowfabric.engine.tallies import Tallies
    from flowfabric.stores.base import Durability, Store

R = TypeVar("R")


class OutboxContext(Protocol):
    """What an operation may use that the outbox's dispatcher runs, too."""

    store: Store

    async def execute_unrestricted(self, commands: Sequence[Command[Any]], *, actor: str = ...) -> list[Any]:
        """Carry out commands that may concern any namespace."""


class Context(OutboxContext, EntryPoint, Protocol):
    """What any other operation may use."""

    cache: RecordCache
    planner: ClaimPlanner
    notifier: Notifier
    fault_log: FaultLog
    tallies: Tallies
    observer: Observer | None
    durability: Durability | None

    async def carry_out(self, command: Command[R], envelope: Envelope) -> R:
        """Carry out one command past the middleware."""

    async def carry_out_many(self, asked: Sequence[tuple[Command[R], Envelope]]) -> list[R | Exception]:
        """The same for many."""

    async def decide(self, asked: Sequence[tuple[Command[Any], Envelope]]) -> list[Any]:
        """Have rules decide some commands, past middleware and operations."""

    def envelope(self, request_id: str | None, namespace: str | None, actor: str) -> Envelope:
        """What travels with a command besides its arguments."""
