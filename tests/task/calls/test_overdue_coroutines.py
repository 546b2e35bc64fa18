"""A worker warns when an async step outlasts its time limit, or the lease of its cancelled run."""

import asyncio
import time
from contextlib import suppress

import pytest

from flowfabric import Task
from tests.support.clocks import LIMIT_S, skip_time

pytestmark = [pytest.mark.realtime, pytest.mark.slow]


async def hangs():
    await asyncio.Event().wait()


async def blocks():
    time.sleep(0.1)  # noqa: ASYNC251 - the mistake under test


async def times_out_itself():
    await blocks()
    raise TimeoutError


async def returns():
    with suppress(asyncio.CancelledError):
        await hangs()


async def raises():
    await returns()
    raise ValueError


async def is_quick(): ...


async def returns_after_the_limit():
    skip_time()
    await returns()


def makes_coroutine():
    return returns_after_the_limit()


@pytest.mark.parametrize(
    ("function", "seconds", "outcome", "warnings"),
    [
        (blocks, 0.05, "returned", 1),
        (returns, 0.05, "returned", 1),
        (raises, 0.05, "ValueError", 1),
        (times_out_itself, 0.05, "TimeoutError", 1),
        (makes_coroutine, LIMIT_S, "returned", 1),
        (int, 60, "returned", 0),
        (hangs, 0.05, "TimeoutError", 0),
        (is_quick, 60, "returned", 0),
    ],
)
async def test_an_outcome_after_the_limit_counts_and_is_reported(
    ff, caplog, *, function, seconds, outcome, warnings
):
    @ff.handler
    async def handler(task: Task) -> str:
        try:
            await task.with_options(timeout=seconds).step("work", function)
        except (ValueError, TimeoutError) as error:
            return type(error).__name__
        return "returned"

    async with ff, ff.worker():
        assert await (await ff.submit(handler)).result() == outcome
    assert caplog.text.count("after its time limit") == warnings


@pytest.mark.parametrize(
    ("lease_ttl", "cleanup_s", "undo_s", "warnings"), [(1, 1, 0, 1), (1, 2, 0.5, 1), (3, 0, 0, 0)]
)
async def test_a_cancelled_step_that_outlasts_its_lease_is_reported(
    ff, caplog, monkeypatch, *, lease_ttl, cleanup_s, undo_s, warnings
):
    monkeypatch.setattr("flowfabric.task.leases.lease.CLEANUP_S", 0)
    began = asyncio.Event()

    async def work():
        began.set()
        try:
            await hangs()
        finally:
            await asyncio.sleep(cleanup_s)

    @ff.handler
    async def handler(task: Task) -> None:
        await task.on_rollback("undo", asyncio.sleep, undo_s)
        await task.step("work", work)

    async with ff, ff.worker(lease_ttl_ms=lease_ttl * 1_000):
        run = await ff.submit(handler)
        await began.wait()
        await run.cancel()
        await run.wait()
    assert caplog.text.count("took longer than its lease to stop") == warnings
