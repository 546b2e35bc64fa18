"""A ``Retry`` without a category that ``retry_on`` stops causes a warning."""

import pytest

from flowfabric import Fatal, Retry, SyncTask, Task


class Busy(Retry):
    pass


OTHERS = {"retries": 1, "retry_on": [ConnectionError]}
CASES = {
    "not listed": (OTHERS, Retry(after=1), 1, True),
    "a subclass": (OTHERS, Busy(), 1, True),
    "in a group": (OTHERS, ExceptionGroup("", [Retry(), KeyError()]), 1, True),
    "no list": ({"retries": 1}, Retry(), 2, False),
    "the class is listed": ({"retries": 1, "retry_on": [ConnectionError, Retry]}, Retry(), 2, False),
    "the subclass is listed": ({"retries": 1, "retry_on": [Busy]}, Busy(), 2, False),
    "a base is listed": ({"retries": 1, "retry_on": [Exception]}, Retry(), 2, False),
    "the default category is listed": ({"retries": 1, "retry_on": ["transient"]}, Retry(), 2, False),
    "a member of its group is listed": (OTHERS, ExceptionGroup("", [Retry(), ConnectionError()]), 2, False),
    "a category that is not listed": (OTHERS, Retry(category="busy"), 1, False),
    "given up on purpose": (OTHERS | {"give_up_on": [Retry]}, Retry(), 1, False),
    "another error": (OTHERS, KeyError(), 1, False),
    "beside a fatal error": (OTHERS, ExceptionGroup("", [Retry(), Fatal()]), 1, False),
    "no retry is left": (OTHERS | {"retries": 0}, Retry(), 1, False),
}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("place", ["handler", "step", "sync_handler", "sync_step"])
async def test_only_a_retry_that_the_list_stops_is_reported(ff, sim, place, name):
    (options, error, tries, is_reported), calls = CASES[name], []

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
    assert (len(calls), [one.code for one in sim.warnings]) == (tries, ["retry_not_listed"] * is_reported)


@pytest.mark.parametrize("retry_on", [None, [Retry]])
async def test_a_step_may_leave_a_retry_to_its_handler(ff, sim, retry_on):
    errors = [Retry(after=3_600)]

    def archive() -> None:
        if errors:
            raise errors.pop()

    @ff.handler(retries=1, retry_on=retry_on)
    async def work(task: Task) -> None:
        await task.with_options(**OTHERS).step("archive", archive)

    await (await ff.submit(work)).result()
    assert sim.warnings == []
