"""A worker warns about an ``except CancelledError`` block that a cancellation during a wait would skip."""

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
    except (ValueError, CancelledError):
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


BY_PLACE = f"'job' has an except CancelledError block at {__file__}:"
BY_CALL = "'job' calls 'free' in a finally or except block"  # A suspension cancels a branch.
SKIPPED = {
    going_on: BY_PLACE,
    around_a_sleep: BY_PLACE,
    around_a_backoff: BY_PLACE,
    in_gather: BY_CALL,
    in_a_task_group: BY_CALL,
}


@pytest.mark.parametrize("body", [*SKIPPED, without_an_await, outside_the_try, in_a_library, in_a_listener])
async def test_a_block_that_awaits_or_goes_on_is_reported_once(ff, sim, caplog, body):
    @ff.handler
    async def job(task: Task):
        await body(task)
        return "done"

    for _ in range(2):
        assert await (await ff.submit(job)).result() == "done"
    warnings = [message for message in caplog.messages if "Rule 6" in message]
    assert len(warnings) == (body in SKIPPED)
    assert all(SKIPPED[body] in text for text in warnings)
