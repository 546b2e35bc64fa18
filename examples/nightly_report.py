"""A report at 02:30 Berlin time, through a change of the clocks and an outage.

This program simulates five days. ``flowfabric worker nightly_report:ff`` runs the schedule for real.
"""

import asyncio
from datetime import date, datetime, timedelta
from zoneinfo import ZoneInfo

from flowfabric import Cron, FlowFabric, Task, step
from flowfabric.testing import simulate

BERLIN = ZoneInfo("Europe/Berlin")

ff = FlowFabric()


@step(retries=3)
async def count_orders(day: date) -> int:
    return 100 + day.day


@step(retries=3)
async def send(report: str) -> None:
    print(report)


@ff.handler(schedule=Cron("30 2 * * *", tz="Europe/Berlin", catch_up="all", overlap="queue"))
async def nightly_report(task: Task) -> None:
    due = task.scheduled_at  # not the current time: a late run reports on its own day
    orders = await count_orders(due.date() - timedelta(days=1))
    await send(f"{due:%a %H:%M}: {orders} orders yesterday")


async def main() -> None:
    async with simulate(ff, now=datetime(2037, 3, 27, 12, tzinfo=BERLIN), url=ff.url) as sim:
        await sim.advance(timedelta(days=3))  # on Sunday there is no 02:30
        print("All workers are down for two days")
        await sim.outage(timedelta(days=2))


if __name__ == "__main__":
    asyncio.run(main())
