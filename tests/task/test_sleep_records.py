"""A sleep is recorded once, whether the release of the lease records it or a commit of its own."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import Task, errors
from flowfabric.contracts import ReadJournalArgs
from flowfabric.core.journal.roles import Role
from flowfabric.testing import simulate
from tests.support.simulations import on, on_each_store


async def alone(task):
    await task.sleep(600, name="nap")


async def beside_a_sleep(task):
    await asyncio.gather(alone(task), task.sleep(60))


async def beside_a_wait(task):
    await task.race(alone(task), task.wait_for_signal("never"))


async def under_a_later_timeout(task):
    async with asyncio.timeout(900):
        await alone(task)


async def under_an_earlier_timeout(task):
    with suppress(TimeoutError):
        async with asyncio.timeout(300):
            await alone(task)
    await task.sleep(300)


async def after_a_wait_on_the_worker(task):
    await asyncio.gather(task.sleep(0.001), task.step("slow", asyncio.sleep, 0.03))
    await alone(task)


async def in_a_step(task):
    await task.step("outer", alone, task)


@on("memory", "distant")
@pytest.mark.parametrize(
    "code",
    [
        alone,
        beside_a_sleep,
        beside_a_wait,
        under_a_later_timeout,
        under_an_earlier_timeout,
        after_a_wait_on_the_worker,
        in_a_step,
    ],
)
async def test_a_sleep_is_recorded_once_and_lasts_as_long_as_asked(ff, sim, code):
    @ff.handler
    async def napping(task: Task) -> None:
        await code(task)

    began = await ff.engine.now()
    run = await ff.submit(napping)
    await run.result()
    assert 600_000 <= await ff.engine.now() - began < 602_000
    entries = (await ff.engine.execute(ReadJournalArgs(execution_id=run.execution_id))).entries
    assert [entry.role for entry in entries if entry.name.endswith("nap")] == [Role.SLEEP]


@on_each_store
async def test_a_sleep_with_an_invalid_name_fails_in_the_handler_and_releases_nothing(ff, sim):
    @ff.handler
    async def napping(task: Task) -> int:
        with pytest.raises(errors.InvalidInput, match="name"):
            await task.sleep(60, name="two\nlines")
        return task.fence[1]

    assert await (await ff.submit(napping)).result() == 1


async def test_a_journal_of_an_older_format_records_a_sleep_too(ff, monkeypatch):
    monkeypatch.setattr("flowfabric.worker.worker.ALL_FORMATS", frozenset({1, 2, 3}))

    @ff.handler(resident=False)
    async def napping(task: Task) -> None:
        await alone(task)
        await alone(task)

    async with simulate(ff) as sim:
        start = sim.now
        await (await ff.submit(napping)).result()
        assert (sim.now - start).total_seconds() == 1_200
