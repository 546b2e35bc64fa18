"""A ``Retry`` without a category is retried whatever ``retry_on`` lists, unless ``give_up_on`` lists it."""

import pytest

from flowfabric import Fatal, Retry, SyncTask, Task
from tests.task.slips import upgraded


class Busy(Retry):
    pass


OTHERS = {"retries": 1, "retry_on": [ConnectionError]}
CASES = {
    "not listed": (OTHERS, Retry(after=1), 2),
    "a subclass": (OTHERS, Busy(), 2),
    "in a group": (OTHERS, ExceptionGroup("", [Retry(), KeyError()]), 2),
    "no list": ({"retries": 1}, Retry(), 2),
    "the class is listed": ({"retries": 1, "retry_on": [ConnectionError, Retry]}, Retry(), 2),
    "the subclass is listed": ({"retries": 1, "retry_on": [Busy]}, Busy(), 2),
    "a base is listed": ({"retries": 1, "retry_on": [Exception]}, Retry(), 2),
    "the default category is listed": ({"retries": 1, "retry_on": ["transient"]}, Retry(), 2),
    "a member of its group is listed": (OTHERS, ExceptionGroup("", [Retry(), ConnectionError()]), 2),
    "a category that is not listed": (OTHERS, Retry(category="busy"), 1),
    "given up on purpose": (OTHERS | {"give_up_on": [Retry]}, Retry(), 1),
    "another error": (OTHERS, KeyError(), 1),
    "beside a fatal error": (OTHERS, ExceptionGroup("", [Retry(), Fatal()]), 1),
    "no retry is left": (OTHERS | {"retries": 0}, Retry(), 1),
}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("place", ["handler", "step", "sync_handler", "sync_step"])
async def test_a_retry_without_a_category_is_retried(ff, sim, place, name):
    (options, error, tries), calls = CASES[name], []

    def archive() -> None:
        calls.append(1)
        raise error

    @ff.handler(**options)
    async def handler() -> None:
        archive()

    @ff.handler
    async def step(task: Task) -> None:
        await task.with_options(**options).step("archive", archive)

    @ff.handler
    def sync_step(task: SyncTask) -> None:
        task.with_options(**options).step("archive", archive)

    ff.handler(name="sync_handler", **options)(archive)
    await (await ff.submit(place)).wait()
    assert (len(calls), sim.warnings) == (tries, [])


@pytest.mark.parametrize("in_step", [False, True])
async def test_an_earlier_run_keeps_to_its_list(ff, simulating, in_step):
    calls = []

    def archive() -> None:
        calls.append(1)
        raise Retry

    @ff.handler(**({} if in_step else OTHERS))
    async def work(task: Task) -> None:
        await task.sleep(1)
        await task.with_options(**(OTHERS if in_step else {})).step(archive)

    async with upgraded(simulating, ff, work) as (_, run):
        await run.wait()
    assert calls == [1]
