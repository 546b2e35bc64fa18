"""Schedules that clients create, and one that every worker declares when it starts."""

import math
import time

from flowfabric import Every, Task, errors
from tests.campaigns.soak.app import Job, ff, handler, step
from tests.campaigns.soak.cases import feature

EVERY_SECOND = Every(1, overlap="allow", catch_up="all")


@handler()
async def tick(task: Task, job: Job) -> None:
    await step(task, "tick")


@handler(schedule=EVERY_SECOND)
async def declared_tick(task: Task) -> None:
    await step(task, "tick")


async def watch(case, schedule, runs_case):
    """Note the times of the next seconds as due, once the schedule has moved past them."""
    first = math.ceil(time.time()) + 1
    times = range(first, first + 4)
    await case.until(schedule.view, lambda view: view.next_at.timestamp() > times[-1] and not view.queued)
    case.record("due", runs_case=runs_case, parts=[str(one) for one in times])


@feature()
async def schedules(case):
    schedule = await case.call(ff.create_schedule, case.name, EVERY_SECOND, tick, case.job())
    await watch(case, schedule, case.name)
    await case.call(schedule.delete, if_repeated=errors.ScheduleNotFound)


@feature()
async def declared_schedules(case):
    await watch(case, ff.schedule("declared_tick"), "declared_tick")
