"""A race beside a stop signal: ``fail_fast``, and the warning without it."""

import asyncio

import pytest

from flowfabric import SyncTask, Task
from tests.support.simulations import everywhere


def think() -> str:
    raise PermissionError("the key is revoked")


@everywhere
async def test_the_first_failure_ends_the_race_and_stands_in_a_rerun(ff, sim):
    @ff.handler(strict=True)
    async def agent(task: Task) -> str:
        branches = (
            task.step("slow", asyncio.sleep, 600),
            task.wait_for_signal("stop"),
            task.step("think", think),
        )
        with pytest.raises(PermissionError):
            await task.race(*branches, fail_fast=True)
        await task.wait_for_signal("next")
        return (await task.wait_for_signal("stop")).payload

    run = await ff.submit(agent)
    assert await sim.waits(run) == ["next"]
    await run.signal("stop", "late")
    await run.signal("next")
    assert (await run.result(), sim.warnings) == ("late", [])


async def test_a_retry_runs_the_race_again_and_a_success_wins(ff, sim):
    answers = [think, lambda: "done"]

    @ff.handler(retries=1)
    def agent(task: SyncTask) -> str:
        return task.race(
            lambda: task.step("think", answers.pop(0)),
            lambda: task.wait_for_signal("stop"),
            fail_fast=True,
        )

    assert await (await ff.submit(agent)).result() == "done"


@pytest.mark.parametrize(
    ("others", "count"),
    [
        (lambda task: [task.wait_for_signal("stop")], 2),
        (lambda task: [task.wait_for_signal("stop"), task.wait_for_approval()], 2),
        (lambda task: [task.wait_for_signal("stop", timeout=60)], 0),
        (lambda task: [asyncio.wait_for(task.wait_for_signal("stop"), 60)], 0),
        (lambda task: [task.wait_for_signal("stop"), task.sleep(60)], 0),
        (lambda task: [task.step("fallback", int), task.wait_for_signal("stop")], 0),
    ],
)
async def test_a_failure_behind_an_endless_wait_is_reported_for_each_run(ff, sim, others, count):
    @ff.handler
    async def agent(task: Task) -> None:
        await task.race(task.step("think", think), *others(task))

    await ff.submit_many(agent, [None, None])
    await sim.settle()
    assert ["revoked" in one.message and "fail_fast" in one.message for one in sim.warnings] == [True] * count
