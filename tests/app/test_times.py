"""The forms in which times can be given: ``backoff``, ``delay`` and ``deadline``."""

import time
from datetime import datetime, timedelta

import pytest

from flowfabric import Every, Task
from flowfabric.errors import InvalidInput


async def wait(task: Task) -> None:
    await task.wait_for_signal("never")


@pytest.mark.parametrize("backoff", [600, timedelta(minutes=10)])
async def test_a_span_is_a_fixed_backoff(ff, sim, backoff):
    attempts = []

    @ff.handler(retries=5, backoff=backoff)
    async def flaky() -> None:
        attempts.append(1)
        raise ConnectionError

    await ff.submit(flaky)
    await sim.advance(1_500)
    assert len(attempts) == 3


@pytest.mark.central
@pytest.mark.parametrize("deadline", [7_200, timedelta(hours=2)])
async def test_a_delay_may_be_an_instant_and_a_deadline_a_span(ff, sim, deadline):
    waiting, states = ff.handler(wait), []
    options = {"delay": sim.now + timedelta(hours=1), "deadline": deadline, "idempotency_key": "a"}
    for seconds in (3_590, 20, 3_580, 20):
        run = await ff.submit(waiting, **options)
        await sim.advance(seconds)
        states.append(await run.state())
    assert states == ["delayed", "suspended", "suspended", "expired"]


async def test_times_that_are_probably_mistakes_are_refused(ff, sim):
    waiting, naive = ff.handler(wait), datetime.fromisoformat("2027-01-01T00:00")
    for options, message in [
        ({"delay": naive}, "with a zone"),
        ({"deadline": time.time()}, "not a timestamp"),
    ]:
        with pytest.raises(InvalidInput, match=message):
            await ff.submit(waiting, **options)
    with pytest.raises(InvalidInput, match="many runs"):
        await ff.create_schedule("daily", Every(86_400), waiting, delay=sim.now)


async def test_a_delay_may_be_a_span_and_a_deadline_an_instant(ff, sim):
    run, states = await ff.submit(ff.handler(wait), delay=3_600, deadline=sim.now + timedelta(hours=2)), []
    for seconds in (3_590, 20, 3_600):
        await sim.advance(seconds)
        states.append(await run.state())
    assert states == ["delayed", "suspended", "expired"]
