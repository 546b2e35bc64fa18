"""Corrected, forked, merged and deleted runs stay consistent. The long form runs many more."""

import pytest

from tests.campaigns.histories.history import History
from tests.support.simulations import on

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("number", range(20))
async def test_a_random_history_breaks_no_promise(number):
    history = History(1, number)
    assert await history.play() == [], str(history)


@on("sqlite", "postgres", "valkey", "cluster")
@pytest.mark.parametrize("number", range(2))
async def test_a_random_history_breaks_no_promise_on_any_store(sim_backend, sim_url, number):
    history = History(sim_backend, number)
    assert await history.play(sim_url) == [], str(history)
