"""Carrying out the retention: what is due is removed step by step, each step a small commit.

The rules decide; here is only looked up what there is to remove. Whatever is stopped half-way is
still in the index of what is due, so the next sweep goes on with it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import asdict, replace

from flowfabric import errors
from flowfabric.contracts.limits import DAY_MS, OPERATOR_LOG_RETENTION_MS
from flowfabric.contracts.retention import RetentionTrimmed, TrimRetentionArgs
from flowfabric.core.commands import (
    LogActArgs,
    RemoveExecutionArgs,
    RemoveFlowArgs,
    RetentionSettled,
    TrimExecutionArgs,
    TrimFlowArgs,
)
from flowfabric.core.events import SPARED, Family, StoredEvent
from flowfabric.core.indexes import FLOW_SCOPE, OWN_SCOPE, RETENTION_SCOPES
from flowfabric.core.records import (
    RECORD_TYPES,
    Execution,
    Flow,
    FlowProgress,
    Key,
    PendingRelease,
    kept_until,
    kind_of,
)
from flowfabric.core.rules.retention import (
    KEPT,
    MAY_BE_NEEDED,
    REMOVING,
    bounds_others,
    flow_due_at,
    look_again_at,
)
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.children import has_open_descendants
from flowfabric.engine.operations.lists import index_pages, load_all, load_member_ids, load_one, members
from flowfabric.engine.operations.outbox import apply_pending_release, forget_pending_release
from flowfabric.engine.operations.registry import decide_one, execute_all, operation, unwrap
from flowfabric.engine.operations.waiters import has_waiters

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.engine.context import Context
    from flowfabric.stores.base import Store

log = logging.getLogger("flowfabric.retention")

RECORDS_PER_STEP: Final = 100
LARGE_RECORDS_PER_STEP: Final = 10
"""Records with payloads are loaded before they are removed, so only few at once."""
EVENTS_PER_STEP: Final = 500
PAGE: Final = 1_000
"""How many entries of what is due are read at once."""
PIECE_MIN: Final = 16
PIECE_MAX: Final = 64
PIECE_S: Final = 0.04
"""Executions are removed in pieces that share a commit. These shrink when they take longer than this.

With a shorter time they would shrink beside every busy worker, too, and not keep up with it."""

_Removal = RemoveExecutionArgs | RemoveFlowArgs
_FLOWS_OWN: Final = (Flow.KIND, FlowProgress.KIND)
_SCANNER: Final = Envelope(request_id="retention", actor="scanner")
"""A removal has no subject that would remember its request id."""


# Executions and flows


async def trim_executions(engine: Context, trims: Sequence[Any], envelope: Envelope = _SCANNER) -> list[Any]:
    """Carry out many ``TrimExecutionArgs``. Each has its outcome, or the exception that stopped it.

    A piece takes one listing, one load and one commit. Only what needs more steps goes on by itself.
    """
    answers: list[Any] = []
    size = PIECE_MIN
    while piece := trims[len(answers) : len(answers) + size]:
        began = time.perf_counter()
        listings = await _list_owned(engine.store, [trim.execution_id for trim in piece])
        steps = {
            place: _next_step(_removal(trim), owned)
            for place, (trim, owned) in enumerate(zip(piece, listings, strict=True))
            if not _pending_releases(owned)
        }
        decided = await engine.decide([(step, envelope) for step in steps.values()])
        settled = {
            place: answer
            for place, answer in zip(steps, decided, strict=True)
            if isinstance(answer, Exception) or answer.action not in (REMOVING, MAY_BE_NEEDED)
        }
        rest = {
            place: trim_execution(engine, trim, envelope)
            for place, trim in enumerate(piece)
            if place not in settled
        }
        settled.update(zip(rest, await asyncio.gather(*rest.values(), return_exceptions=True), strict=True))
        answers += [settled[place] for place in range(len(piece))]
        is_quick = time.perf_counter() - began < PIECE_S
        size = min(size + PIECE_MIN, PIECE_MAX) if is_quick else max(size * 3 // 4, PIECE_MIN)
    return answers


@operation(TrimExecutionArgs)
async def trim_execution(engine: Context, args: TrimExecutionArgs, envelope: Envelope) -> RetentionSettled:
    """Remove an execution whose retention is over, with all its records and frames."""
    answer = await _remove_all(engine, _removal(args), args.execution_id, envelope)
    if answer.action != MAY_BE_NEEDED:
        return answer
    execution = await load_one(engine.store, Execution, args.execution_id)
    asked = replace(_removal(args), is_needed=execution is not None and await _is_needed(engine, execution))
    return await _remove_all(engine, asked, args.execution_id, envelope)


async def _is_needed(engine: Context, execution: Execution) -> bool:
    """Whether it has waiters, or its limits bound a descendant that has not ended."""
    if await has_waiters(engine.store, execution):
        return True
    return bounds_others(execution) and await has_open_descendants(engine, execution.execution_id)


@operation(TrimFlowArgs)
async def trim_flow(engine: Context, args: TrimFlowArgs, envelope: Envelope) -> RetentionSettled:
    """Remove a flow whose retention is over, with its members, edges and joins."""
    store, identity, asked = engine.store, args.flow_identity, RemoveFlowArgs(**asdict(args))
    flow, progress = await load_one(store, Flow, identity), await load_one(store, FlowProgress, identity)
    kept = executions = 0
    due_at = flow_due_at(flow, progress, asked) if flow and progress and flow.removing_since is None else None
    if flow and due_at is not None and due_at <= (now := await store.now()):
        asked = replace(asked, members_checked_for=due_at)
        for start in range(0, flow.node_count, PIECE_MAX):
            ids = (await load_member_ids(store, flow, start, PIECE_MAX)).values()
            for member in await load_all(store, Execution, ids):
                kept = max(kept, kept_until(member))
                if await _is_needed(engine, member) or await load_all(store, Execution, member.fork_ids):
                    kept = max(kept, look_again_at(now, args.retention_ms))
    begun = await decide_one(engine, replace(asked, members_kept_until=kept), envelope)
    if begun.action != REMOVING or flow is None:
        return begun
    for start in range(0, flow.node_count, PIECE_MAX):
        ids = (await load_member_ids(store, flow, start, PIECE_MAX)).values()
        trims = [TrimExecutionArgs(execution_id=one, retention_ms=args.retention_ms) for one in ids]
        answers = [unwrap(answer) for answer in await trim_executions(engine, trims, envelope)]
        executions += sum(answer.executions for answer in answers)
        if any(answer.action == KEPT for answer in answers):
            # A member runs again; the next sweep looks whether it has ended.
            return replace(begun, executions=executions)
    return replace(await _remove_all(engine, asked, identity, envelope), executions=executions)


def _removal(trim: TrimExecutionArgs) -> RemoveExecutionArgs:
    return RemoveExecutionArgs(**asdict(trim))


async def _remove_all(
    engine: Context, asked: _Removal, identity: str, envelope: Envelope
) -> RetentionSettled:
    """Remove step by step all records below an identity, its own at the very end.

    Raises:
        FlowFabricError: a quota policy cannot be told of a release now. The execution is kept until it can.
    """
    while True:
        [owned] = await _list_owned(engine.store, [identity])
        if releases := _pending_releases(owned):  # nobody else would tell the quota policies
            now = await engine.store.now()
            if any(one.is_held(now) for one in await load_all(engine.store, PendingRelease, releases)):
                return RetentionSettled(action=KEPT)
            for command in (apply_pending_release, forget_pending_release):
                await execute_all(engine, [command(release) for release in releases])
            continue
        answer = await decide_one(engine, _next_step(asked, owned), envelope)
        if answer.action != REMOVING:
            return answer


async def _list_owned(store: Store, identities: list[str]) -> list[list[Key]]:
    """The records of each: more than one step removes, if there are more."""
    limit = RECORDS_PER_STEP + len(_FLOWS_OWN) + 1
    if list_many := getattr(store, "list_owned_many", None):
        return list(await list_many(identities, limit=limit))
    return [await store.list_owned(identity, limit=limit) for identity in identities]


def _pending_releases(owned: list[Key]) -> list[str]:
    return [key.partition("/")[2] for key in owned if kind_of(key) == PendingRelease.KIND]


def _next_step(asked: _Removal, owned: list[Key]) -> _Removal:
    """The command that removes as many of these records as one commit should."""
    own = _FLOWS_OWN if isinstance(asked, RemoveFlowArgs) else (Execution.KIND,)
    keys: list[Key] = []
    large = 0
    for key in owned:
        if (kind := kind_of(key)) not in own:
            large += RECORD_TYPES[kind].LARGE
            if large > LARGE_RECORDS_PER_STEP or len(keys) == RECORDS_PER_STEP:
                return replace(asked, keys=tuple(keys))
            keys.append(key)
    return replace(asked, keys=tuple(keys), last=True)


# The log


async def trim_log(engine: Context, retention_ms: int) -> int:
    """Remove the events that are older than the retention. Returns how many there were."""
    store, count = engine.store, 0
    horizon = await store.now() - retention_ms
    while True:
        page = await _readable_events(store, await store.trimmed_events())
        old = list(takewhile(lambda stored: stored.event.at_ms <= horizon, page))
        if old:
            await asyncio.sleep(0)  # an embedded store does not let others run by itself
            await store.trim_events(old[-1].sequence, sparing=SPARED)
        count += sum(stored.event.family not in SPARED for stored in old)
        if not old or len(old) < len(page):
            return count + await trim_operator_log(engine, retention_ms)


async def trim_operator_log(engine: Context, retention_ms: int) -> int:
    """Remove entries of the operator log once they have outlived its own, longer retention.

    An entry tells how far the log was trimmed. It is committed first, so that whoever follows the
    log learns of what is gone; and it is written once in a while, not for each entry that is due.
    """
    store = engine.store
    kept_ms = max(retention_ms, OPERATOR_LOG_RETENTION_MS)
    now, trimmed = await store.now(), await store.trimmed_events()
    page = await _readable_events(store, 0, SPARED)
    old = [stored for stored in page if stored.event.at_ms <= now - kept_ms and stored.sequence <= trimmed]
    if not old or old[0].event.at_ms > now - kept_ms - DAY_MS:
        return 0
    upto = old[-1].sequence
    told = LogActArgs(act="log_trimmed", namespace="", told={"entries": len(old), "upto": upto})
    await execute_all(engine, [told])
    await store.forget_events(Family.OPERATOR, upto)
    return len(old)


async def _readable_events(
    store: Store, after: int, families: frozenset[Family] | None = None
) -> list[StoredEvent]:
    """The next events around damaged entries. Those are trimmed once an event behind them is old enough."""
    limit = EVENTS_PER_STEP
    while True:
        try:
            return await store.read_events(after, families=families, limit=limit)
        except errors.StoreCorrupt as error:
            if "sequence" not in error.details:
                raise
            if limit > 1:
                limit //= 2
            else:
                after, limit = int(error.details["sequence"]), EVENTS_PER_STEP


# One pass over everything


@operation(TrimRetentionArgs)
async def trim_retention(engine: Context, args: TrimRetentionArgs, envelope: Envelope) -> RetentionTrimmed:
    """One pass over all that is due, the oldest first."""
    if envelope.namespace is not None:
        raise errors.Unauthorized("Retention concerns all namespaces. Ask without being bound to one.")
    # Logged before anything is removed: what follows are many commits, and any may be the last.
    logged = LogActArgs(act="retention_trimmed", namespace="", told={"retention_ms": args.retention_ms})
    await execute_all(engine, [logged], envelope.actor)
    kept: dict[str, Any] = {
        "retention_ms": args.retention_ms,
        "failed_retention_ms": args.failed_retention_ms,
    }
    left, executions, flows = args.limit, 0, 0
    for scope, index in RETENTION_SCOPES.items():
        upto = await engine.store.now() - (0 if scope == OWN_SCOPE else args.retention_ms)
        size = PIECE_MIN if scope == FLOW_SCOPE else PAGE
        async for page in index_pages(engine.store, index, scope, size, upto=upto):
            if not (due := members(page[:left])):
                break
            left -= len(due)
            if scope == FLOW_SCOPE:
                trims = [TrimFlowArgs(flow_identity=one, **kept) for one in due]
                answers = await engine.execute_unrestricted(trims)
            else:
                answers = await trim_executions(
                    engine, [TrimExecutionArgs(execution_id=one, **kept) for one in due]
                )
            for member, answer in zip(due, answers, strict=True):
                if isinstance(answer, Exception):
                    engine.fault_log.warn(log, f"retention: {member}", answer)
                else:
                    executions, flows = executions + answer.executions, flows + answer.flows
    events = await trim_log(engine, args.retention_ms)
    return RetentionTrimmed(executions=executions, flows=flows, events=events, more=not left)
