"""Handlers for which the rule gives something other than their author intends, and what reports that."""

import itertools

import pytest

from flowfabric import Task
from flowfabric.contracts.explaining import ExplainExecutionArgs
from tests.task.matching.retries.programs import (
    BACKOFF_S,
    Errors,
    act,
    before_raising,
    changes,
    clock,
    in_finally,
    loop,
    mark,
    once_each,
    work,
    world,
)
from tests.worker.reruns import why


async def test_a_payout_of_a_total_that_has_grown_is_made_twice(finish, did):
    async def job(task: Task):
        with Errors() as errors:
            charges = (task.step("charge", work, item) for item in "abc")
            paid = errors.successes(await task.gather(*charges, return_exceptions=True))
            await task.step("pay out", act, 10 * len(paid))

    run = await finish(job, "work b")
    assert did[2:] == [20, "work b", 30]
    assert await changes(run) == [("pay out", "ran_again")]


async def test_a_running_count_repeats_the_steps_of_later_items(finish, did):
    async def job(task: Task):
        count = itertools.count(1)
        await loop(task, lambda item: task.step(f"progress {item}", mark, item, next(count)))

    run = await finish(job, "work b")
    assert did[8:] == ["work b", *once_each("mark", items="bcde")]
    assert await changes(run) == [(f"progress {item}", "ran_again") for item in "cde"]


async def cache_that_the_step_fills(task: Task):
    cache = {}
    try:
        await task.step("job", lambda: cache.update(job=act("job")))
    finally:
        await task.step("release", lambda: act("release", cache))


async def rounded_duration(task: Task):
    def seconds():
        return world.did.count("job")  # A failure takes no time, and the success takes a second.

    began = seconds()
    await in_finally(task, lambda: task.step("release", act, "release", seconds() - began))


async def attempt_number(task: Task):
    await in_finally(task, lambda: task.step("release", act, "release", {"attempt": task.attempt}))


async def context_with_the_outcome(task: Task):
    context = {"order": 7, "is_done": False}
    with Errors() as errors:
        with errors.collect():
            await task.step("job", act, "job")
            context["is_done"] = True
        await task.step("release", act, "release", context)


@pytest.mark.parametrize(
    "job", [cache_that_the_step_fills, rounded_duration, attempt_number, context_with_the_outcome]
)
async def test_an_incidental_value_that_only_the_retry_changes_repeats_a_call(finish, did, job):
    run = await finish(job, "job")
    assert did == ["release", "job", "release"]
    assert await changes(run) == [("release", "ran_again")]


async def test_a_time_repeats_a_cleanup_inside_a_retried_step_because_tries_are_not_rehearsed(finish, did):
    async def job(task: Task):
        async def outer():
            await in_finally(task, lambda: task.step("release", act, "release", clock()))

        await task.with_options(retries=2, backoff=BACKOFF_S).step("outer", outer)

    run = await finish(job, "job")
    assert did == ["release", "job", "release"]
    assert await changes(run) == [("outer[0] > release", "ran_again")]


async def test_one_line_does_not_save_an_object_again_whose_attribute_has_changed(finish, did):
    class Order:
        def __init__(self):
            self.status = "failed"

        def save(self):
            act(self.status)

    async def job(task: Task):
        order = Order()
        try:
            await task.step("job", act, "job")
            order.status = "done"
        finally:
            await task.step("save", order.save)

    run = await finish(job, "job")
    assert did == ["failed", "job"]
    assert await changes(run) == [("save", "reused")]


async def test_an_unchanged_flush_is_not_repeated_after_further_work_and_nothing_reports_it(finish, did):
    async def job(task: Task):
        try:
            for item in "abc":
                await task.step("work", work, item)
        finally:
            await task.step("flush", act, "flush")

    run = await finish(job, "work b")
    assert did == ["work a", "flush", "work b", "work c"]
    assert await changes(run) == []


async def test_one_signal_answers_the_wait_after_every_failure_and_nothing_reports_it(sim, start):
    async def job(task: Task):
        try:
            await task.step("job", act, "job")
        except ConnectionError:
            await task.wait_for_signal("fixed")
            raise

    run = await start(job, "job", "job")
    assert await sim.waits(run) == ["fixed"]
    await run.signal("fixed", "yes")
    await run.result()
    assert world.tries["job"] == 3
    assert await changes(run) == []


@pytest.mark.slow
async def test_a_call_with_a_result_that_the_retry_needs_at_an_earlier_item_holds_it_back(sim, finish, did):
    async def job(task: Task):
        with Errors() as errors:
            for server in "ab":
                with errors.collect():
                    await task.step("work", work, server)
                    break
            await task.step("notify", lambda: act("notify") or "receipt")

    run = await finish(job, "work a", state="waiting")
    explanation = await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
    assert "held back" in explanation.sentence.lower()
    assert "'notify' already: its calls look alike" in explanation.sentence
    assert did == ["work b", "notify", "work a"]


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["list compared as a whole", "call not reached"])
async def test_a_difference_that_the_rehearsal_cannot_measure_holds_the_run_back(sim, finish, did, cause):
    async def job(task: Task):
        if cause == "call not reached" and world.failures:
            await task.note(phase="added by a deployment")
        times = clock() if cause == "call not reached" else [clock() for _ in range(20)]
        await before_raising(task, lambda: task.step("audit", act, "audit", times))

    run = await finish(job, "job", state="waiting")
    assert did == ["audit", "job"]
    assert "may have changed by themselves" in await why(sim, run)
