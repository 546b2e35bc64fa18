"""Executing a list so that its submissions keep their order.

A queue is sorted by time and id, so submissions whose ids ascend get the same time; see ``Series``.

Submissions under one lock take effect as if they were made one by one.
A key or an overlap policy costs a submission further commands, and shards commit independently, so later
submissions could overtake it. The keys are therefore reserved first. Then neighbours that take the same path
are decided together, and the next ones wait for them. Different locks do not wait for each other.

Different times for neighbours would lie in the past or the future, and would reorder other submitters' runs.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.check import check
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.overlap import OverlapAction
from flowfabric.contracts.tenants import tenant_of
from flowfabric.core.payloads.key_templates import with_filled_templates
from flowfabric.core.records import KindDeclarations, kind_identity
from flowfabric.core.registry import execution_subject
from flowfabric.core.rules.declarations import with_declared_lock
from flowfabric.core.work import Envelope, Series
from flowfabric.engine.operations.lists import load_one
from flowfabric.engine.operations.submissions import bind_key, create_once, find_keyed, has_key, reserve_key
from flowfabric.stores.base import Store
lazy from flowfabric.engine.context import Context

_OUTAGES: Final = errors.StoreUnreachable, errors.StoreTimeout
type _Requests = Sequence[tuple[Command[Any], Envelope]]


def with_series[R](requests: Iterable[tuple[Command[R], Envelope]]) -> list[tuple[Command[R], Envelope]]:
    """Give each stretch of submissions with ascending ids a ``Series``."""
    marked: list[tuple[Command[Any], Envelope]] = []
    series, previous_id = None, ""
    for command, envelope in requests:
        # The command has not been checked yet, so its id may have any type.
        if type(command) is not CreateExecutionArgs or type(command.execution_id) is not str:
            marked.append((command, envelope))
            series = None
            continue
        if series is None or command.execution_id < previous_id:
            series = Series()
        previous_id = command.execution_id
        marked.append((command, replace(envelope, series=series)))
    return marked


def lockable_submissions(requests: _Requests) -> dict[int, CreateExecutionArgs]:
    """Return the submissions that have a lock or may get one from their handler, by position."""
    return {
        position: command
        for position, (command, _) in enumerate(requests)
        if type(command) is CreateExecutionArgs and (command.lock is not None or command.declared_parts)
    }


async def execute_in_lock_order(
    engine: Context, requests: _Requests, execute: Callable[[_Requests], Awaitable[list[Any]]]
) -> list[Any]:
    """Return each request's outcome or error. ``execute`` takes the requests that share no lock."""
    submissions = {}
    for position, args in lockable_submissions(requests).items():
        with suppress(errors.FlowFabricError):  # `execute` refuses it
            check(args)
            submissions[position] = args
    results = await _apply_declared_locks(engine.store, submissions)

    # Commands of other types keep their place between the submissions, which may depend on them.
    parts: list[tuple[list[int], Awaitable[list[Any]]]] = []
    pending = [position for position in range(len(requests)) if position not in results]
    for _, neighbours in groupby(pending, lambda at: type(requests[at][0]) is CreateExecutionArgs):
        # Submissions whose lock only a worker can compute form one sequence, so they are created in order.
        by_lock: defaultdict[str | int | None, list[int]] = defaultdict(list)
        for position in neighbours:
            by_lock[submissions[position].lock if position in submissions else position].append(position)
        if alone := [positions[0] for positions in by_lock.values() if len(positions) == 1]:
            parts.append((alone, execute([requests[at] for at in alone])))
        parts += [
            (positions, _create_in_order(engine, [(submissions[at], requests[at][1]) for at in positions]))
            for positions in by_lock.values()
            if len(positions) > 1
        ]
    for (positions, _), outcomes in zip(
        parts, await asyncio.gather(*(part for _, part in parts)), strict=True
    ):
        results.update(zip(positions, outcomes, strict=True))
    return [results[position] for position in range(len(requests))]


async def _apply_declared_locks(store: Store, submissions: dict[int, CreateExecutionArgs]) -> dict[int, Any]:
    """Give submissions by name their declared lock and overlap policy, and return the errors by position."""
    kinds = {
        position: kind_identity(args.namespace, args.execution_kind)
        for position, args in submissions.items()
        if args.declared_parts
    }
    declared = await _gathered({kind: load_one(store, KindDeclarations, kind) for kind in {*kinds.values()}})
    failures = {}
    for position, kind in kinds.items():
        if isinstance(record := declared[kind], Exception):
            failures[position] = record
        elif record is not None and record.in_force:
            filled = with_filled_templates(submissions[position], record.in_force, may_refuse=False)
            submissions[position] = with_declared_lock(filled, record.in_force[0])
    return failures


async def _create_in_order(
    engine: Context, requests: list[tuple[CreateExecutionArgs, Envelope]]
) -> list[Any]:
    keyed = {position: request for position, request in enumerate(requests) if has_key(request[0])}
    found = await _gathered({at: find_keyed(engine.store, args) for at, (args, _) in keyed.items()})
    reserved = await _gathered({at: reserve_key(engine, *keyed[at], found[at]) for at in keyed})
    results: dict[int, Any] = {
        at: refusal for at, refusal in reserved.items() if isinstance(refusal, Exception)
    }
    creations = {at: reserved.get(at, args) for at, (args, _) in enumerate(requests) if at not in results}

    outage = None
    for _, neighbours in groupby(creations, lambda at: _path_of(engine.store, creations[at])):
        batch = {at: (creations[at], requests[at][1]) for at in neighbours}
        # After an outage, the rest would each wait for their own timeout, or overtake the failed submission.
        outcomes: list[Any] = [outage] * len(batch) if outage else await engine.decide([*batch.values()])
        outage = next((one for one in outcomes if isinstance(one, _OUTAGES)), None)
        results.update(zip(batch, outcomes, strict=True))

    finishing = {}
    for at, request in keyed.items():
        if isinstance(result := results[at], errors.Contention):  # the reservation was lost
            finishing[at] = create_once(engine, *request, keyed_ids=found[at])
        elif not isinstance(result, Exception):
            finishing[at] = bind_key(engine, *request, creations[at].execution_id, result)
    results |= await _gathered(finishing)
    return [results[position] for position in range(len(requests))]


def _path_of(store: Store, args: CreateExecutionArgs) -> object:
    """Return a value that is equal for submissions which keep their order if they are decided together."""
    if args.lock is None:
        return None
    if args.overlap is None or not args.overlaps:
        return store.place_of(execution_subject(args))
    # A cancellation passes the lock on within its commit, which would let it overtake another tenant's run.
    tenant = tenant_of(args.tags) if args.overlap.action is OverlapAction.CANCEL else None
    return args.execution_kind, args.overlap, tenant


async def _gathered(calls: Mapping[Any, Awaitable[Any]]) -> dict[Any, Any]:
    """Await calls concurrently, and return each one's result or exception."""
    return dict(zip(calls, await asyncio.gather(*calls.values(), return_exceptions=True), strict=True))
