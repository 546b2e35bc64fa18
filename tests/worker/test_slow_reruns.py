"""A loop's cost is linear in its waits, and a worker says why when it is not."""

import itertools
from contextlib import nullcontext

import pytest

from flowfabric import Depends, FlowFabric, SyncTask, Task
from flowfabric.testing import Stuck, simulate
from flowfabric.worker.runs import cache
from tests.support.caches import EVERY_RUN


@pytest.fixture(autouse=True)
def _few_rounds_are_slow(monkeypatch):
    monkeypatch.setattr(cache, "SLOW_ENTRIES", 2)
    monkeypatch.setattr(cache, "SLOW_RERUNS", 3)


def database():
    yield


async def plain(task: Task) -> None:
    for _ in range(9):
        await task.sleep(1)


async def in_with(task: Task) -> None:
    with nullcontext():
        await plain(task)


def in_sync_with(task: SyncTask) -> None:
    with nullcontext():
        for _ in range(9):
            task.sleep(1)


async def with_dependency(task: Task, _: None = Depends(database)) -> None:
    await plain(task)


@pytest.mark.central
@pytest.mark.parametrize(
    ("function", "cause"),
    [
        (in_with, f"inside `with` or `try` in in_with ({__file__}:"),
        (in_sync_with, f"inside `with` or `try` in in_sync_with ({__file__}:"),
        (with_dependency, "its dependency database has the scope 'run'"),
    ],
)
async def test_one_warning_names_what_prevents_residence(function, cause):
    ff = FlowFabric()
    handler = ff.handler(function)
    async with simulate(ff, **EVERY_RUN) as sim:
        for _ in range(2):
            await (await ff.submit(handler)).result()
    [warning] = sim.warnings
    assert (warning.code, cause in warning.message) == ("rerun_slow", True)


async def test_handlers_that_keep_evicting_each_other_are_named():
    ff = FlowFabric()
    handler = ff.handler(plain)
    async with simulate(ff, resident_runs=1, **EVERY_RUN) as sim:
        for run in await ff.submit_many(handler, [None] * 3):
            await run.result()
    assert ["more long runs wait" in warning.message for warning in sim.warnings] == [True]


@pytest.mark.parametrize(("function", "resident"), [(plain, None), (in_with, True), (in_with, False)])
async def test_a_resident_handler_and_a_deliberate_re_run_cause_none(function, resident):
    ff = FlowFabric()
    handler = ff.handler(resident=resident)(function)
    async with simulate(ff, **EVERY_RUN) as sim:
        await (await ff.submit(handler)).result()
    assert not sim.warnings


@pytest.mark.slow
async def test_a_simulation_stops_re_running_a_long_loop_but_a_strict_one_re_runs_its_end():
    ff, starts, numbers = FlowFabric(), [], itertools.count()

    @ff.handler
    async def poll(task: Task) -> int:
        starts.append(None)
        await task.gather(*(task.step("read", int) for _ in range(100)))
        for _ in range(150):
            await task.sleep(1)
        return next(numbers)

    async with simulate(ff):
        await (await ff.submit(poll)).result()
    assert len(starts) == 33
    async with simulate(ff, strict=True):
        with pytest.raises(Stuck, match="returns another result"):
            await (await ff.submit(poll)).result()
