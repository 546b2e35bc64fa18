"""A retried loop counts each item's usage once."""

import pytest

from flowfabric import Task
from tests.task.matching.retries.programs import ITEMS, Errors, loop, mark, once_each, work

pytestmark = pytest.mark.slow


async def reporting(task: Task):
    await loop(task, lambda _: task.report_usage(tokens=7))


async def reserving_for_the_failed_step(task: Task):
    with Errors() as errors:
        for item in ITEMS:
            with errors.collect():
                async with task.reserve(tokens=10) as reservation:
                    await task.step("work", work, item)
                    reservation.settle(tokens=7)


async def reserving_for_a_second_step(task: Task):
    async def mark_at_a_cost(item):
        async with task.reserve(tokens=10) as reservation:
            await task.step("mark", mark, item)
            reservation.settle(tokens=7)

    await loop(task, mark_at_a_cost)


@pytest.mark.parametrize("failed", "db")
@pytest.mark.parametrize(
    ("job", "verbs"),
    [
        (reporting, "work"),
        (reserving_for_the_failed_step, "work"),
        (reserving_for_a_second_step, "work mark"),
    ],
)
async def test_a_runs_cost_includes_each_item_once(ff, finish, did, *, job, verbs, failed):
    await finish(job, f"work {failed}", limits={"tokens": 1_000})
    assert sorted(did) == once_each(*verbs.split())
    assert (await ff.runs().cost(by="customer"))[""]["tokens"] == 35


async def test_a_budget_is_charged_for_each_item_once(ff, finish, did):
    async def job(task: Task):
        await loop(task, lambda _: task.report_usage("team", tokens=100))

    await ff.create_budget("team", hard={"tokens": 650})
    await finish(job, "work a", budgets=["team"])
    assert sorted(did) == once_each("work")
    assert (await ff.budget("team").status()).usage["tokens"] == 500
