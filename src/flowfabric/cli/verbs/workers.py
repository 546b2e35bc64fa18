"""``workers``: who is there, and what to do about one that is not."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.cli.exits import REFUSED, UsageError
from flowfabric.cli.output import (
    print_page,
    print_result,
    shown_age,
    table,
)
from flowfabric.cli.session import execute, read_with_time, run
from flowfabric.contracts.workers import ListWorkersArgs, MarkWorkerDeadArgs, WorkerMarkedDead

if TYPE_CHECKING:
    from argparse import Namespace


def manage_workers(arguments: Namespace) -> int:
    """Carry out ``workers``."""
    if arguments.action == "list":
        if arguments.instance is not None:
            raise UsageError("'workers list' takes no instance id; '--lane' narrows it")
        return run(_list(arguments))
    if arguments.instance is None:
        raise UsageError("name the instance id of the dead worker; 'workers list' shows it")
    return run(_mark_dead(arguments))


async def _list(arguments: Namespace) -> int:
    asked = ListWorkersArgs(
        lane_id=arguments.lane, cursor=arguments.cursor, limit=arguments.limit, count_leases=True
    )
    page, now = await read_with_time(arguments, asked)
    rows = [
        [
            worker.worker_instance_id,
            worker.worker_id,
            "silent" if not worker.alive else "draining" if worker.draining else "alive",
            f"{worker.held_leases}/{worker.concurrency or '?'}",
            shown_age(worker.last_heartbeat_ms, now),
            ", ".join(worker.capabilities),
            ", ".join(worker.lanes),
        ]
        for worker in page.workers
    ]
    lines = table(["INSTANCE", "WORKER", "STATE", "RUNS", "HEARD OF", "CAPABILITIES", "LANES"], rows)
    return print_page(arguments, page, lines, page.next_cursor)


async def _mark_dead(arguments: Namespace) -> int:
    name = arguments.instance
    mark = MarkWorkerDeadArgs(worker_instance_id=name, namespace=arguments.namespace, reason=arguments.reason)
    answer = await execute(arguments, mark)
    if isinstance(answer, WorkerMarkedDead):
        return print_result(
            arguments, answer, f"marked {name} as dead; {answer.revoked_leases} leases were revoked"
        )
    print_result(
        arguments, answer, note=f"no worker {name} is on record; it may have been silent for too long"
    )
    return REFUSED
