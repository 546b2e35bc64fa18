"""The entry point: commands in, answers out.

What rules decide goes into batches (see ``batch``), queries share their loads (see ``queries``), and
operations take several of both.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import secrets
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from flowfabric import errors
from flowfabric.contracts.check import check
from flowfabric.contracts.handles import BackendTag
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.core.registry import RULES
from flowfabric.core.work import Envelope
from flowfabric.engine.batch import Batcher
from flowfabric.engine.cache import RecordCache
from flowfabric.engine.claims.planner import ClaimPlanner
from flowfabric.engine.event_loop import BaseEngine, OwnerLoop
from flowfabric.engine.notifications.completions import CompletionWaiters
from flowfabric.engine.notifications.notifier import Notifier
from flowfabric.engine.notifications.watches import watch_durability, watch_store
from flowfabric.engine.operations import catalog as _catalog  # noqa: F401 - importing it registers what can be done
from flowfabric.engine.operations.events import Subscribing
from flowfabric.engine.operations.registry import operation_for
from flowfabric.engine.queries import Queries
from flowfabric.engine.tallies import Tallies

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.engine.layers import Layer
    from flowfabric.engine.observer import Observer
    from flowfabric.stores.base import Commit, Durability, Store

R = TypeVar("R")

_BACKENDS: Final = {tag.lower(): tag for tag in BackendTag}
"""The tags that handles carry, by the names that stores give themselves."""

log = logging.getLogger("flowfabric.engine")


class CoreHandler:
    """What carries commands out, behind all middleware."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    async def execute(
        self,
        command: Command[R],
        *,
        request_id: str | None = None,
        namespace: str | None = None,
        actor: str = "",
    ) -> R:
        """Carry out one command."""
        self._engine.require_running()
        return await self._engine.carry_out(command, self._engine.envelope(request_id, namespace, actor))

    async def execute_many(
        self,
        commands: Sequence[Command[R]],
        *,
        request_ids: Sequence[str | None] | None = None,
        namespace: str | None = None,
        actor: str = "",
    ) -> list[R | Exception]:
        """Carry out many commands."""
        self._engine.require_running()
        ids = request_ids if request_ids is not None else [None] * len(commands)
        envelopes = [self._engine.envelope(request_id, namespace, actor) for request_id in ids]
        return await self._engine.carry_out_many(list(zip(commands, envelopes, strict=True)))


class Engine(Subscribing, BaseEngine):
    """Executes commands against one store.

    Args:
        store: where everything is kept. The engine opens and closes it.
        namespace: the namespace of commands that do not name another.
        layers: what wraps the entry point, the innermost first: ``lambda inner: Traced(inner, tracer)``.
        actor: whose commands those are that name nobody, for the operator log.
        observer: is told of commits, sweeps and the like.
    """

    def __init__(
        self,
        store: Store,
        *,
        namespace: str | None = None,
        layers: Iterable[Layer] = (),
        observer: Observer | None = None,
        actor: str = "",
    ) -> None:
        self.store = store
        self.actor = actor
        self.namespace = namespace
        self.observer = observer
        super().__init__(CoreHandler(self), layers)
        self.notifier = Notifier()
        self.tallies = Tallies(
            lambda saving: self._batcher.submit(saving, self._unrestricted_envelope("")), self.fault_log
        )
        self.completions = CompletionWaiters(store, self.notifier, self.fault_log)
        self.cache = RecordCache()
        self.planner = ClaimPlanner(store, self.cache)
        self.durability: Durability | None = None
        self.replaced = asyncio.Event()
        """Set once another store has the place of the one that was opened; then only a restart helps."""
        self._backend = BackendTag.MEMORY
        self.commit_listeners: list[Callable[[Commit], None]] = [self.planner.note_commit, self.tallies.count]
        """What is called with every commit of this engine."""
        self._batcher = Batcher(
            store,
            self.cache,
            self.notifier,
            envelope=self._unrestricted_envelope,
            planner=self.planner,
            listeners=self.commit_listeners,
            observer=observer,
        )
        self._queries = Queries(store, self.cache)
        self._watches: list[asyncio.Task[None]] = []
        self._closing = False
        self._request_prefix = ""
        self._request_numbers = itertools.count()

    async def start(self) -> Durability:
        """Open the store. Returns what an acknowledged command survives."""
        self._owner = OwnerLoop()
        self.durability = await self.store.open()
        if self.observer is not None:
            self.observer.attested(self.durability)
        self._backend = _BACKENDS.get(self.durability.store, BackendTag.MEMORY)
        self._closing = False
        self.cache.clear()
        self.planner.reset()
        # Not before: engines that were made before a fork would mint the same ids, and one
        # process would be given the answers of another, leases among them.
        self._request_prefix = secrets.token_hex(8)
        self.notifier.open()
        self.completions.open()
        self._watches = [
            asyncio.create_task(watch_store(self), name="flowfabric watch"),
            asyncio.create_task(self.completions.watch(), name="flowfabric completions"),
            asyncio.create_task(watch_durability(self), name="flowfabric durability"),
            asyncio.create_task(self.tallies.save_regularly(), name="flowfabric tallies"),
        ]
        return self.durability

    async def stop(self) -> None:
        """Finish the commands in flight and close the store."""
        self._closing = True
        await self._batcher.drain()
        await self.tallies.save_last()
        self.notifier.close()
        for watch in self._watches:
            watch.cancel()
        await asyncio.gather(*self._watches, return_exceptions=True)
        self._watches = []
        await self.store.close()
        self._owner = None

    async def attest(self) -> Durability:
        """Ask the store again what an acknowledged commit survives, and report a change.

        Raises:
            StoreError: the store cannot be reached.
        """
        before, self.durability = self.durability, await self.store.attest()
        if self.observer is not None:
            self.observer.attested(self.durability)
        if before is not None and before.level != self.durability.level:
            log.error(
                "acknowledged commits survive level %s now, and %s before: the settings of the store were "
                "changed (%s). Change them back, or restart to be refused or to accept it.",
                self.durability.level,
                before.level,
                self.durability.settings,
            )
        return self.durability

    @property
    def waiting(self) -> int:
        """How many commands wait for the next batch."""
        return self._batcher.waiting

    async def now(self) -> int:
        """The store's clock, in milliseconds."""
        if (guard := self._guard()) is not None:
            return await guard.repeat(lambda _: self._now())
        return await self._now()

    async def _now(self) -> int:
        if (elsewhere := self._owner_elsewhere()) is not None:
            return await elsewhere.carry(self.store.now)
        return await self.store.now()

    async def carry_out(self, command: Command[R], envelope: Envelope) -> R:
        """Carry out one command behind all layers."""
        carry_out = operation_for(command)
        if carry_out is not None:
            check(command)
            answer: R = await carry_out(self, command, envelope)
            return answer
        path = self._queries if RULES[type(command)].is_query else self._batcher
        decided = await path.submit(command, envelope)
        if isinstance(decided, Exception):
            raise decided
        outcome: R = decided
        return outcome

    async def carry_out_many(self, asked: Sequence[tuple[Command[R], Envelope]]) -> list[R | Exception]:
        """Carry out many commands behind all layers."""
        if not any(map(operation_for, [command for command, _ in asked])):
            return await self.decide(asked)
        return await asyncio.gather(*(self._attempt(command, envelope) for command, envelope in asked))

    async def _attempt(self, command: Command[R], envelope: Envelope) -> R | Exception:
        """One command's outcome, or the exception that refused it."""
        try:
            return await self.carry_out(command, envelope)
        except Exception as refusal:  # noqa: BLE001 - it is this command's answer
            return refusal

    async def execute_unrestricted(
        self, commands: Sequence[Command[Any]], *, actor: str = "scanner"
    ) -> list[Any]:
        """Carry out the engine's own commands, which may concern any namespace."""
        self.require_running()
        envelopes = [self._unrestricted_envelope(actor) for _ in commands]
        return await self.carry_out_many(list(zip(commands, envelopes, strict=True)))

    async def decide(self, asked: Sequence[tuple[Command[Any], Envelope]]) -> list[Any]:
        """Have the rules of some commands decide them, in one batch as far as possible."""
        waiters = [self._batcher.submit(command, envelope) for command, envelope in asked]
        return [await waiter for waiter in waiters]

    def require_running(self) -> None:
        """Refuse commands before the engine is started and once it is stopping."""
        if self._closing or self.durability is None:
            raise errors.Unavailable("The engine is not running. Start it before sending commands.")

    def envelope(self, request_id: str | None, namespace: str | None, actor: str) -> Envelope:
        """What travels with a command besides its arguments."""
        actor = actor or self.actor
        if request_id:
            _check_name("request_id", request_id)
        if actor:
            _check_name("actor", actor)
        return Envelope(
            request_id=request_id or f"{self._request_prefix}-{next(self._request_numbers)}",
            # The empty name is no namespace's, so it must not lift the bounds.
            namespace=self.namespace if namespace is None else namespace,
            actor=actor,
            random=random.random(),  # noqa: S311 - spreads retries, guards nothing
            backend=self._backend,
        )

    def _unrestricted_envelope(self, actor: str) -> Envelope:
        """What travels with a command of the engine's own, which may concern any namespace."""
        return msgspec.structs.replace(self.envelope(None, None, actor), namespace=None)


def _check_name(field: str, name: str) -> None:
    """Refuse what could not be stored: it would fail the whole batch that it is committed with.

    Raises:
        InvalidInput: the name is too long, or has control characters or lone surrogates.
    """
    if len(name) > NAME_CHARS_MAX or not name.isprintable():
        rule = f"at most {NAME_CHARS_MAX} printable characters"
        raise errors.InvalidInput(field=field, value=ascii(name[:64]), rule=rule)
