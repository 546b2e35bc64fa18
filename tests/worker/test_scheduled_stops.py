"""A schedule's next run waits for the handler of a run that has timed out."""

import asyncio
import threading
from datetime import UTC, datetime

import pytest

from flowfabric import Cron, Every, FlowFabric
from flowfabric.testing import simulate
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.polling import until


@pytest.mark.slow
@pytest.mark.realtime
async def test_the_next_run_begins_when_the_thread_of_an_expired_run_has_stopped():
    ff, log, may_end, began_again = FlowFabric("memory://"), [], threading.Event(), threading.Event()

    @ff.handler(timeout=LIMIT_S)
    def feed() -> None:
        log.append("began")
        if len(log) > 1:
            began_again.set()
            return
        may_end.wait(30)
        log.append("stopped")

    async with ff, ff.worker():
        schedule = await ff.create_schedule("s", Cron("@yearly"), feed)
        await schedule.backfill(datetime(2020, 1, 1, tzinfo=UTC), datetime(2021, 6, 1, tzinfo=UTC))
        [first] = [run async for run in ff.runs(schedule="s")]
        await until(lambda: log)
        skip_time()
        await first.wait()
        await asyncio.to_thread(began_again.wait, 0.3)
        may_end.set()
        await asyncio.to_thread(began_again.wait, 60)
    assert log == ["began", "stopped", "began"]


@pytest.mark.slow
async def test_a_handler_that_stops_at_its_timeout_costs_the_schedule_no_time():
    ff = FlowFabric()

    @ff.handler(timeout=0.01, schedule=Every(5))
    async def feed() -> None:
        await asyncio.Event().wait()

    async with simulate(ff) as sim:
        await sim.advance(15.5)  # past the third timeout, whichever second the clock starts at
        assert await ff.runs(state="expired").count() == 3
