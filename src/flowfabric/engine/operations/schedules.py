"""Listing schedules."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.contracts.schedules import ListSchedulesArgs, SchedulesPage
from flowfabric.core.indexes import EVERYWHERE, SCHEDULES
from flowfabric.core.records import Schedule
from flowfabric.core.rules.schedules.manage import schedule_info
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.lists import load_all
from flowfabric.engine.operations.registry import operation

if TYPE_CHECKING:
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context


@operation(ListSchedulesArgs)
async def list_schedules(engine: Context, args: ListSchedulesArgs, envelope: Envelope) -> SchedulesPage:
    """Return a page of the schedules that the caller may see."""
    scope = envelope.namespace or args.namespace or EVERYWHERE
    if args.namespace not in (None, scope):
        return SchedulesPage(schedules=())
    rows = await engine.store.read_index(
        SCHEDULES, scope, after=parse_cursor(args.cursor), limit=args.limit + 1
    )
    page = rows[: args.limit]
    schedules = await load_all(engine.store, Schedule, [member.rpartition(" ")[2] for _, member in page])
    return SchedulesPage(
        schedules=tuple(schedule_info(schedule) for schedule in schedules if not schedule.ended),
        next_cursor=format_cursor(page[-1]) if len(rows) > args.limit else None,
    )
