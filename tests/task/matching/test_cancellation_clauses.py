"""A cancellation during a wait needs a worker if an ``except CancelledError`` block may call a step."""

import asyncio
from asyncio import CancelledError

import pytest

from flowfabric import Task


async def around_a_sleep(task):
    try:
        await task.sleep(60)
    except asyncio.CancelledError:
        await task.step("free", int)
        raise


async def around_a_backoff(task):
    try:
        await task.with_options(retries=1, backoff=600).step("parse", int, "x")
    except ValueError, CancelledError:
        await task.note(stage="failed")


async def going_on(task):
    for _ in range(2):
        try:
            await task.sleep(60)
        except CancelledError:
            continue


async def in_a_listener(task):
    async def listen():
        try:
            await task.wait_for_signal("stop")
        except CancelledError:
            return

    listener = asyncio.create_task(listen())
    await task.sleep(60)
    listener.cancel()
    try:
        await listener
    except CancelledError:
        return


async def in_gather(task):
    await asyncio.gather(around_a_sleep(task))


async def in_a_task_group(task):
    async with asyncio.TaskGroup() as group:
        group.create_task(around_a_sleep(task))


async def without_an_await(task):
    try:
        await task.sleep(60)
    except CancelledError as error:
        error.add_note("while sleeping")
        raise
    except ValueError:
        await task.step("free", int)


async def outside_the_try(task):
    await task.sleep(60)
    try:
        await task.step("work", int)
    except CancelledError:
        await asyncio.sleep(0)
        raise
    else:
        await task.sleep(60)


async def in_a_library(task):
    await asyncio.wait_for(task.sleep(60), 600)


WITH_CALLS = [around_a_sleep, around_a_backoff, in_gather, in_a_task_group]


@pytest.mark.parametrize(
    "body", [*WITH_CALLS, going_on, without_an_await, outside_the_try, in_a_library, in_a_listener]
)
async def test_only_a_block_that_awaits_needs_a_worker(ff, sim, body):
    @ff.handler
    async def job(task: Task):
        await body(task)

    run = await ff.submit(job)
    await sim.settle()
    await ff.pause_lane("default")
    await run.cancel()
    assert (await run.state() == "cancelled") == (body not in WITH_CALLS)
    await ff.resume_lane("default")
    assert ((await run.wait()).public_state, sim.warnings) == ("cancelled", [])
