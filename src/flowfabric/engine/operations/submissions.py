"""Creating an execution with an idempotency key: reserve the key first, then create the execution.

The key and the execution are in different partitions, so this takes two commits. A crash between them leaves
only the reservation. Repeating the request then creates the execution; otherwise a background duty frees the
key. The second commit checks the reservation, so nothing is created under a key that has been freed in the
meantime.

A failover of one shard can lose a reservation whose execution survives in another shard. On a store with
shards, the executions that have the key are therefore looked up first.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.executions import (
    CreateExecutionArgs,
    CreateExecutionResult,
    DeclaredPart,
    ExecutionDuplicate,
)
from flowfabric.core.commands import NoteJoinedKeyArgs, RebindIdempotencyKeyArgs, ReserveIdempotencyKeyArgs
from flowfabric.core.filters import key_term
from flowfabric.core.indexes import TAGGED, index_scope
from flowfabric.core.payloads.input_bindings import UNBOUND
from flowfabric.core.policies import idempotency_window_ms
from flowfabric.core.records import Execution, key_for
from flowfabric.core.rules.declarations import without_input_check
from flowfabric.core.rules.overlap import is_in_lock_partition
from flowfabric.core.rules.submissions import request_digest
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.registry import operation, unwrap
lazy from flowfabric.engine.context import Context
lazy from flowfabric.stores.base import Store

TRIES_MAX: Final = 3
"""The maximum number of tries at reserving an idempotency key and creating its execution.

Another try is needed if the reservation is lost before the execution is created.
"""
LOOKUP_S: Final = 1.0
"""How long the lookup of a key may take. It reads all shards, and one that is down must not stop the rest."""
_SPREAD_KEYS: Final = tuple(key_for(Execution, f"{{fp:{number}}}:") for number in range(16))
"""Keys that a store with shards does not keep all in its first shard."""


class Decider(Protocol):
    """The parts of an engine that ``create_once`` and ``with_overlaps`` use."""

    async def execute[R](self, command: Command[R], *, namespace: str | None = None) -> R:
        """Execute one command and return its outcome."""

    async def decide(self, requests: Sequence[tuple[Command[Any], Envelope]]) -> list[Any]:
        """Run the rules of some commands, and return each command's outcome or refusal."""


def has_key(args: CreateExecutionArgs) -> bool:
    """Return whether the command has an idempotency key, so that creating its execution takes two commits."""
    return bool(args.idempotency_key)


@operation(CreateExecutionArgs, applies=has_key)
async def create_with_key(
    engine: Context, args: CreateExecutionArgs, envelope: Envelope
) -> CreateExecutionResult:
    """Create the execution of a submission that has an idempotency key; see ``create_once``."""
    return await create_once(engine, args, envelope, keyed_ids=await find_keyed(engine.store, args))


async def find_keyed(store: Store, args: CreateExecutionArgs) -> tuple[str, ...]:
    """Return the id of the latest execution with the submission's key, if the store has shards."""
    rows = []
    if any(map(store.place_of, _SPREAD_KEYS)):
        scope = index_scope(args.namespace, key_term(args.idempotency_key or ""))
        with suppress(errors.StoreError, TimeoutError):
            async with asyncio.timeout(LOOKUP_S):
                rows = await store.read_index(TAGGED, scope, limit=1, descending=True)
    return tuple(member for _, member in rows)


async def create_once(
    engine: Decider, args: CreateExecutionArgs, envelope: Envelope, *, keyed_ids: tuple[str, ...] = ()
) -> CreateExecutionResult:
    """Create the execution, unless its idempotency key already belongs to an execution.

    Raises:
        IdempotencyConflict: the key is bound to a request with different content.
        InvalidInput: see ``create_execution``.
    """
    for _ in range(TRIES_MAX):
        creation = await reserve_key(engine, args, envelope, keyed_ids)
        [result] = await engine.decide([(creation, envelope)])
        if not isinstance(result, errors.Contention):
            break
    return await bind_key(engine, args, envelope, creation.execution_id, unwrap(result))


async def reserve_key(
    engine: Decider, args: CreateExecutionArgs, envelope: Envelope, keyed_ids: tuple[str, ...]
) -> CreateExecutionArgs:
    """Reserve a submission's key, and return the command that creates its execution under the reserved id.

    That is an earlier request's id if it has reserved the key, even if it created no execution.
    """
    assert args.idempotency_key is not None
    reserving = ReserveIdempotencyKeyArgs(
        namespace=args.namespace,
        idempotency_key=args.idempotency_key,
        execution_id=args.execution_id,
        digest=request_digest(args),
        window_ms=idempotency_window_ms(args.policy),
        submission=args,
        keyed_ids=keyed_ids,
    )
    reserved = await engine.execute(reserving, namespace=envelope.namespace)
    # The command that reserves the key validates the input, so it only remains to be bound.
    if DeclaredPart.INPUT in args.declared_parts:
        args = replace(args, input_binding=args.input_binding or UNBOUND)
    return replace(without_input_check(args), execution_id=reserved.execution_id)


async def bind_key(
    engine: Decider,
    args: CreateExecutionArgs,
    envelope: Envelope,
    reserved_id: str,
    created: CreateExecutionResult,
) -> CreateExecutionResult:
    """Bind a submission's key to the execution that it has got, and return ``created``."""
    assert args.idempotency_key is not None
    if created.execution_id == reserved_id:
        is_listed = reserved_id != args.execution_id  # by the request that has bound the key
    else:
        is_listed = is_in_lock_partition(args, created.execution_id)  # by the overlap rule
    if isinstance(created, ExecutionDuplicate) and not is_listed:
        joining = NoteJoinedKeyArgs(
            namespace=args.namespace,
            idempotency_key=args.idempotency_key,
            execution_id=created.execution_id,
        )
        await engine.execute(joining, namespace=envelope.namespace)
    if created.execution_id != reserved_id:
        # An overlap policy gave the submission another execution.
        rebinding = RebindIdempotencyKeyArgs(
            namespace=args.namespace,
            idempotency_key=args.idempotency_key,
            reserved_id=reserved_id,
            execution_id=created.execution_id,
        )
        await engine.execute(rebinding, namespace=envelope.namespace)
    return created
