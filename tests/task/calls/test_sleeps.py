"""``task.sleep`` until a datetime."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from flowfabric import RunFailed, SyncTask, Task

HOUR = timedelta(hours=1)


async def store_time(ff):
    return datetime.fromtimestamp(await ff.engine.now() / 1_000, UTC)


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("hours", [5, -5])
async def test_a_sleep_ends_at_the_time_that_it_was_first_given(ff, sim, hours, is_async):
    began = await store_time(ff)
    times = [(began + hours * HOUR).astimezone(ZoneInfo("Asia/Tokyo"))]

    async def in_loop(task: Task) -> None:
        times.append(times[-1] + 100 * HOUR)
        await task.sleep(times[-2])

    def in_thread(task: SyncTask) -> None:
        times.append(times[-1] + 100 * HOUR)
        task.sleep(times[-2])

    await (await ff.submit(ff.handler(resident=False)(in_loop if is_async else in_thread))).result()
    assert timedelta(0) <= await store_time(ff) - began - max(0, hours) * HOUR < timedelta(minutes=1)


async def test_a_corrected_input_moves_an_unfinished_sleep(ff, sim):
    @ff.handler
    async def remind(task: Task, at: datetime) -> None:
        await task.sleep(at)

    began = await store_time(ff)
    run = await ff.submit(remind, began + 900 * HOUR)
    await sim.settle()
    await run.cancel()
    await run.replay(keep_journal=True, input=began + HOUR)
    await run.result()
    assert HOUR <= await store_time(ff) - began < 2 * HOUR


async def test_a_time_without_a_zone_is_refused(ff, sim):
    @ff.handler
    async def remind(task: Task) -> None:
        await task.sleep(datetime(2030, 1, 1))  # noqa: DTZ001 - this is what is tested

    with pytest.raises(RunFailed, match="a datetime with a time zone"):
        await (await ff.submit(remind)).result()
