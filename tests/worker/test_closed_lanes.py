"""A lane that is paused, draining or disabled fails no run that has a child to submit."""

import pytest

from flowfabric import Task, errors

CALLS = {
    "call": lambda task, child: task.call(child, 1),
    "map": lambda task, child: task.map(child, [1], concurrency=1),
    "detached": lambda task, child: task.submit(child, 1, detach=True),
    "skipping": lambda task, child: task.submit(child, 1, detach=True, lock="a", overlap="skip"),
    "keyed": lambda task, child: task.submit(
        child, 1, detach=True, lock="a", overlap="cancel", idempotency_key="a"
    ),
    "compensation": lambda task, child: task.on_rollback("undo", task.call, child, 1),
    "fork": lambda task, child: task.call(child, 1),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", CALLS)
@pytest.mark.parametrize("lane", ["default", "other"])
@pytest.mark.parametrize("measure", ["pause_lane", "drain_lane", "disable_lane"])
async def test_a_child_is_accepted_and_runs_when_its_lane_gives_work(ff, simulating, measure, lane, how):
    ran = []

    @ff.handler(lane=lane)
    async def child(number: int) -> None:
        ran.append(number)

    @ff.handler
    async def parent(task: Task) -> None:
        await task.step("first", int)
        await task.sleep(60)
        await CALLS[how](task, child)
        await task.wait_for_signal("end")

    async with simulating(ff) as sim:
        run = await ff.submit(parent)
        await sim.settle()
        if how == "fork":
            original, run = run, await run.fork("first")
            await original.cancel()
        if how == "compensation":
            await sim.advance(60)
        await getattr(ff, measure)(lane)
        if how == "compensation":
            await run.cancel()
        await sim.advance(3_600)
        assert ran == ([1] if measure == "drain_lane" else [])
        await ff.resume_lane(lane)
        await sim.settle()
        assert (ran, await run.state()) == ([1], "cancelled" if how == "compensation" else "suspended")


async def submit_flow(ff, handler):
    flow = ff.flow("one member")
    flow.add(handler, 1)
    await ff.submit_flow(flow)


SUBMISSIONS = {
    "submit": lambda ff, handler: ff.submit(handler, 1),
    "with a key": lambda ff, handler: ff.submit(handler, 1, idempotency_key="one"),
    "submit_many": lambda ff, handler: ff.submit_many(handler, [1]),
    "submit_flow": submit_flow,
}


@pytest.mark.parametrize("how", SUBMISSIONS)
@pytest.mark.parametrize(("measure", "lane"), [("drain_lane", "default"), ("disable_lane", "other")])
async def test_a_submission_from_a_handler_waits_until_its_lane_is_resumed(
    ff, simulating, measure, lane, how
):
    ran = []

    @ff.handler(lane=lane)
    async def other(number: int) -> None:
        ran.append(number)

    @ff.handler
    async def submitter(task: Task) -> int:
        await task.sleep(60)
        await SUBMISSIONS[how](ff, other)
        await task.sleep(60)
        return task.attempt

    async with simulating(ff) as sim:
        run = await ff.submit(submitter)
        await getattr(ff, measure)(lane)
        await sim.advance(62)
        assert (ran, await run.state()) == ([], "delayed")
        await ff.resume_lane(lane)
        assert (await run.result(), ran) == (0, [1])


async def test_a_draining_lane_refuses_a_fork_like_any_submission(ff, sim):
    @ff.handler
    async def handler(task: Task) -> None:
        await task.step("first", int)

    run = await ff.submit(handler)
    await run.result()
    await ff.drain_lane("default")
    with pytest.raises(errors.LaneClosed):
        await run.fork("first")
    assert await ff.runs().count() == 1
