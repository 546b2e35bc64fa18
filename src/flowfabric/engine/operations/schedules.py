"""Listing schedules, and finding those that are ahead of a corrected clock."""

import logging
from typing import Final

from flowfabric import errors
from flowfabric.contracts.schedules import ListSchedulesArgs, SchedulesPage
from flowfabric.core.commands import TickScheduleArgs
from flowfabric.core.indexes import EVERYWHERE, SCHEDULE_CLOCK, SCHEDULES
from flowfabric.core.records import Schedule
from flowfabric.core.rules.schedules.clock import latest_plausible
from flowfabric.core.rules.schedules.manage import schedule_info
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.lists import LAST, index_pages, load_all
from flowfabric.engine.operations.registry import operation
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

log = logging.getLogger("flowfabric.scanners")

PAGE: Final = 100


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
    schedules = await _readable(engine, [member.rpartition(" ")[2] for _, member in page])
    return SchedulesPage(
        schedules=tuple(schedule_info(schedule) for schedule in schedules if not schedule.ended),
        next_cursor=format_cursor(page[-1]) if len(rows) > args.limit else None,
    )


async def rewind_schedules(engine: Context) -> int:
    """Tick the schedules that have read a later time than the clock shows, and return their number."""
    store, count = engine.store, 0
    after = (latest_plausible(await store.now()), LAST)
    async for page in index_pages(store, SCHEDULE_CLOCK, "", PAGE, after=after):
        ticks = [TickScheduleArgs(schedule_identity=identity) for _, identity in page]
        for tick, result in zip(ticks, await engine.execute_unrestricted(ticks), strict=True):
            if isinstance(result, Exception):
                engine.fault_log.warn(log, f"schedule_rewind: {tick.schedule_identity}", result)
        count += len(page)
    return count


async def _readable(engine: Context, identities: list[str]) -> list[Schedule]:
    """Load schedules, and log those whose record is corrupt instead of failing."""
    try:
        return await load_all(engine.store, Schedule, identities)
    except errors.StoreCorrupt as error:
        if len(identities) > 1:
            return [schedule for one in identities for schedule in await _readable(engine, [one])]
        engine.fault_log.warn(log, "a schedule is left out of the list", error)
        return []
