"""Reading locks, and finding executions that wait for each other's locks."""

from itertools import islice
from typing import Final

from flowfabric import errors
from flowfabric.contracts.locks import (
    ListLockQueueArgs,
    ListLocksArgs,
    LockInfo,
    LocksPage,
    LockSummary,
    ReadLockArgs,
)
from flowfabric.contracts.reads import ListExecutionsResult
from flowfabric.core import indexes
from flowfabric.core.records import (
    ChildGroup,
    Execution,
    Lock,
    LockRelease,
    LockState,
    LockWaiter,
    execution_of_ticket,
    key_for,
    lock_identity,
)
from flowfabric.core.rules.shared.locks import round_revision
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import LockPhase
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.lists import (
    load_all,
    load_executions,
    load_one,
    load_records,
    merged,
    namespaces_in,
)
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.search import summarize
from flowfabric.stores.base import Store
lazy from flowfabric.engine.context import Context

SEARCHED_MAX: Final = 50
"""The maximum number of executions that the search for a deadlock examines."""


@operation(ReadLockArgs)
async def read_lock(engine: Context, args: ReadLockArgs, envelope: Envelope) -> LockInfo:
    """Return a lock's holders and its latest state.

    The state of a completed holder may still be on its way to the lock. It is deleted from the holder's
    partition only after it has arrived, so the lock is read again if the holder's partition has none.

    Raises:
        InvalidInput: the namespace is not the caller's.
    """
    _require_namespace(args.namespace, envelope)
    store, identity = engine.store, lock_identity(args.namespace, args.lock)
    keys = [key_for(Lock, identity), key_for(LockState, identity)]
    lock, state = await load_records(store, keys)
    revision = None
    if isinstance(lock, Lock) and lock.holder:
        holder_key = key_for(Execution, execution_of_ticket(lock.holder))
        release, pending, holder = await load_records(
            store, [key_for(LockRelease, lock.holder), key_for(LockState, lock.holder), holder_key]
        )
        if isinstance(release, LockRelease):
            revision = release.revision
        elif isinstance(holder, Execution) and not is_terminal(holder):
            revision = round_revision(holder, lock.holder)
        if revision is not None:
            state = pending
        elif release is None:
            lock, state = await load_records(store, keys)
    if not isinstance(lock, Lock):
        return LockInfo(name=args.lock)
    return LockInfo(
        name=args.lock,
        holder_id=execution_of_ticket(lock.holder) or None,
        waiting=lock.waiting,
        state=state.data if isinstance(state, LockState) else None,
        state_encoding=state.encoding if isinstance(state, LockState) else None,
        state_revision=lock.revision if revision is None else revision,
        holder_ids=lock.holder_ids,
        places=lock.fewest_places,
    )


@operation(ListLocksArgs)
async def list_locks(engine: Context, args: ListLocksArgs, envelope: Envelope) -> LocksPage:
    """Return a page of locks with their oldest holders."""
    namespaces, next_cursor = await namespaces_in(engine, indexes.LOCKS, envelope.namespace), None
    if args.name is None:
        read = merged(engine, [(indexes.LOCKS, namespace) for namespace in namespaces])
        rows = await read(parse_cursor(args.cursor), args.limit + 1)
        identities = [member.rpartition(" ")[2] for _, member in rows[: args.limit]]
        next_cursor = format_cursor(rows[args.limit - 1]) if len(rows) > args.limit else None
    else:
        namespaces += await namespaces_in(engine, indexes.CREATED, envelope.namespace)
        identities = [lock_identity(namespace, args.name) for namespace in sorted(set(namespaces))]
    locks = await load_all(engine.store, Lock, identities)
    ids = [execution_of_ticket(lock.holder) for lock in locks if lock.holder]
    holders = await summarize(
        engine, await load_executions(engine, ids, envelope.namespace), with_input=False
    )
    by_id = {(holder.namespace, holder.execution_id): holder for holder in holders}
    summaries = (
        LockSummary(
            namespace=lock.namespace,
            name=lock.name,
            holder=by_id.get((lock.namespace, execution_of_ticket(lock.holder))),
            waiting=lock.waiting,
            has_state=bool(lock.revision),
            holder_count=len(lock.holders),
        )
        for lock in locks
    )
    return LocksPage(locks=tuple(summaries), next_cursor=next_cursor)


@operation(ListLockQueueArgs)
async def list_lock_queue(
    engine: Context, args: ListLockQueueArgs, envelope: Envelope
) -> ListExecutionsResult:
    """Return a lock's holders and first waiters. A waiter that leaves during the read ends the list early.

    Raises:
        InvalidInput: the namespace is not the caller's.
    """
    _require_namespace(args.namespace, envelope)
    lock = await load_one(engine.store, Lock, lock_identity(args.namespace, args.lock))
    tickets = []
    if lock is not None and lock.holder:
        tickets, ticket = [holder.ticket for holder in lock.holders], lock.first
        limit = len(tickets) + args.limit
        while ticket and len(tickets) < limit:
            waiter = await load_one(engine.store, LockWaiter, f"{lock.identity}/{ticket}")
            tickets.append(ticket)
            ticket = "" if waiter is None else waiter.next
    executions = await load_executions(
        engine, dict.fromkeys(map(execution_of_ticket, tickets)), args.namespace
    )
    summaries = await summarize(engine, executions, with_input=True)
    return ListExecutionsResult(executions=summaries, total_returned=len(summaries))


def _require_namespace(namespace: str, envelope: Envelope) -> None:
    if envelope.namespace not in (None, namespace):
        raise errors.InvalidInput(field="namespace", value=namespace, rule=f"must be {envelope.namespace!r}")


async def find_deadlock(store: Store, execution: Execution) -> tuple[str, ...]:
    """Return the ids of the executions through which an execution waits for itself, or an empty tuple."""
    own_id, pending, seen = execution.execution_id, [execution], {execution.execution_id}
    stuck: dict[str, list[str]] = {}
    for waiting in islice(pending, SEARCHED_MAX):
        stuck[waiting.execution_id] = awaited = await _awaited_by(store, waiting)
        seen.update(new := [one for one in awaited if one not in seen][:SEARCHED_MAX])
        others = await load_all(store, Execution, new)
        pending += [one for one in others if one.namespace == execution.namespace and not is_terminal(one)]

    # An execution that may share its lock is stuck only if all holders are, because any may make room.
    sharing = {
        one.execution_id
        for one in pending
        if (one.places or 1) > 1 and one.lock is not None and one.lock.phase is LockPhase.QUEUED
    }
    for _ in range(len(stuck)):
        stuck = {
            one: awaited
            for one, awaited in stuck.items()
            if awaited and (all if one in sharing else any)(other in stuck for other in awaited)
        }

    paths: list[tuple[str, ...]] = [(own_id,)]
    for path in paths:
        if own_id in (awaited := stuck.pop(path[-1], [])):
            return path[1:]
        paths += [(*path, other) for other in awaited if other in stuck]
    return ()


async def _awaited_by(store: Store, execution: Execution) -> list[str]:
    if execution.lock is not None and execution.lock.phase is LockPhase.QUEUED:
        lock = await load_one(store, Lock, execution.lock_id)
        return [] if lock is None or lock.holding(execution.ticket) else [*lock.holder_ids]
    identities = [f"{execution.execution_id}/{group}" for group in execution.awaited_groups]
    groups = await load_all(store, ChildGroup, identities)
    children = (
        group.child_id(position)
        for group in groups
        for position in range(group.submitted)
        if not group.has_ended(position)
    )
    return [*execution.awaited_executions, *islice(children, SEARCHED_MAX)]
