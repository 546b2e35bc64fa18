"""Each run, and each thread of a run, has its own context of ``decimal``."""

import decimal

import pytest

from flowfabric import Depends, SyncTask, Task


def shorten() -> int:
    inherited, decimal.getcontext().prec = decimal.getcontext().prec, 3
    return inherited


async def in_loop(task: Task) -> int:
    return await task.step("shorten", shorten)


def in_provider(inherited: int = Depends(shorten)) -> int:
    return inherited


def in_branches(task: SyncTask) -> int:
    return min(*task.gather(shorten, shorten), shorten())


@pytest.mark.slow
@pytest.mark.parametrize("function", [shorten, in_loop, in_provider, in_branches])
async def test_runs_and_threads_inherit_the_workers_precision_and_keep_their_changes(ff, function):
    handler = ff.handler(function)
    with decimal.localcontext(prec=12):
        async with ff, ff.worker():
            assert [await (await ff.submit(handler)).result(30) for _ in range(2)] == [12, 12]
