"""Where features meet: steps, groups, approvals, children, rollback, replay and forks."""

from contextlib import suppress

import pytest

from flowfabric import Retry, Task


def failing_once():
    failures = [ConnectionError()]

    def connect():
        if failures:
            raise failures.pop()

    return connect


async def fail_later(task, connect):
    await task.sleep(5)
    await task.step("connect", connect)


async def test_a_failure_that_is_passed_on_as_a_cause_is_retried(ff, sim):
    connect = failing_once()

    @ff.handler(retries=1)
    async def fetch(task: Task):
        try:
            await task.step("connect", connect)
        except ConnectionError as error:
            await task.note(is_down=True)
            raise Retry("it is down") from error
        return task.attempt

    assert await (await ff.submit(fetch)).result() == 1


@pytest.mark.parametrize("caught_in_the_step", [(), (ConnectionError,)])
async def test_a_group_that_fails_in_a_step_leaves_nothing_open(ff, sim, caught_in_the_step):
    async def prepare(task):
        with suppress(*caught_in_the_step):
            await task.gather(task.call("pack"), task.wait_for_approval(), fail_later(task, failing_once()))

    @ff.handler
    async def order(task: Task):
        with suppress(ConnectionError):
            await task.step("prepare", prepare, task)
        await task.sleep(100)

    run = await ff.submit(order)
    await sim.advance(10)
    assert await run.state() == "delayed"
    assert await ff.runs(kind="pack", state="cancelled").count() == 1
    assert [one async for one in ff.approvals()] == []
