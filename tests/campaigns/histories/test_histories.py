"""Corrected, forked, merged and deleted runs stay consistent. The long form runs many more."""

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.testing import simulate
from tests.campaigns.histories.history import Fault, History
from tests.support.simulations import dealt

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("number", range(20))
async def test_a_random_history_breaks_no_promise(number):
    history = History(1, number)
    assert await history.play() == [], str(history)


@dealt("number", range(4), in_memory=False)
async def test_a_random_history_breaks_no_promise_on_any_store(sim_backend, sim_url, number):
    history = History(sim_backend, number)
    assert await history.play(sim_url) == [], str(history)


@pytest.mark.parametrize("changed", [None, "lane", "worker"])
async def test_a_refusal_is_blamed_for_its_own_writes_and_not_for_a_heartbeat(changed):
    history = History(1, 0)

    async def refuse():
        await history.sim._worker.worker._registration.test_store()
        if changed == "lane":
            await history.ff.pause_lane("default")
        elif changed == "worker":
            await history.sim.engine.execute(replace(history.sim._worker.registration, concurrency=1))
        raise errors.ReplayNotAllowed("no")

    async with simulate(history.ff) as history.sim:
        with pytest.raises(Fault, match="has changed the store") if changed else nullcontext():
            await history._attempt("refuse", refuse)
