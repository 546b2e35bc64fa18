"""The short form of ``make overtaking``."""

import pytest

from tests.distance.overtaking import run


@pytest.mark.slow
async def test_a_command_that_is_overtaken_answers_as_before_or_after_the_other():
    tally = await run("suite", cases=5)
    assert not tally.faults
    assert tally.interleavings > 200
