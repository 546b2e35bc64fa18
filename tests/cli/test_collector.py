"""A worker's process collects garbage less often, but keeps none for long."""

import asyncio
import gc
import weakref

import pytest

from flowfabric.cli import collector
from tests.worker.stage import until


class Cycle:
    def __init__(self):
        self.itself = self


@pytest.fixture
async def collecting(monkeypatch):
    monkeypatch.setattr(collector, "COLLECT_EVERY_S", 0.01)
    monkeypatch.setattr(collector, "THRESHOLD", 10**9)
    before = gc.get_threshold()
    gc.set_threshold(700)
    task = asyncio.create_task(collector.collect_less_often())
    await asyncio.sleep(0)
    yield task
    task.cancel()
    await asyncio.wait([task])
    gc.set_threshold(*before)


async def test_cycles_outlast_the_usual_threshold_but_not_the_period(collecting):
    cycles = weakref.WeakSet(Cycle() for _ in range(5_000))
    assert len(cycles) == 5_000
    await until(lambda: not cycles)
    collecting.cancel()
    await asyncio.wait([collecting])
    assert gc.get_threshold()[0] == 700


@pytest.mark.parametrize("threshold", [0, 3_000])
async def test_a_threshold_that_the_app_sets_later_stays(collecting, threshold):
    gc.set_threshold(threshold)
    await until(collecting.done)
    assert gc.get_threshold()[0] == threshold
