"""Executing commands inside a database transaction that the user controls.

Nothing takes effect until that transaction commits, so there are no batches, notifications or layers, and the
outbox is left to the background duties. Only the store is awaited, so a sync connection needs no event loop.
"""

import asyncio
import random
import secrets
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from typing import Any, Final, cast

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.check import check
from flowfabric.contracts.declarations import HandlerDeclaration
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.flows import SubmitFlowArgs
from flowfabric.core.commands import NoteJoinedKeyArgs, SubmitOverlappingArgs
from flowfabric.core.records import Execution, KindDeclarations, NewestRun, key_for, kind_identity
from flowfabric.core.work import Envelope, WorkingSet
from flowfabric.engine.batch import CONFLICTS_MAX
from flowfabric.engine.coded_inputs import read_plain_inputs
from flowfabric.engine.commits import build_commit
from flowfabric.engine.confirmations import confirm_reads
from flowfabric.engine.decisions import Request, decide
from flowfabric.engine.deferred_locks import defer_requests
from flowfabric.engine.implementations import register_all
from flowfabric.engine.operations.keyed_flows import has_flow_key, submit_keyed_flow
from flowfabric.engine.operations.lists import load_one
from flowfabric.engine.operations.overlap import with_overlaps
from flowfabric.engine.operations.registry import unwrap
from flowfabric.engine.operations.submissions import create_once, has_key
from flowfabric.engine.removals import RemovalLimit
from flowfabric.engine.sizes import batch_size
from flowfabric.stores.base import Borrowed, Conflict
lazy from flowfabric.engine.codecs import Codecs
lazy from flowfabric.engine.context import Context

_SUBMITTING: Final = (CreateExecutionArgs, SubmitOverlappingArgs, NoteJoinedKeyArgs, SubmitFlowArgs)
_RUN_PREFIXES: Final = key_for(Execution, ""), key_for(NewestRun, "")
_OUTDATED: Final = (
    "other processes kept changing the same records. Roll the transaction back and run it again."
)


class InlineEngine:
    """An engine that executes commands inside the user's database transaction, in one namespace.

    It supports creating executions and flows, and any command that a single rule can decide.

    Attributes:
        before_act: a function that prepares the transaction for each ``act()`` block, or refuses the block.
    """

    def __init__(
        self, store: Borrowed, namespace: str, codecs: Codecs | None = None, actor: str = ""
    ) -> None:
        register_all()
        self.store = store
        self._codecs = codecs
        self._actor = actor
        self.namespace = namespace
        self.before_act: Callable[[], Awaitable[None]] | None = None

    @cached_property
    def removal_limit(self) -> RemovalLimit:
        return RemovalLimit()

    @asynccontextmanager
    async def act(self) -> AsyncIterator[None]:
        """Open a savepoint, so that the commands in the block are atomic. See ``Borrowed.begin``."""
        async with _exclusive_use(self.store):
            if self.before_act is not None:
                await self.before_act()
            await self.store.begin()
            try:
                yield
            except BaseException:
                # Ignore a failed rollback, because the original error is more informative.
                with suppress(errors.FlowFabricError):
                    await self.store.undo()
                raise
            await self.store.keep()

    async def execute[R](self, command: Command[R], *, namespace: str | None = None) -> R:
        """Execute one command inside an ``act()`` block, and raise the error if the command is refused."""
        if isinstance(command, CreateExecutionArgs) and has_key(command):
            [creation] = await self._encoded([command])
            check(creation)
            return cast("R", await create_once(self, creation, self._envelope()))
        if isinstance(command, SubmitFlowArgs) and has_flow_key(command):
            # Replacing a flow uses only the parts of a context that this engine and its store have.
            context, [submission] = cast("Context", self), await self._encoded([command])
            return cast("R", await submit_keyed_flow(context, submission, self._envelope()))
        return (await self.execute_many([command]))[0]

    async def execute_many[R](self, commands: Sequence[Command[R]]) -> list[R]:
        """Execute several commands inside an ``act()`` block, and raise the first error, if any."""
        if any(isinstance(command, CreateExecutionArgs) and has_key(command) for command in commands):
            return [await self.execute(command) for command in commands]
        results: list[R] = []
        commands = await self._encoded(commands)
        while rest := commands[len(results) :]:
            batch = rest[: batch_size(rest)]
            results += map(unwrap, await self.decide([(command, self._envelope()) for command in batch]))
        return results

    async def execute_unrestricted(self, commands: Sequence[Command[Any]], *, actor: str = "") -> list[Any]:
        """Execute internal commands, which are not restricted to a namespace."""
        return await self.decide(
            [(one, replace(self._envelope(), namespace=None, actor=actor)) for one in commands]
        )

    async def decide(self, requests: Sequence[tuple[Command[Any], Envelope]]) -> list[Any]:
        """Run the rules, write their changes, and return each command's outcome or refusal.

        After a conflict, all the commands are decided again.
        """
        batch = [Request(command, envelope) for command, envelope in requests]
        for _ in range(CONFLICTS_MAX):
            working_set = WorkingSet()
            await decide(self.store, batch, working_set)
            defer_requests(working_set)
            for request in batch:
                _release_runs(request)
            commit = build_commit([request.work for request in batch], working_set)
            with suppress(Conflict):
                await (confirm_reads(self.store) if commit is None else self.store.commit(commit))
                break
        else:
            raise errors.TransactionOutdated(_OUTDATED)
        return await with_overlaps(self, self.store, requests, [request.answer for request in batch])

    async def _encoded[R](self, commands: Sequence[R]) -> Sequence[R]:
        async def declared(namespace: str, kind: str) -> list[HandlerDeclaration]:
            record = await load_one(self.store, KindDeclarations, kind_identity(namespace, kind))
            return [] if record is None else record.in_force

        if self._codecs is None:
            return commands
        commands, refusals = await read_plain_inputs(commands, declared, self.execute)
        if refusals:
            raise refusals[min(refusals)]
        if self.store.is_awaited:
            return [await self._codecs.encode_command(one) for one in commands]
        # A blocking connection has no event loop in which the codecs could wait.
        with ThreadPoolExecutor(1) as pool:
            return [pool.submit(asyncio.run, self._codecs.encode_command(one)).result() for one in commands]

    def _envelope(self) -> Envelope:
        return Envelope(
            request_id=secrets.token_hex(16),
            namespace=self.namespace,
            actor=self._actor,
            is_in_transaction=True,
            random=random.random(),  # noqa: S311 - jitter for retries, not cryptography
        )


def _release_runs(request: Request) -> None:
    """Keep a submission's commit from locking the runs that it has only looked at.

    Overlapping transactions would share such a lock without a break, and the run could never begin or end.
    The submission takes effect as of its load instead.
    """
    if isinstance(request.command, _SUBMITTING):
        request.work.reads -= {key for key in request.work.reads if key.startswith(_RUN_PREFIXES)}


_locks: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""The lock of each connection that a call is using or waiting for, keyed by the connection's ``id()``."""
_locks_guard: Final = threading.Lock()


@asynccontextmanager
async def _exclusive_use(store: Borrowed) -> AsyncIterator[None]:
    """Wait until no other task or thread has a savepoint open on the store's connection.

    Savepoints nest, so rolling back one call would also undo the writes of a concurrent call.
    """
    with _locks_guard:
        lock = _locks.setdefault(
            store.connection_id, asyncio.Lock() if store.is_awaited else threading.RLock()
        )
    if store.is_awaited:
        async with lock:
            yield
    else:
        with lock:
            yield
