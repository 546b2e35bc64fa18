"""A call that sums up the outcomes of other calls runs again when they have changed."""

import asyncio

import pytest

from flowfabric import Task
from tests.task.matching.retries.programs import ITEMS, Errors, act, cases, clock, now, once_each, save, work


async def report_failures(task: Task):
    with Errors() as errors:
        for item in ITEMS:
            with errors.collect():
                await task.step("work", work, item)
        await task.step("report", report, len(errors))


def report(summary, *_details):
    act(f"report {str(summary).split()[0]}")


async def test_a_retry_reports_its_own_number_of_failures(finish, did):
    await finish(report_failures, "work b")
    assert did == [*once_each("work", items="acde"), "report 1", "work b", "report 0"]


async def test_a_replay_reports_its_own_number_of_failures(finish, did):
    run = await finish(report_failures, "work b", retries=0, state="failed")
    await run.replay(keep_journal=True)
    await run.result()
    assert did == [*once_each("work", items="acde"), "report 1", "work b", "report 0"]


@pytest.mark.slow
@cases(
    "summary",
    {
        "number": lambda count: (count,),
        "beside a time": lambda count: (f"{count} failed", now()),
        "in one text with a time": lambda count: (f"{count} failed at {clock()}",),
    },
)
async def test_each_of_three_attempts_reports_its_own_summary(finish, did, summary):
    async def job(task: Task):
        with Errors() as errors:
            errors.successes(await task.map(work, list(ITEMS), return_exceptions=True))
            await task.step("report", report, *summary(len(errors)))

    await finish(job, "work b", "work b", "work d")
    assert sorted(did) == ["report 0", "report 1", "report 2", *once_each("work")]


@cases(
    "work_on_all",
    {
        "map": lambda task: task.map(work, list(ITEMS), return_exceptions=True),
        "gather": lambda task: asyncio.gather(
            *(task.step("work", work, item) for item in ITEMS), return_exceptions=True
        ),
    },
)
async def test_the_complete_results_are_saved_after_the_partial_ones(finish, did, work_on_all):
    async def job(task: Task):
        with Errors() as errors:
            await task.step("save", save, errors.successes(await work_on_all(task)))

    await finish(job, "work b")
    assert did[4:] == ["save acde", "work b", "save abcde"]


@pytest.mark.slow
async def test_a_long_list_of_rows_with_times_is_exported_again_when_it_has_grown(finish, did):
    def export(table):
        act(f"export {len(table['rows'])}")

    async def job(task: Task):
        with Errors() as errors:
            done = errors.successes(await task.map(work, range(40), return_exceptions=True))
            await task.step("export", export, {"rows": [{"id": item, "at": now()} for item in done]})

    await finish(job, "work 3")
    assert did[39:] == ["export 39", "work 3", "export 40"]
