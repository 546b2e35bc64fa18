"""The ``lane`` subcommand, which lists lanes, changes their state and reports partition collisions."""

from argparse import Namespace
from typing import Final

from flowfabric.cli.exits import OK, UsageError, invalid_as_usage
from flowfabric.cli.output import (
    print_page,
    print_refusal,
    print_result,
    shown_age,
    table,
)
from flowfabric.cli.session import open_engine, pages, read_with_time, run
from flowfabric.cli.unknown_names import warn_of_unknown_lanes
from flowfabric.contracts.lanes import LaneStateUnchanged, SetLaneStateArgs
from flowfabric.contracts.reads import ListLanesArgs
from flowfabric.contracts.states import LaneState
from flowfabric.core.collisions import report_collisions

STATE_OF_ACTION: Final = {
    "pause": LaneState.PAUSED,
    "resume": LaneState.ACTIVE,
    "drain": LaneState.DRAINING,
    "disable": LaneState.DISABLED,
}


def manage_lanes(arguments: Namespace) -> int:
    """Run ``flowfabric lane``."""
    if arguments.action == "list":
        if arguments.lanes:
            raise UsageError("'lane list' does not take a lane name")
        return run(_list(arguments))
    if arguments.action == "collisions":
        return run(_show_collisions(arguments))
    if not arguments.lanes:
        raise UsageError(
            f"at least one lane name is required. Usage: flowfabric lane {arguments.action} NAME"
        )
    return run(_set(arguments))


async def _list(arguments: Namespace) -> int:
    page, now = await read_with_time(arguments, ListLanesArgs(cursor=arguments.cursor, limit=arguments.limit))
    rows = [[lane.lane_id, lane.state, shown_age(lane.changed_at, now), lane.reason] for lane in page.details]
    return print_page(arguments, page, table(["LANE", "STATE", "SET", "REASON"], rows), page.next_cursor)


async def _set(arguments: Namespace) -> int:
    commands = [
        SetLaneStateArgs(
            namespace=arguments.namespace,
            lane_id=lane_id,
            state=STATE_OF_ACTION[arguments.action],
            reason=arguments.reason,
        )
        for lane_id in arguments.lanes
    ]
    async with open_engine(arguments) as engine:
        await warn_of_unknown_lanes(engine, arguments.namespace, arguments.lanes)
        results = await engine.execute_many(commands)
    code = OK
    for lane_id, result in zip(arguments.lanes, results, strict=True):
        if isinstance(result, Exception):
            code = print_refusal(arguments, result, lane_id)
        elif isinstance(result, LaneStateUnchanged):
            print_result(arguments, result, f"lane {lane_id} was {result.state} already")
        else:
            print_result(arguments, result, f"lane {lane_id} is {result.state} now; it was {result.previous}")
    return code


async def _show_collisions(arguments: Namespace) -> int:
    lanes = arguments.lanes
    if not lanes:
        async with open_engine(arguments) as engine:
            lanes = [lane async for page in pages(engine, ListLanesArgs()) for lane in page.lanes]
    with invalid_as_usage():
        report = report_collisions(lanes, arguments.partitions)
    rows = [[lane.lane_id, lane.partition, ", ".join(lane.shared_with)] for lane in report.lanes]
    counted = f"{report.colliding} of {len(report.lanes)} lanes share one of {report.partitions} partitions"
    note = f"{report.severity}: {counted}. {report.severity.advice}"
    return print_result(arguments, report, *table(["LANE", "PARTITION", "SHARED WITH"], rows), note=note)
