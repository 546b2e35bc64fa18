from collections import Counter

import pytest

from tests.task.matching.retries.programs import BACKOFF_S, world


@pytest.fixture(autouse=True)
def fresh_world(did):
    world.did, world.outages, world.tries, world.failures = did, Counter(), Counter(), 0


@pytest.fixture
def start(ff, sim):
    """Register and submit a handler. An effect fails as often as it is named among the outages."""

    async def start(handler, *outages, **options):
        world.sim, world.outages = sim, Counter(outages)
        return await ff.submit(ff.handler(**{"retries": 3, "backoff": BACKOFF_S} | options)(handler))

    return start


@pytest.fixture
def finish(sim, start):
    """As ``start``, and check that the run meets all outages and reaches a state."""

    async def finish(handler, *outages, state="completed", **options):
        run = await start(handler, *outages, **options)
        await sim.advance(6 * BACKOFF_S)
        assert (await run.state(), world.failures) == (state, len(outages))
        return run

    return finish
