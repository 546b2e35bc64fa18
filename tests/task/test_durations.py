"""The types that a task's waits accept as a duration."""

from datetime import timedelta
from decimal import Decimal
from fractions import Fraction

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.contracts.conditions import OperatorOnly
from flowfabric.testing import ManualClock, simulate


@pytest.mark.parametrize("wrong", ["3d", [3], {"days": 3}], ids=repr)
@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("duration", lambda task, value: task.sleep(value)),
        ("timeout", lambda task, value: task.wait_for_signal("go", timeout=value)),
        ("timeout", lambda task, value: task.suspend(OperatorOnly(), (), timeout=value)),
        ("expires_in", lambda task, value: task.create_waitpoint("go", expires_in=value)),
    ],
)
async def test_a_duration_of_another_type_is_a_type_error_that_names_the_argument(name, call, wrong):
    ff = FlowFabric("memory://")

    @ff.handler
    async def wait(task: Task):
        try:
            await call(task, wrong)
        except TypeError as error:
            return str(error)

    async with simulate(ff):
        assert await (await ff.submit(wait)).result() == (
            f"{name} is not valid: expected seconds or a timedelta, such as timedelta(days=3), "
            f"but got {wrong!r}."
        )


@pytest.mark.parametrize("second", [1, 1.0, True, Decimal(1), Fraction(1), timedelta(seconds=1)], ids=repr)
async def test_any_real_number_is_a_duration(second):
    ff = FlowFabric("memory://")

    @ff.handler
    async def wait(task: Task):
        began = await task.now()
        await task.sleep(second)
        return await task.now() - began

    async with simulate(ff):
        assert await (await ff.submit(wait)).result() == 1_000


def test_a_manual_clock_names_its_unit():
    with pytest.raises(TypeError, match="expected a number of milliseconds, but got '3d'"):
        ManualClock().advance("3d")
