"""The interfaces through which operations use an engine."""

from collections.abc import Sequence
from typing import Any, Protocol

from flowfabric.engine.layers import EntryPoint
lazy from flowfabric.contracts.base import Command
lazy from flowfabric.contracts.retention import RetentionPeriods
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.cache import RecordCache
lazy from flowfabric.engine.claims.planner import ClaimPlanner
lazy from flowfabric.engine.claims.replies import ClaimReplies
lazy from flowfabric.engine.claims.tenants import Rounds
lazy from flowfabric.engine.claims.turns import Turns
lazy from flowfabric.engine.notifications.notifier import Notifier
lazy from flowfabric.engine.observer import Observer
lazy from flowfabric.engine.outages import FaultLog
lazy from flowfabric.engine.removals import RemovalLimit
lazy from flowfabric.engine.tallies import Tallies
lazy from flowfabric.stores.base import Durability, Store


class OutboxContext(Protocol):
    """The minimal engine interface, used by operations that must also work inside the outbox dispatcher."""

    store: Store
    rounds: Rounds

    async def execute_unrestricted(self, commands: Sequence[Command[Any]], *, actor: str = ...) -> list[Any]:
        """Execute internal commands, which are not restricted to a namespace."""


class Context(OutboxContext, EntryPoint, Protocol):
    """The engine interface for ordinary operations, which extends ``OutboxContext``."""

    cache: RecordCache
    planner: ClaimPlanner
    claim_replies: ClaimReplies
    turns: Turns
    notifier: Notifier
    fault_log: FaultLog
    removal_limit: RemovalLimit
    tallies: Tallies
    observer: Observer | None
    durability: Durability | None
    own_retention: RetentionPeriods | None

    async def execute_direct[R](self, command: Command[R], envelope: Envelope) -> R:
        """Execute one command, bypassing the layers."""

    async def execute_many_direct[R](
        self, requests: Sequence[tuple[Command[R], Envelope]]
    ) -> list[R | Exception]:
        """Execute several commands, bypassing the layers."""

    async def decide(self, requests: Sequence[tuple[Command[Any], Envelope]]) -> list[Any]:
        """Submit commands directly to their rules, bypassing layers and operations."""

    def envelope(self, request_id: str | None, namespace: str | None, actor: str) -> Envelope:
        """Build a command's envelope: its request id, namespace, actor and a random number."""

    def may_be_resent(self, envelope: Envelope) -> bool:
        """Return whether the caller has chosen the request id, and so can send the same request again."""
