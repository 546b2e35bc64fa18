"""Schedules run the times that a model predicts, through any outage. The long form runs many more."""

import pytest

from tests.campaigns.schedules.outages import CASES, History
from tests.support.simulations import on

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("number", range(len(CASES)), ids=["-".join(case) for case in CASES])
async def test_a_schedule_agrees_with_the_model(number):
    history = History(1, number)
    assert await history.play() == [], str(history)


@on("sqlite", "postgres", "valkey", "cluster")
@pytest.mark.parametrize(
    "case", [("latest", "skip", "retry"), ("all", "skip", "lock"), ("none", "queue", "nothing")], ids="-".join
)
async def test_a_schedule_agrees_with_the_model_on_any_store(sim_url, case):
    history = History(2, CASES.index(case))
    assert await history.play(sim_url) == [], str(history)
