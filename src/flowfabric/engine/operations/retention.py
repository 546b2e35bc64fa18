"""Retention: deleting expired executions and flows in a series of small commits.

The rules decide; this module only looks up the records to delete. An interrupted deletion stays in the index
of due entries, so the next sweep resumes it.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import asdict, replace

from flowfabric import errors
from flowfabric.core.commands import (
    RemoveExecutionArgs,
    RemoveFlowArgs,
    RetentionSettled,
    TrimExecutionArgs,
    TrimFlowArgs,
)
from flowfabric.core.records import (
    RECORD_TYPES,
    Execution,
    Flow,
    FlowProgress,
    Key,
    PendingRelease,
    RetentionHold,
    RunLog,
    StreamMeta,
    kind_of,
)
from flowfabric.core.retention import NO_HOLD, WHILE_OPEN, RetentionPolicy, is_keyed
from flowfabric.core.rules.deletions import without_texts
from flowfabric.core.rules.retention import (
    FRAMES_PER_STEP,
    GONE,
    KEPT,
    MAY_BE_NEEDED,
    REMOVING,
    frame_count,
    policy_of,
)
from flowfabric.core.state import is_terminal
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.lists import load_all, load_member_ids, load_one, load_records
from flowfabric.engine.operations.outbox import apply_pending_release, forget_pending_release
from flowfabric.engine.operations.registry import decide_one, execute_all, operation, unwrap
from flowfabric.engine.operations.trees import dependant_pages, readers_of, walk_tree
from flowfabric.engine.removals import CHUNK_BYTES, chunk_fraction
from flowfabric.stores.base import Store
lazy from flowfabric.engine.context import Context

RECORDS_PER_STEP: Final = 100
"""The maximum number of records of one execution or flow that one commit deletes."""
EXECUTIONS_AT_ONCE: Final = 250
TREES_AT_ONCE: Final = 64
UNMEASURED_BYTES: Final = 64 * 1024
"""The size that counts for a large record, such as a payload, in a store without ``record_sizes``."""

_Removal = RemoveExecutionArgs | RemoveFlowArgs
_FLOW_KINDS: Final = (Flow.KIND, FlowProgress.KIND)
_WITH_FRAMES: Final = (f"{StreamMeta.KIND}/", f"{RunLog.KIND}/")
_DUTY_ENVELOPE: Final = Envelope(request_id="retention", actor="scanner")
"""The envelope of the commands that the retention duty sends.

All these commands can share one request id, because deletions do not store their results for deduplication.
"""


async def trim_executions(
    engine: Context, trims: Sequence[Any], envelope: Envelope = _DUTY_ENVELOPE
) -> list[Any]:
    """Execute many ``TrimExecutionArgs`` commands, and return the outcome or exception of each.

    The executions share their reads and commits, except that each tree is walked separately.
    """
    results: list[Any] = []
    for first in range(0, len(trims), EXECUTIONS_AT_ONCE):
        removals = [_removal(trim) for trim in trims[first : first + EXECUTIONS_AT_ONCE]]
        results += await _remove_together(engine, removals, [one.execution_id for one in removals], envelope)
    roots = [index for index, result in enumerate(results) if _has_action(result, MAY_BE_NEEDED)]
    if envelope.is_in_transaction:
        # An application's connection runs one statement at a time, and may have no event loop.
        for index in roots:
            results[index] = await _trim_tree(engine, trims[index], envelope)
        return results
    for first in range(0, len(roots), TREES_AT_ONCE):
        part = roots[first : first + TREES_AT_ONCE]
        trees = [_trim_tree(engine, trims[index], envelope) for index in part]
        for index, result in zip(part, await asyncio.gather(*trees, return_exceptions=True), strict=True):
            results[index] = result
    return results


@operation(TrimExecutionArgs)
async def trim_execution(engine: Context, args: TrimExecutionArgs, envelope: Envelope) -> RetentionSettled:
    """Delete an execution and its tree, with all records and frames, once their retention has expired."""
    result = await remove_all(engine, _removal(args), args.execution_id, envelope)
    return await _trim_tree(engine, args, envelope) if result.action == MAY_BE_NEEDED else result


async def _trim_tree(engine: Context, args: TrimExecutionArgs, envelope: Envelope) -> RetentionSettled:
    """Delete an expired execution with its dependants, unless one of them or a reader holds it."""
    removal = _removal(args)
    root = await load_one(engine.store, Execution, args.execution_id)
    if root is None:
        return RetentionSettled(action=GONE)
    is_decided = root.removing_since is not None or root.flow_id is not None
    hold = NO_HOLD if is_decided else await _tree_hold(engine, root, policy_of(removal))
    removal = replace(removal, tree_hold=hold)
    begun = await decide_one(engine, removal, envelope)
    if begun.action != REMOVING:
        return begun
    # The root's record goes last, so that the next sweep continues after an interruption.
    rewrite_events = getattr(engine.store, "rewrite_events", None)
    if rewrite_events and policy_of(removal).is_removed_before_events(root):
        await rewrite_events([args.execution_id], without_texts)
    executions = 0
    async for page in dependant_pages(engine, root):
        trims = [replace(args, execution_id=dependant.execution_id) for dependant in page]
        executions += sum(unwrap(one).executions for one in await trim_executions(engine, trims, envelope))
    result = await remove_all(engine, removal, args.execution_id, envelope)
    return replace(result, executions=result.executions + executions)


async def _tree_hold(
    engine: Context, root: Execution, policy: RetentionPolicy, *, keeps_failures: bool = True
) -> RetentionHold:
    """Return the longest hold among a tree's members and its readers' trees.

    Without ``keeps_failures``, a failure in the root's own tree has only the ordinary period.
    """
    hold, trees, seen = NO_HOLD, [root], {root.execution_id}
    while trees:
        top = trees.pop()
        async for member in walk_tree(engine, top):
            readers = [one for one in await readers_of(engine, member) if one.execution_id not in seen]
            if not all(map(is_terminal, (member, *readers))):
                return WHILE_OPEN
            own = policy.execution_hold(member, keeps_failure=keeps_failures or top is not root)
            hold = policy.longest(hold, own)
            seen.update(reader.execution_id for reader in readers)
            trees += readers
    return hold


@operation(TrimFlowArgs)
async def trim_flow(engine: Context, args: TrimFlowArgs, envelope: Envelope) -> RetentionSettled:
    """Delete a flow whose retention has expired, with its members, edges and joins."""
    store, identity, removal = engine.store, args.flow_identity, RemoveFlowArgs(**asdict(args))
    flow, progress = await load_one(store, Flow, identity), await load_one(store, FlowProgress, identity)
    if flow is None or progress is None:
        return RetentionSettled(action=GONE)
    policy = policy_of(removal)
    own = policy.flow_hold(flow, progress)
    if flow.removing_since is None and policy.ends_at(own) <= await store.now():
        hold = await members_hold(engine, flow, policy, keeps_failures=True)
        removal = replace(removal, members_checked_for=own, members_hold=hold)
        if is_keyed(flow):
            key_hold = await members_hold(engine, flow, policy, keeps_failures=False)
            removal = replace(removal, members_hold=key_hold, failures_hold=hold)
    return await remove_flow_with_members(engine, flow, removal, envelope)


async def members_hold(
    engine: Context, flow: Flow, policy: RetentionPolicy, *, keeps_failures: bool
) -> RetentionHold:
    """Return the longest hold among the trees of a flow's members."""
    hold = NO_HOLD
    for start in range(0, flow.node_count, EXECUTIONS_AT_ONCE):
        ids = (await load_member_ids(engine.store, flow, start, EXECUTIONS_AT_ONCE)).values()
        for member in await load_all(engine.store, Execution, ids):
            hold = policy.longest(
                hold, await _tree_hold(engine, member, policy, keeps_failures=keeps_failures)
            )
    return hold


async def remove_flow_with_members(
    engine: Context, flow: Flow, removal: RemoveFlowArgs, envelope: Envelope
) -> RetentionSettled:
    """Begin or continue the deletion of a flow, if the holds that ``removal`` reports have ended."""
    begun, executions = await decide_one(engine, removal, envelope), 0
    if begun.action != REMOVING:
        return begun
    for start in range(0, flow.node_count, EXECUTIONS_AT_ONCE):
        ids = (await load_member_ids(engine.store, flow, start, EXECUTIONS_AT_ONCE)).values()
        trims = [
            TrimExecutionArgs(
                execution_id=member_id,
                retention_ms=removal.retention_ms,
                # The failed dependants of a replaced flow go with it.
                failed_retention_ms=None if is_keyed(flow) else removal.failed_retention_ms,
            )
            for member_id in ids
        ]
        results = [unwrap(result) for result in await trim_executions(engine, trims, envelope)]
        executions += sum(result.executions for result in results)
        if any(result.action == KEPT for result in results):
            # A member is running again; the next sweep checks whether it has finished.
            return replace(begun, executions=executions)
    return replace(await remove_all(engine, removal, flow.identity, envelope), executions=executions)


def _removal(trim: TrimExecutionArgs) -> RemoveExecutionArgs:
    return RemoveExecutionArgs(**asdict(trim))


async def remove_all(
    engine: Context, removal: _Removal, identity: str, envelope: Envelope
) -> RetentionSettled:
    """Delete an execution or flow and all the records that it owns, in as many commits as needed.

    The record of the execution or flow itself is deleted last.

    Raises:
        FlowFabricError: the execution's quota slot cannot be released now. The execution is kept until the
            slot is released.
    """
    return unwrap((await _remove_together(engine, [removal], [identity], envelope))[0])


async def _remove_together(
    engine: Context, removals: Sequence[_Removal], identities: Sequence[str], envelope: Envelope
) -> list[RetentionSettled | Exception]:
    """Repeat the next step of each removal until all are settled, with one commit for each chunk of steps."""
    results: list[RetentionSettled | Exception] = [RetentionSettled(action=REMOVING)] * len(removals)
    while unsettled := [index for index, result in enumerate(results) if _has_action(result, REMOVING)]:
        listings = await _list_owned(engine.store, [identities[index] for index in unsettled])
        sizes, frames = await _measure(engine.store, [key for owned in listings for key in owned])
        chunks: list[dict[int, _Removal]] = []
        fractions: list[float] = []
        for index, owned in zip(unsettled, listings, strict=True):
            if releases := _pending_releases(owned):
                results[index] = await _release_slots(engine, releases)
                continue
            step, fraction = _next_step(removals[index], owned, sizes, frames)
            if not chunks or fractions[-1] + fraction > 1:
                chunks.append({})
                fractions.append(0)
            chunks[-1][index] = step
            fractions[-1] += fraction
        for chunk, fraction in zip(chunks, fractions, strict=True):
            async with engine.removal_limit.reserve(fraction):
                decided = await engine.decide([(step, envelope) for step in chunk.values()])
            for index, result in zip(chunk, decided, strict=True):
                results[index] = result
    return results


def _has_action(result: object, action: str) -> bool:
    return isinstance(result, RetentionSettled) and result.action == action


async def _release_slots(engine: Context, releases: list[str]) -> RetentionSettled | Exception:
    """Apply pending releases of quota slots. Deleting their records instead would leak the slots."""
    try:
        now = await engine.store.now()
        if any(pending.is_held(now) for pending in await load_all(engine.store, PendingRelease, releases)):
            return RetentionSettled(action=KEPT)
        for command in (apply_pending_release, forget_pending_release):
            await execute_all(engine, [command(release) for release in releases])
    except errors.FlowFabricError as error:
        return error
    return RetentionSettled(action=REMOVING)


async def _list_owned(store: Store, identities: list[str]) -> list[list[Key]]:
    """List the keys of the records that each execution or flow owns.

    Each list is limited to slightly more keys than one commit can delete.
    """
    limit = RECORDS_PER_STEP + len(_FLOW_KINDS) + 1
    if list_many := getattr(store, "list_owned_many", None):
        return list(await list_many(identities, limit=limit))
    return [await store.list_owned(identity, limit=limit) for identity in identities]


def _pending_releases(owned: list[Key]) -> list[str]:
    return [key.partition("/")[2] for key in owned if kind_of(key) == PendingRelease.KIND]


async def _measure(store: Store, keys: list[Key]) -> tuple[dict[Key, int], dict[Key, int]]:
    """Return the bytes of each large record, and the number of frames of each stream and log."""
    sizes = {key: UNMEASURED_BYTES for key in keys if RECORD_TYPES[kind_of(key)].LARGE}
    if sizes and (record_sizes := getattr(store, "record_sizes", None)):
        sizes = await record_sizes(list(sizes))
    frames = {key: FRAMES_PER_STEP for key in keys if key.startswith(_WITH_FRAMES)}
    if frames:
        # The step that deletes a corrupt record reports it, without failing the other executions.
        with suppress(errors.StoreCorrupt):
            frames = {one.key: frame_count(one) for one in await load_records(store, list(frames)) if one}
    return sizes, frames


def _next_step(
    removal: _Removal, owned: list[Key], sizes: dict[Key, int], frames: dict[Key, int]
) -> tuple[_Removal, float]:
    """Return the command that deletes as many of these records as one commit may, and its part of a chunk."""
    main_kinds = _FLOW_KINDS if isinstance(removal, RemoveFlowArgs) else (Execution.KIND,)
    remaining = [key for key in owned if kind_of(key) not in main_kinds]
    keys: list[Key] = []
    size_bytes = frame_total = 0
    for key in remaining[:RECORDS_PER_STEP]:
        if keys and size_bytes + sizes.get(key, 0) > CHUNK_BYTES:
            break
        keys.append(key)
        size_bytes += sizes.get(key, 0)
        frame_total += frames.get(key, 0)
    fraction = chunk_fraction(len(keys) + len(main_kinds), size_bytes, min(frame_total, FRAMES_PER_STEP))
    return replace(removal, keys=tuple(keys), last=keys == remaining), fraction
