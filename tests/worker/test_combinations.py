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


async def connect_later(task, connect):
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
            await task.gather(
                task.call("pack"), task.wait_for_approval(), connect_later(task, failing_once())
            )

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


async def test_a_withdrawn_question_is_asked_again_by_the_next_attempt(ff, sim):
    connect = failing_once()

    @ff.handler(retries=1)
    async def refund(task: Task):
        try:
            return (await task.wait_for_approval(of=["ada"], notify=lambda _: connect())).approved
        except ConnectionError:
            await task.note(is_down=True)
            raise

    run = await ff.submit(refund)
    await sim.advance(60)
    await run.approve(by="ada")
    assert await run.result() is True


@pytest.mark.parametrize("step", ["connect", "approval"])
async def test_a_fork_from_before_a_decision_notifies_anew(ff, sim, step):
    asked = []

    @ff.handler
    async def refund(task: Task):
        await task.gather(
            task.wait_for_approval(of=["ada"], notify=asked.append, timeout=60), connect_later(task, int)
        )

    run = await ff.submit(refund)
    await run.wait()
    assert await sim.waits(await run.fork(step)) == ["approval"]
    assert len(asked) == 2
