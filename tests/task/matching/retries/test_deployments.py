"""Leftovers are matched across releases, whose lines of code cannot be compared."""

import sys

import pytest

from flowfabric import FlowFabric, Task
from tests.task.matching.retries.programs import Errors, act, cases, changes, in_finally, loop, work


async def deploy(sim, handler):
    app = FlowFabric()
    app.handler(handler)
    await sim.deploy(app)


@cases("is_deployed", {"another release": True, "the same release": False})
@cases("retries", {"retry": 1, "replay": 0})
async def test_the_same_code_notifies_of_the_failure_and_the_success(sim, start, did, is_deployed, retries):
    async def job(task: Task):
        errors = Errors()
        with errors.collect():
            await task.step("job", act, "job")
        if errors:
            await task.step("notify", act, "failed")
            raise errors[0]
        await task.step("notify", act, "done")

    run = await start(job, "job", retries=retries)
    await sim.settle()
    if is_deployed:
        await deploy(sim, job)
    if not retries:
        await run.replay(keep_journal=True)
    await run.result()
    assert did == ["failed", "job", "done"]


async def test_a_release_that_changes_a_cleanups_argument_does_not_repeat_it(sim, start, did):
    def release(timeout_s):
        async def job(task: Task):
            await in_finally(task, lambda: task.step("release", act, "release", timeout_s=timeout_s))

        return job

    run = await start(release(10), "job")
    await deploy(sim, release(30))
    await run.result()
    assert did == ["release", "job"]
    assert await changes(run) == [("release", "reused")]


async def test_a_release_that_rewords_the_failure_still_reports_the_success(sim, finish, did):
    def release(wording):
        async def job(task: Task):
            try:
                await task.step("job", act, "job")
            except ConnectionError:
                await task.step("status", act, wording)
                raise
            await task.step("status", act, "done")

        return job

    run = await finish(release("failed"), "job", retries=0, state="failed")
    await deploy(sim, release("failed: the carrier is down"))
    await run.replay(keep_journal=True)
    await run.result()
    assert did == ["failed", "job", "done"]


@pytest.mark.slow
async def test_a_release_that_rewords_both_outcomes_of_one_line_still_reports_the_success(sim, finish, did):
    async def before(task: Task):
        await in_finally(task, lambda: task.step("status", act, "failed" if sys.exception() else "done"))

    async def job(task: Task):
        await in_finally(task, lambda: task.step("status", act, "FAILED" if sys.exception() else "DONE"))

    run = await finish(before, "job", name="job", retries=0, state="failed")
    await deploy(sim, job)
    await run.replay(keep_journal=True)
    await run.result()
    assert did == ["failed", "job", "DONE"]


@pytest.mark.slow
async def test_a_release_during_the_retry_repeats_no_further_item(sim, start, did):
    def release(timeout_s):
        async def job(task: Task):
            await loop(
                task,
                lambda item: task.sleep(10 + ord(item)),
                "abc",
                lambda item, limit=timeout_s: work(item, limit),
            )

        return job

    run = await start(release(30), "work b")
    while "work b" not in did:
        await sim.advance(5)
    await deploy(sim, release(60))
    await run.result()
    assert did == ["work a", "work c", "work b"]
