"""The ``workers`` subcommand, which lists workers and marks them as dead."""

from argparse import Namespace

from flowfabric.cli.exits import REFUSED, UsageError
from flowfabric.cli.output import (
    print_page,
    print_result,
    shown_age,
    table,
)
from flowfabric.cli.session import execute, read_with_time, run
from flowfabric.contracts.workers import ListWorkersArgs, MarkWorkerDeadArgs, WorkerInfo, WorkerMarkedDead


def manage_workers(arguments: Namespace) -> int:
    """Run ``flowfabric workers``."""
    if arguments.action == "list":
        if arguments.instance is not None:
            raise UsageError("'workers list' does not take an instance id. Use --lane to filter the list.")
        return run(_list(arguments))
    if arguments.instance is None:
        raise UsageError("the dead worker's instance id is missing. Run 'workers list' to find it.")
    return run(_mark_dead(arguments))


async def _list(arguments: Namespace) -> int:
    query = ListWorkersArgs(
        lane_id=arguments.lane, cursor=arguments.cursor, limit=arguments.limit, count_leases=True
    )
    page, now = await read_with_time(arguments, query)
    rows = [
        [
            worker.worker_instance_id,
            worker.worker_id,
            "silent" if not worker.alive else "draining" if worker.draining else "alive",
            _busy(worker),
            shown_age(worker.last_heartbeat_ms, now),
            ", ".join(worker.capabilities),
            ", ".join(worker.lanes),
        ]
        for worker in page.workers
    ]
    lines = table(["INSTANCE", "WORKER", "STATE", "RUNS", "LAST SEEN", "CAPABILITIES", "LANES"], rows)
    return print_page(arguments, page, lines, page.next_cursor)


def _busy(worker: WorkerInfo) -> str:
    stuck = sum(worker.stuck_slots.values())
    busy = f"{(worker.held_leases or 0) + stuck}/{worker.concurrency or '?'}"
    return f"{busy} ({stuck} stopped)" if stuck else busy


async def _mark_dead(arguments: Namespace) -> int:
    name = arguments.instance
    command = MarkWorkerDeadArgs(
        worker_instance_id=name, namespace=arguments.namespace, reason=arguments.reason
    )
    result = await execute(arguments, command)
    if isinstance(result, WorkerMarkedDead):
        return print_result(
            arguments, result, f"marked {name} as dead; {result.revoked_leases} leases were revoked"
        )
    print_result(arguments, result, note=f"no worker {name} is registered; its registration may have expired")
    return REFUSED
