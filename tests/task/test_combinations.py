"""Where features meet: steps, groups, approvals, children, rollback, replay and forks."""

from contextlib import suppress

import pytest

from flowfabric import Fatal, FlowFabric, Retry, RunCancelled, Task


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


@pytest.mark.slow
@pytest.mark.parametrize("step", ["connect", "approval"])
async def test_a_fork_from_before_a_decision_notifies_again(ff, sim, step):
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


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("kind", ["step", "gather", "race", "approval"])
async def test_a_rollback_takes_the_way_of_the_last_attempt(ff, sim, kind, retries):
    connect, undone = failing_once(), []

    @ff.handler(retries=retries)
    async def order(task: Task):
        try:
            if kind == "step":
                await task.step("connect", connect)
            elif kind == "approval":
                await task.wait_for_approval(of=["ada"], notify=lambda _: connect())
            else:
                await getattr(task, kind)(connect_later(task, connect))
        except Exception:
            await (task.note(is_down=True) if retries else task.on_rollback("alarm", undone.append, "alarm"))
            raise
        await task.on_rollback("order", undone.append, "order")
        raise Fatal("sold out")

    run = await ff.submit(order)
    await sim.advance(60)
    sim.answers["approval"] = True
    await run.wait()
    assert undone == ["order" if retries else "alarm"]


@pytest.mark.slow
@pytest.mark.parametrize("after", [0, 55])
async def test_the_concurrency_of_a_map_holds_no_rollback_back(ff, sim, after):
    @ff.handler
    async def book(task: Task, seat: int):
        await task.on_rollback("free", task.sleep, 50)
        await task.sleep(10 * seat)
        raise Fatal("taken")

    @ff.handler
    async def trip(task: Task):
        await task.map(book, [1, 2], concurrency=1, return_exceptions=True)

    run = await ff.submit(trip)
    await sim.advance(65)  # the first child has ended, and the second runs
    await run.cancel(rollback=False)  # it ends at once, and the child still rolls back
    await sim.settle()
    await run.replay(keep_journal=True)
    await sim.advance(after)
    assert await ff.runs(state="rate_limited").count() == (1 if after else 0)
    await run.cancel()
    await sim.advance(500)
    assert await ff.runs(state="open").count() == 0


@pytest.mark.parametrize(("cancelled_after", "winner"), [(5, "cancelled"), (15, None)])
async def test_a_late_worker_orders_the_failure_of_a_child_and_a_timer(ff, sim, cancelled_after, winner):
    async def ship(task):
        with suppress(RunCancelled):
            await task.call("ship")
        return "cancelled"

    @ff.handler
    async def order(task: Task):
        return await task.race(ship(task), task.sleep(10))

    run = await ff.submit(order)
    await sim.deploy(FlowFabric("memory://"))
    await sim.advance(cancelled_after)
    await ff.runs(kind="ship").cancel("no ship")
    await sim.advance(60)
    await sim.deploy(ff)
    assert await run.result() == winner


async def test_a_loser_does_not_get_its_own_cancellation_as_results(ff, sim):
    results = []

    async def search(task):
        results.extend(await task.gather(task.step("search", int), return_exceptions=True))

    async def cached():
        return "cached"

    @ff.handler
    async def lookup(task: Task):
        return await task.race(search(task), cached())

    assert await (await ff.submit(lookup)).result() == "cached"
    assert results == []
