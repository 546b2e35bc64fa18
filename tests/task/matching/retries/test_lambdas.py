"""A retry tells lambdas apart by their constants, however Python has compiled those."""

import pytest

from flowfabric import Task
from tests.task.matching.retries.programs import act, work


def report(subject, value, *details):
    act(f"{subject}: {value}")


@pytest.mark.parametrize(
    ("on_failure", "on_success", "reports"),
    [
        (lambda: report("ok", False), lambda: report("ok", True), ["ok: False", "ok: True"]),
        (lambda: report("error", -1), lambda: report("error", None), ["error: -1", "error: None"]),
        (lambda: report("is", True, "x"), lambda: report("is", "x", True), ["is: True", "is: x"]),
        (lambda: report("seen", True), lambda: report("seen", True), ["seen: True"]),
    ],
)
async def test_a_lambda_with_another_constant_is_another_call(finish, did, on_failure, on_success, reports):
    async def job(task: Task):
        try:
            await task.step("work", work, "a")
        except ConnectionError:
            await task.step("report", on_failure)
            raise
        await task.step("report", on_success)

    await finish(job, "work a")
    assert [effect for effect in did if effect != "work a"] == reports
