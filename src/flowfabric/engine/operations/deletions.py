"""Deleting executions and flows on request.

A deletion checks that nothing open depends on the data, and marks its record. It then deletes the dependants,
frees the idempotency keys, erases the events, and removes the records as retention does. Each of these steps
can be repeated, and the marked record goes last, so a background duty can finish an interrupted deletion.

A deleted run's ended forks stay, but a replay that needs its data is refused or held back. A refusal with
``is_partial`` means that a flow was deleted except for descendants that belong to the flow that it names.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Final

from flowfabric import errors
from flowfabric.contracts.deletions import DeleteExecutionArgs, DeleteFlowArgs, ExecutionsDeleted
from flowfabric.core.commands import (
    BeginDeletionArgs,
    BeginFlowDeletionArgs,
    FinishDeletionArgs,
    FreeKeyArgs,
    RemoveExecutionArgs,
    RemoveFlowArgs,
)
from flowfabric.core.events import Family
from flowfabric.core.records import Dedup, Execution, Flow, flow_identity, key_for
from flowfabric.core.rules.deletions import DELETED, FLOW_DELETED, erased, in_flow, not_ended, request_mark
from flowfabric.core.rules.joined_keys import joined_keys_scope
from flowfabric.core.rules.retention import KEPT, is_child_of
from flowfabric.core.state import is_terminal
from flowfabric.core.work import Envelope
from flowfabric.engine.confirmations import confirm_reads
from flowfabric.engine.operations.lists import (
    load_all,
    load_executions,
    load_member_ids,
    load_one,
    load_records,
)
from flowfabric.engine.operations.registry import decide_one, operation, unwrap
from flowfabric.engine.operations.reindex import key_reservation_pages
from flowfabric.engine.operations.retention import remove_all
from flowfabric.engine.operations.trees import dependant_pages, readers_of, walk_tree
from flowfabric.stores.scan import key_pages
lazy from flowfabric.engine.context import Context

PAGE: Final = 256
REMOVED_AT_ONCE: Final = 32
"""The number of executions whose records are loaded and removed concurrently."""


@operation(DeleteExecutionArgs)
async def delete_execution(
    engine: Context, args: DeleteExecutionArgs, envelope: Envelope
) -> ExecutionsDeleted:
    """Delete an execution and its dependants.

    Raises:
        ExecutionNotFound: the execution does not exist.
        ExecutionNotEligible: the execution is an attached child or a flow member.
        ExecutionNotTerminal: the execution, a dependant, or an execution that reads from them has not ended.
    """
    own = await load_one(engine.store, Execution, args.execution_id)
    [result] = await delete_executions(
        engine, [args.execution_id], args.reason, envelope, dry_run=args.dry_run
    )
    is_continued = own is not None and own.is_deleted and isinstance(result, int)
    if is_continued or isinstance(result, errors.ExecutionNotFound):
        await confirm_reads(engine.store, engine.store.place_of(key_for(Execution, args.execution_id)))
        result = await _deleted_before(engine, envelope, execution_id=args.execution_id) or result
    is_merged = own is not None and own.overlap is not None and own.overlap.submissions > 1
    return ExecutionsDeleted(executions=unwrap(result), is_merged=is_merged)


async def delete_executions(
    engine: Context, ids: Sequence[str], reason: str, envelope: Envelope, *, dry_run: bool = False
) -> list[int | Exception]:
    """Delete executions together. Return the size of each one's tree, or the error that has refused it."""
    loaded = {execution.execution_id: execution for execution in await load_all(engine.store, Execution, ids)}
    results: dict[str, int | Exception] = {}
    for execution_id in ids:
        try:
            results[execution_id] = await _require_deletable(engine, execution_id, loaded, envelope)
        except (errors.NotFound, errors.StateRefusal) as refusal:
            results[execution_id] = refusal
    allowed = {execution_id: size for execution_id, size in results.items() if isinstance(size, int)}
    if allowed:
        _require_erasable_events(engine)
        beginnings = [
            (
                BeginDeletionArgs(execution_id=root_id, reason=reason, tree_size=size, dry_run=dry_run),
                envelope,
            )
            for root_id, size in allowed.items()
        ]
        for root_id, exists in zip(allowed, await engine.decide(beginnings), strict=True):
            if isinstance(exists, Exception):
                results[root_id] = exists
            elif not exists:
                results[root_id] = errors.ExecutionNotFound(execution_id=root_id)
        if dry_run or not await _finish(engine, list(allowed), envelope):
            for root in await load_all(engine.store, Execution, list(allowed)):
                if refusal_by_flow := await _kept_by_flow(engine, root, None):
                    results[root.execution_id] = refusal_by_flow
    return [results[execution_id] for execution_id in ids]


@operation(DeleteFlowArgs)
async def delete_flow(engine: Context, args: DeleteFlowArgs, envelope: Envelope) -> ExecutionsDeleted:
    """Delete a flow, its members and their dependants.

    Raises:
        FlowNotFound: the flow does not exist.
        ExecutionNotEligible: a dependant is in another flow. With ``is_partial``, the rest is deleted.
        ExecutionNotTerminal: a member, a dependant, or an execution that reads from them has not ended.
    """
    flow = await load_one(engine.store, Flow, flow_identity(args.flow_id))
    is_expiring = flow is not None and flow.removing_since is not None and not flow.is_deleted
    if flow is None or is_expiring or envelope.namespace not in (None, flow.namespace):
        return await _missing_flow(engine, args.flow_id, envelope)
    count = 0
    keepers: dict[str, Execution] = {}
    async for ids in _member_pages(engine, flow):
        members = await load_executions(engine, ids, None)
        count += await _require_ended(engine, members, "a member", keepers)
    for keeper_id, member in keepers.items():
        # Flows that keep each other could never be deleted, unless one of them is marked first.
        if not (flow.is_deleted or await _is_kept_by(engine, keeper_id, args.flow_id, set())):
            raise in_flow(member)
    _require_erasable_events(engine)
    beginning = BeginFlowDeletionArgs(
        flow_id=args.flow_id, reason=args.reason, tree_size=count, dry_run=args.dry_run
    )
    if not (await decide_one(engine, beginning, envelope) or flow.is_deleted):
        return await _missing_flow(engine, args.flow_id, envelope)
    if args.dry_run or not await _finish_flow(engine, flow.identity, envelope):
        async for ids in _member_pages(engine, flow):
            for member in await load_all(engine.store, Execution, ids):
                if (refusal := await _kept_by_flow(engine, member, args.flow_id)) is not None:
                    raise errors.ExecutionNotEligible(
                        f"The flow {'would be' if args.dry_run else 'is'} deleted, except for descendants in "
                        f"another flow. Delete the flow {refusal.details['flow_id']} too.",
                        **refusal.details,
                        is_partial=True,
                    )
    if flow.is_deleted:
        count = await _deleted_before(engine, envelope, flow_id=args.flow_id) or count
    return ExecutionsDeleted(executions=count)


@operation(FinishDeletionArgs)
async def finish_deletion(engine: Context, args: FinishDeletionArgs, envelope: Envelope) -> bool:
    """Continue an interrupted deletion, and return whether it is complete."""
    [record] = await load_records(engine.store, [args.key])
    if isinstance(record, Flow):
        return await _finish_flow(engine, record.identity, envelope)
    return record is None or await _finish(engine, [record.identity], envelope)


# Checking


async def _require_deletable(
    engine: Context, execution_id: str, loaded: dict[str, Execution], envelope: Envelope
) -> int:
    """Return the size of the tree that deleting an execution removes, or raise the reason to refuse."""
    execution = loaded.get(execution_id)
    is_expiring = execution is not None and execution.removing_since is not None and not execution.is_deleted
    if execution is None or is_expiring or envelope.namespace not in (None, execution.namespace):
        raise errors.ExecutionNotFound(execution_id=execution_id)
    if execution.is_deleted:
        return 1
    if execution.flow_id is not None:
        raise in_flow(execution)
    parents = await load_executions(engine, [execution.parent_id], None) if execution.parent_id else []
    if parents and is_child_of(execution, parents[0]):
        raise errors.ExecutionNotEligible(
            f"{execution_id} is a child of {execution.parent_id}. Delete that parent instead.",
            execution_id=execution_id,
            parent_id=execution.parent_id,
        )
    return await _require_ended(engine, [execution], "")


async def _require_ended(
    engine: Context, roots: Sequence[Execution], role: str, keepers: dict[str, Execution] | None = None
) -> int:
    """Count the members of trees, and raise if one is open, has an open reader or is in another flow.

    If ``keepers`` is given, a member of another flow is stored there under that flow's id instead.
    """
    count = 0
    for root in roots:
        async for member in walk_tree(engine, root):
            count += 1
            if member.flow_id is not None and member.flow_id != root.flow_id:
                if keepers is None:
                    raise in_flow(member)
                keepers.setdefault(member.flow_id, member)
            if not is_terminal(member):
                owner_id = member.parent_id or member.hook_of
                raise not_ended(member, role if member is root else f"which belongs to {owner_id}")
            for reader in await readers_of(engine, member):
                if not is_terminal(reader):
                    raise not_ended(reader, f"which still reads from {member.execution_id}")
    return count


async def _is_kept_by(engine: Context, flow_id: str, keeper_id: str, seen: set[str]) -> bool:
    """Return whether a flow's deletion needs that of another, directly or through further flows."""
    flow = await load_one(engine.store, Flow, flow_identity(flow_id))
    if flow is None or flow_id in seen:
        return False
    seen.add(flow_id)
    async for ids in _member_pages(engine, flow):
        for root in await load_all(engine.store, Execution, ids):
            async for member in walk_tree(engine, root):
                if member.flow_id == keeper_id or (
                    member.flow_id is not None and await _is_kept_by(engine, member.flow_id, keeper_id, seen)
                ):
                    return True
    return False


async def _kept_by_flow(
    engine: Context, execution: Execution, deleted_flow_id: str | None
) -> errors.ExecutionNotEligible | None:
    """Return the refusal for a dependant that stays because of its flow, before or after a deletion."""
    async for page in dependant_pages(engine, execution):
        for dependant in page:
            if dependant.flow_id is not None and not dependant.is_deleted:
                flow = await load_one(engine.store, Flow, flow_identity(dependant.flow_id))
                stays = flow is not None and flow.removing_since is None and flow.flow_id != deleted_flow_id
                if stays or not is_terminal(dependant):
                    return in_flow(dependant)
            if refusal := await _kept_by_flow(engine, dependant, deleted_flow_id):
                return refusal
    return None


def _require_erasable_events(engine: Context) -> None:
    if not hasattr(engine.store, "rewrite_events"):
        raise errors.InvalidInput(
            "This store has no rewrite_events method, so a deleted run's data would stay in its event log.",
            field="store",
        )


async def _missing_flow(engine: Context, flow_id: str, envelope: Envelope) -> ExecutionsDeleted:
    """Return the result of this request if it has deleted the flow before, or raise ``FlowNotFound``."""
    await confirm_reads(engine.store, engine.store.place_of(key_for(Flow, flow_identity(flow_id))))
    if (deleted := await _deleted_before(engine, envelope, flow_id=flow_id)) is None:
        raise errors.FlowNotFound(flow_id=flow_id)
    return ExecutionsDeleted(executions=deleted)


async def _deleted_before(
    engine: Context, envelope: Envelope, *, execution_id: str | None = None, flow_id: str | None = None
) -> int | None:
    """Return the number of executions that this request has deleted before its reply was lost, or None."""
    after, mark = 0, request_mark(envelope)
    while events := await engine.store.read_events(
        after,
        families=frozenset({Family.OPERATOR}),
        namespace=envelope.namespace,
        execution_id=execution_id,
        limit=PAGE,
    ):
        for stored in events:
            event, after = stored.event, stored.sequence
            is_own = event.name in (DELETED, FLOW_DELETED) and event.data.get("request") == mark
            if is_own and event.flow_id == flow_id:
                return int(event.data["executions"] or 0)
    return None


async def _member_pages(engine: Context, flow: Flow) -> AsyncIterator[list[str]]:
    for first in range(0, flow.node_count, PAGE):
        yield list((await load_member_ids(engine.store, flow, first, PAGE)).values())


# Removing


async def _finish_flow(engine: Context, identity: str, envelope: Envelope) -> bool:
    flow = await load_one(engine.store, Flow, identity)
    if flow is None or not flow.is_deleted:
        return flow is None
    results = [await _mark_and_finish(engine, ids, envelope) async for ids in _member_pages(engine, flow)]
    if all(results):
        await remove_all(engine, RemoveFlowArgs(flow_identity=identity), identity, envelope)
    return all(results)


async def _mark_and_finish(engine: Context, ids: Sequence[str], envelope: Envelope) -> bool:
    """Delete the dependants of a marked record, and return whether they are gone.

    A dependant that was replayed or has joined a flow since the check is left for a later try.
    """
    results = await engine.decide([(BeginDeletionArgs(execution_id=member), envelope) for member in ids])
    for result in results:
        if not isinstance(result, (errors.ExecutionNotTerminal, errors.ExecutionNotEligible)):
            unwrap(result)
    return await _finish(engine, ids, envelope)


async def _finish(engine: Context, ids: Sequence[str], envelope: Envelope) -> bool:
    """Remove all data of the executions that are marked, and return whether none of the given ones is left.

    An execution is left if its handler still keeps a quota slot or a lock, or if a dependant is left.
    """
    stored = await load_all(engine.store, Execution, ids)
    marked = [execution for execution in stored if execution.is_deleted]
    await _free_keys(engine, marked, envelope)
    await getattr(engine.store, "rewrite_events")([one.execution_id for one in marked], erased)  # noqa: B009
    removable = []
    for execution in marked:
        results = [
            await _mark_and_finish(engine, [dependant.execution_id for dependant in page], envelope)
            async for page in dependant_pages(engine, execution)
        ]
        if all(results):
            removable.append(execution.execution_id)
    left = len(stored) - len(removable)
    for first in range(0, len(removable), REMOVED_AT_ONCE):
        removals = [
            remove_all(engine, RemoveExecutionArgs(execution_id=member, is_requested=True), member, envelope)
            for member in removable[first : first + REMOVED_AT_ONCE]
        ]
        for result in await asyncio.gather(*removals, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            left += result.action == KEPT
    return not left


async def _free_keys(engine: Context, executions: Sequence[Execution], envelope: Envelope) -> None:
    """Free the idempotency keys that are bound to executions."""
    keys = {
        (one.namespace, one.idempotency_key, one.execution_id) for one in executions if one.idempotency_key
    }
    for first in range(0, len(executions), REMOVED_AT_ONCE):
        reads = (_joined_keys(engine, one) for one in executions[first : first + REMOVED_AT_ONCE])
        keys.update(*await asyncio.gather(*reads))
    doubtful = {one.execution_id for one in executions if not one.lists_keys and _may_have_further_keys(one)}
    if doubtful:
        async for page in key_reservation_pages(engine.store):
            bound = (one for one in page if one.execution_id in doubtful)
            keys.update((one.namespace, one.idempotency_key, one.execution_id) for one in bound)
    freeing = [
        (FreeKeyArgs(namespace=namespace, idempotency_key=key, execution_id=execution_id), envelope)
        for namespace, key, execution_id in sorted(keys)
    ]
    for result in await engine.decide(freeing):
        unwrap(result)


async def _joined_keys(engine: Context, execution: Execution) -> list[tuple[str, str, str]]:
    """Return each key that is listed under an execution, between its namespace and its id."""
    prefix = key_for(Dedup, f"{joined_keys_scope(execution.execution_id)}/")
    return [
        (execution.namespace, joined.value.decode(), execution.execution_id)
        async for page in key_pages(engine.store, prefix)
        for joined in await load_records(engine.store, page)
        if isinstance(joined, Dedup)
    ]


def _may_have_further_keys(execution: Execution) -> bool:
    """Return whether an overlap policy may have bound keys, or an earlier release has not stored the key."""
    return bool(
        execution.lock
        or execution.forked_lock
        or (execution.overlap is not None and execution.overlap.key_windows)
        or (execution.keyed_until is not None and not execution.idempotency_key)
    )
