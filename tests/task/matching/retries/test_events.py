"""A call whose values differ from its leftover's publishes one ``call_changed`` event."""

import logging

import pytest

from flowfabric import Task
from flowfabric.stores.scan import all_events
from tests.support.simulations import also_served
from tests.task.matching.retries.programs import (
    Errors,
    act,
    before_raising,
    cases,
    changes,
    clock,
    crash_once,
    in_finally,
    loop,
    mark,
    work,
)


@also_served
async def test_a_retry_reuses_repeats_and_reports_its_calls_on_every_store(sim, finish, did):
    async def job(task: Task):
        with Errors() as errors:
            for item in "abc":
                with errors.collect():
                    await task.step("work", work, item)
                    await task.step(f"mark {item}", mark, item, clock())
            await task.step("report", act, f"{len(errors)} failed")
        await task.sleep(60)

    run = await finish(job, "work b", strict=False)
    assert did == ["work a", "mark a", "work c", "mark c", "1 failed", "work b", "mark b", "0 failed"]
    events = [one.event async for one in all_events(sim.engine.store, run.execution_id)]
    assert [(one.family, one.data) for one in events if one.name == "call_changed"] == [
        ("execution", {"call": "mark c", "ordinal": 0, "effect": "reused"}),
        ("execution", {"call": "report", "ordinal": 1, "effect": "ran_again"}),
    ]


@cases(("effect", "value"), {"ran again": ("ran_again", len), "reused": ("reused", lambda _: clock())})
async def test_a_changed_call_publishes_one_event_in_all_reruns_and_logs_no_warning(
    sim, start, caplog, effect, value
):
    async def job(task: Task):
        with Errors() as errors:
            with errors.collect():
                await task.step("job", act, "job")
            await task.step("report", act, "report", value(errors))
        for _ in range(3):
            await task.sleep(60)

    run = await start(job, "job")
    await sim.settle()
    caplog.clear()  # The failure itself is logged.
    await run.result()
    assert await changes(run) == [("report", effect)]
    assert [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING] == []


async def test_a_crash_in_a_changed_call_publishes_no_second_event(finish, did):
    async def report(count):
        if count == 0:
            await crash_once()
        act(f"{count} failed")

    async def job(task: Task):
        with Errors() as errors:
            with errors.collect():
                await task.step("job", act, "job")
            await task.step("report", report, len(errors))

    run = await finish(job, "job")
    assert did == ["1 failed", "job", "0 failed"]
    assert await changes(run) == [("report", "ran_again")]


@pytest.mark.parametrize("shape", [in_finally, before_raising])
async def test_an_unchanged_call_is_reused_without_an_event(finish, did, shape):
    async def job(task: Task):
        await shape(task, lambda: task.step("release", act, "release", {"seat": 7}))
        await task.sleep(60)

    run = await finish(job, "job", "job")
    assert did == ["release", "job"]
    assert await changes(run) == []


async def test_the_first_call_for_a_retried_item_is_no_change(finish):
    async def job(task: Task):
        await loop(task, lambda item: task.step("mark", mark, item))

    assert await changes(await finish(job, "work b")) == []
