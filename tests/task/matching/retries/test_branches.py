"""Concurrent branches keep their records when one of them fails."""

import asyncio
from functools import partial

import pytest

from flowfabric import Depends, Task
from tests.task.matching.retries.programs import (
    ITEMS,
    Errors,
    Settings,
    act,
    cases,
    clock,
    mark,
    once_each,
    settings,
    work,
)


async def test_a_second_map_adds_only_the_item_that_had_failed(finish, did):
    async def job(task: Task):
        with Errors() as errors:
            await task.map(mark, errors.successes(await task.map(work, list(ITEMS), return_exceptions=True)))

    await finish(job, "work b")
    assert sorted(did) == once_each("work", "mark")


@pytest.mark.slow
async def test_a_corrected_setting_repeats_no_item_of_a_map(finish, did):
    async def job(task: Task, current: Settings = Depends(settings)):
        await task.map(partial(lambda _, item: work(item), current), list(ITEMS), concurrency=2)

    await finish(job, "work b")
    assert sorted(did) == once_each("work")


@pytest.mark.slow
async def test_a_time_repeats_no_step_of_a_gathered_coroutine(finish, did):
    async def job(task: Task):
        async def handle(item):
            await task.step("work", work, item)
            await task.step("mark", mark, item, clock())

        with Errors() as errors:
            errors.successes(await asyncio.gather(*map(handle, ITEMS), return_exceptions=True))

    await finish(job, "work b", strict=False)
    assert sorted(did) == once_each("work", "mark")


@pytest.mark.slow
@cases(
    "call",
    {
        "one name": lambda item: ("mark", mark, item),
        "with a time": lambda item: (f"mark {item}", mark, item, clock()),
    },
)
async def test_items_that_are_handled_as_they_complete_are_marked_once(finish, did, call):
    async def job(task: Task):
        with Errors() as errors:
            for future in asyncio.as_completed([task.step("work", work, item) for item in ITEMS]):
                with errors.collect():
                    await task.step(*call(await future))

    await finish(job, "work b")
    assert sorted(did) == once_each("work", "mark")


async def test_each_task_of_a_group_cleans_up_once(finish, did):
    async def job(task: Task):
        async def handle(item):
            try:
                await task.step("work", work, item)
            finally:
                await task.step("mark", mark, item)

        for chunk in ("a", "b", "cde"):
            async with asyncio.TaskGroup() as group:
                for item in chunk:
                    group.create_task(handle(item))

    await finish(job, "work b")
    assert sorted(did) == once_each("work", "mark")


async def test_a_step_that_reports_progress_after_its_sibling_has_failed_runs_once(finish, did):
    began, failed = asyncio.Event(), asyncio.Event()

    async def job(task: Task):
        async def upload():
            act("upload")
            began.set()
            await failed.wait()
            await task.progress(50)

        async def convert():
            await began.wait()
            act("convert")

        async def sibling():
            try:
                await task.step("convert", convert)
            finally:
                failed.set()

        await task.gather(task.step("upload", upload), sibling())

    await finish(job, "convert")
    assert did == ["upload", "convert"]
