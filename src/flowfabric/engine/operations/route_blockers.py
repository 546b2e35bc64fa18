"""Unblocking executions that wait for a capable worker, or for code that fits their journal."""

from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.policy import capabilities_match
from flowfabric.core import indexes
from flowfabric.core.commands import RetryHeldBackArgs, Settled, UnblockRouteArgs
from flowfabric.core.indexes import index_scope
from flowfabric.core.journal.journal_formats import can_read, registered_formats
from flowfabric.core.records import Execution, WorkerRegistration
from flowfabric.core.rules.executions.block import route_blocker
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.engine.operations.lists import index_pages, load_all, load_executions, members
from flowfabric.engine.operations.registry import decide_one, operation, unwrap
lazy from flowfabric.contracts.workers import RegisterWorkerArgs
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

PAGE: Final = 250
HELD_BACK_MAX: Final = 1_000
"""The maximum number of executions per lane that a newly registered worker causes to be retried.

The limit applies to executions that are waiting for code that fits their journal. The remaining executions
are retried when their backoff delay ends.
"""


async def unblock_for_worker(engine: Context, worker: RegisterWorkerArgs, *, is_new: bool) -> None:
    """Unblock the executions that were waiting for a capable worker and that this worker can run.

    A new worker also triggers a retry of executions whose journal did not fit a different release of the
    code.

    Raises:
        FlowFabricError: some executions are still blocked. Registering again unblocks the rest.
    """
    for lane_id in worker.lanes:
        retries_left = HELD_BACK_MAX if is_new and worker.release else 0
        scope = index_scope(worker.namespace, lane_id, BlockerKind.ROUTE)
        async for page in index_pages(engine.store, indexes.BLOCKED, scope, PAGE):
            commands: list[Command[Any]] = []
            for execution in await load_executions(engine, members(page), worker.namespace):
                if route_blocker(execution) is not None:
                    if can_run(worker, execution):
                        commands.append(
                            UnblockRouteArgs(execution_id=execution.execution_id, has_worker=True)
                        )
                elif (
                    retries_left and execution.held_back_by != worker.release and _has_kind(worker, execution)
                ):
                    commands.append(
                        RetryHeldBackArgs(execution_id=execution.execution_id, release=worker.release)
                    )
                    retries_left -= 1
            for result in await engine.execute_unrestricted(commands):
                unwrap(result)


@operation(UnblockRouteArgs)
async def unblock_route(engine: Context, args: UnblockRouteArgs, envelope: Envelope) -> Settled:
    """Unblock an execution if a live worker of its lane can run it."""
    if not args.has_worker:
        for execution in await load_executions(engine, [args.execution_id], envelope.namespace):
            args = replace(args, has_worker=await _has_capable_worker(engine, execution))
    return await decide_one(engine, args, envelope)


async def _has_capable_worker(engine: Context, execution: Execution) -> bool:
    now, scope = await engine.store.now(), index_scope(execution.namespace, execution.lane_id)
    async for page in index_pages(engine.store, indexes.WORKER_LANES, scope, PAGE):
        workers = await load_all(engine.store, WorkerRegistration, members(page))
        if any(worker.expires_at > now and can_run(worker, execution) for worker in workers):
            return True
    return False


def can_run(worker: RegisterWorkerArgs | WorkerRegistration, execution: Execution) -> bool:
    """Return whether the worker has the execution's handler, version, journal format and capabilities."""
    return (
        _has_kind(worker, execution)
        and (not worker.kinds or worker.versions.get(execution.execution_kind, 1) >= execution.version)
        and can_read(registered_formats(worker.journal_formats), execution)
        and capabilities_match(execution.capabilities, worker.capabilities)
    )


def _has_kind(worker: RegisterWorkerArgs | WorkerRegistration, execution: Execution) -> bool:
    return not worker.kinds or execution.execution_kind in worker.kinds
