"""A call in an ``except`` or ``finally`` block runs again only if it has something new to say."""

import enum
import traceback

import pytest

from flowfabric import Task
from tests.task.matching.retries.programs import (
    BACKOFF_S,
    act,
    cases,
    crash_once,
    in_finally,
    mark,
    now,
    save,
    work,
)


class Status(enum.Enum):
    FAILED = "failed"
    DONE = "done"


class DeclinedError(Exception):
    pass


async def test_a_cleanup_runs_again_if_its_closures_list_has_grown(finish, did):
    async def job(task: Task):
        done = []
        try:
            for item in "abc":
                await task.step("work", work, item)
                done.append(item)
        finally:
            await task.step("save", lambda: save(done))

    await finish(job, "work b")
    assert did == ["work a", "save a", "work b", "work c", "save abc"]


async def test_a_cleanup_runs_again_if_its_closure_has_another_enum_member(finish, did):
    async def job(task: Task):
        status = Status.FAILED
        try:
            await task.step("job", act, "job")
            status = Status.DONE
        finally:
            await task.step("status", lambda: act(status.value))

    await finish(job, "job")
    assert did == ["failed", "job", "done"]


@cases(("describe", "no_error"), {"text": (str, ""), "traceback": (lambda _: traceback.format_exc(), None)})
async def test_a_cleanup_that_stored_an_error_runs_again_to_clear_it(finish, did, describe, no_error):
    async def job(task: Task):
        problem = no_error
        try:
            await task.step("job", act, "job")
        except ConnectionError as error:
            problem = describe(error)
            raise
        finally:
            await task.step("store error", act, problem)

    await finish(job, "job")
    assert "job is down" in did[0]
    assert did[1:] == ["job", no_error]


@cases(
    ("failure", "success", "ending"),
    {
        "texts with times": (lambda: f"{now()} shipping failed", lambda: f"{now()} shipped", "shipped"),
        "a time or none": (now, lambda: None, "None"),
    },
)
async def test_a_varying_record_of_the_failure_does_not_stand_for_the_success(
    finish, did, failure, success, ending
):
    async def job(task: Task):
        try:
            await task.step("job", act, "job")
        except ConnectionError:
            await task.step("history", act, failure())
            raise
        await task.step("history", act, success())

    await finish(job, "job")
    assert did[1:-1] == ["job"]
    assert str(did[-1]).endswith(ending)


async def test_another_kind_of_failure_gets_its_own_status(finish, did):
    def charge():
        act("connect")
        raise DeclinedError

    async def job(task: Task):
        try:
            await task.step("charge", charge)
        except DeclinedError:
            await task.step("status", act, "declined")
            raise
        except ConnectionError:
            await task.step("status", act, "retrying")
            raise

    await finish(job, "connect", retry_on=[ConnectionError], state="failed")
    assert did == ["retrying", "connect", "declined"]


@pytest.mark.slow
async def test_the_last_attempt_gets_its_own_status(finish, did):
    async def job(task: Task):
        try:
            await task.step("job", act, "job")
        except ConnectionError:
            await task.step("status", act, "failed" if task.attempt == 2 else "retrying")
            raise

    await finish(job, *["job"] * 3, retries=2, state="failed")
    assert did == ["retrying", "failed"]


async def test_a_cleanup_inside_a_retried_step_runs_once(finish, did):
    async def job(task: Task):
        async def outer():
            await task.step("open", act, "open")
            await in_finally(task, lambda: task.step("close", act, "close"))

        await task.with_options(retries=2, backoff=BACKOFF_S).step("outer", outer)

    await finish(job, "job", retries=0)
    assert did == ["open", "close", "job"]


@pytest.mark.slow
async def test_a_crash_between_two_cleanups_repeats_neither(finish, did):
    async def mark_or_crash(item):
        if item == "b":
            await crash_once()
        mark(item)

    async def job(task: Task):
        try:
            await task.step("job", act, "job")
        finally:
            for item in "ab":
                await task.step("mark", mark_or_crash, item)

    await finish(job, "job")
    assert sorted(did) == ["job", "mark a", "mark b"]
