"""The delay that an error requests, before a step's next try and before a handler's next attempt."""

import math
from datetime import timedelta
from types import SimpleNamespace

import pytest

from flowfabric import ExponentialBackoff, Retry, Task
from flowfabric.task.calls.backoff import hint_ms
from tests.support.simulations import START

NOW_MS = round(START.timestamp() * 1_000)


def too_many(retry_after):
    error = OSError("too many requests")
    error.response = SimpleNamespace(headers={"Age": "5", "Retry-After": retry_after})
    return error


def caused(error, cause):
    error.__cause__ = cause
    return error


def with_after(retry, after):
    retry.after = after
    return retry


@pytest.mark.central
@pytest.mark.parametrize("level", ["step", "handler"])
async def test_the_header_of_an_errors_cause_delays_the_retry(ff, sim, did, level):
    options = {"retries": 1, "backoff": 7}

    def ask():
        did.append(sim.now)
        raise LookupError from too_many("120")

    @ff.handler(**options if level == "handler" else {})
    async def job(task: Task):
        await task.with_options(**options if level == "step" else {}).step("ask", ask)

    await (await ff.submit(job)).wait()
    assert round((did[1] - did[0]).total_seconds()) == 120


@pytest.mark.central
@pytest.mark.parametrize(("error", "seconds"), [(too_many("45"), [45, 60]), (Retry(after=5), [5, 5])])
async def test_only_a_retry_error_shortens_the_backoff_of_a_handler(ff, sim, did, error, seconds):
    @ff.handler(retries=2, backoff=ExponentialBackoff(initial_delay_ms=30_000, jitter=False))
    async def job():
        did.append(sim.now)
        raise error

    await (await ff.submit(job)).wait()
    assert [round((did[n + 1] - did[n]).total_seconds()) for n in range(2)] == seconds


def test_a_retry_error_precedes_a_header_and_an_errors_own_header_precedes_its_causes():
    assert hint_ms(caused(Retry(after=3), too_many("9")), NOW_MS) == 3_000
    assert hint_ms(caused(too_many("3"), too_many("9")), NOW_MS) == 3_000
    assert hint_ms(caused(Retry(), too_many("9")), NOW_MS) == 9_000


def test_a_group_requests_the_first_delay_of_its_members():
    group = ExceptionGroup("", [OSError(), Retry(), Retry(after=3), Retry(after=9)])
    assert hint_ms(group, NOW_MS) == 3_000


def test_a_header_requests_between_no_delay_and_30_days():
    delays = [hint_ms(too_many(text), NOW_MS) for text in ("0", "9999999", "inf")]
    assert delays == [0, 30 * 86_400_000, None]


def test_a_headers_date_is_in_utc_unless_it_names_a_zone():
    assert hint_ms(too_many("Mon Jan  4 12:01:00 2027"), NOW_MS) == 60_000
    assert hint_ms(too_many("Mon, 04 Jan 2027 14:01:00 +0200"), NOW_MS) == 60_000


def test_a_delay_that_is_assigned_later_counts_unless_it_is_not_a_time():
    for after in (60, timedelta(minutes=1), START + timedelta(minutes=1)):
        assert hint_ms(with_after(Retry(), after), NOW_MS) == 60_000
        assert hint_ms(with_after(Retry(after=after), str(after)), NOW_MS) == 60_000
        assert hint_ms(with_after(Retry(after=after), math.nan), NOW_MS) == 60_000


@pytest.mark.parametrize("retries", [0, 1])
async def test_an_error_whose_response_was_not_stored_is_not_read_for_a_retry(ff, sim, retries):
    sent = []

    def send():
        sent.append(error := ConnectionError("refused"))
        error.response = (line for line in ())
        raise error

    async def send_and_wait(task):
        try:
            await task.step(send)
        except ConnectionError:
            await task.sleep(100)
            raise

    @ff.handler(retries=retries)
    async def work(task: Task):
        await task.with_options(retries=retries).step(send_and_wait, task)

    run = await ff.submit(work)
    for _ in range(10):
        await sim.advance(60)
        await sim.crash()
    assert (await run.state(), len(sent)) == ("failed", (retries + 1) ** 2)
