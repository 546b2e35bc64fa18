"""Declared steps and ``step_key`` with ``process=True``."""

import os
from unittest import mock

import pytest

from flowfabric import RunFailed, SyncTask
from tests.task import declared_in_pool as pool

pytestmark = [pytest.mark.subprocess, pytest.mark.slow]


async def test_a_declared_step_runs_in_a_process_with_its_key(ff, sim):
    @ff.handler
    def work(task: SyncTask) -> None:
        places = {
            "plain": pool.plain(),
            "awaited": task.step(pool.awaited),
            "decorated": pool.decorated(),
            "renamed": pool.renamed(),
            "method": pool.Machine().method(),
            "of_class": pool.Machine.of_class(),
            "here": task.with_options(process=True).step(pool.here),
        }
        for name, place in places.items():
            assert (place.pid != os.getpid(), place.key) == (True, task._runtime.key_of((name, 0))), name

    await (await ff.submit(work)).result()


async def test_code_in_a_pool_process_cannot_call_a_declared_step(ff, sim):
    @ff.handler
    def nested(task: SyncTask) -> None:
        pool.outer()

    for handler in (ff.handler(pool.body, process=True), nested):
        with pytest.raises(RunFailed, match="in a pool process, which has no journal"):
            await (await ff.submit(handler)).result()


async def test_a_mock_is_not_bypassed_by_the_process(ff, sim):
    @ff.handler
    def work(task: SyncTask) -> str:
        return pool.plain().key

    with mock.patch.object(pool.plain, "__wrapped__", return_value=pool.Place(0, "mocked")):
        assert await (await ff.submit(work)).result() == "mocked"
