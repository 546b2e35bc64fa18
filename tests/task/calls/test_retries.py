"""Retries and timeouts of single steps, and the times that errors ask for."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta

import httpx
import pytest

from flowfabric import ExponentialBackoff, Fatal, Retry, RunFailed, SyncTask, Task, errors
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.testing import simulate
from tests.support.simulations import on_each_store

NOON = datetime(2031, 3, 3, 12, tzinfo=UTC)


class Provider:
    """Raises its errors one by one, and notes the second of each call."""

    def __init__(self, *failures):
        self.failures = list(failures)
        self.seconds = []

    def __call__(self):
        self.seconds.append((self.sim.now - NOON).total_seconds())
        if self.failures:
            raise self.failures.pop(0)
        return "answer"

    async def serve(self, ff, handler):
        async with simulate(ff, now=NOON) as self.sim:
            return await (await ff.submit(handler)).result()


def too_many(retry_after):
    response = httpx.Response(429, headers={"retry-after": retry_after})
    return httpx.HTTPStatusError("too many", request=None, response=response)


def asking(ff, provider, **options):
    @ff.handler
    async def handler(task: Task):
        return await task.with_options(**options).step("ask", provider)

    return handler


async def test_the_wait_doubles_up_to_a_minute(ff):
    provider = Provider(*[OSError()] * 8)
    assert await provider.serve(ff, asking(ff, provider, retries=8)) == "answer"
    assert provider.seconds == [0, 1, 3, 7, 15, 31, 63, 123, 183]


@pytest.mark.central
@pytest.mark.parametrize(
    ("error", "second"),
    [
        (Retry(after=90), 90),
        (Retry(after=NOON + timedelta(hours=1)), 3_600),
        (Retry(after=NOON - timedelta(hours=1)), 0),
        (Retry(after=timedelta(days=99)), 30 * 86_400),
        (too_many("120"), 120),
        (too_many("Mon, 03 Mar 2031 12:05:00 GMT"), 300),
        (too_many("soon"), 7),
        (too_many("nan"), 7),
        (too_many("-1"), 7),
    ],
)
async def test_a_time_that_the_error_names_goes_before_the_backoff(ff, error, second):
    provider = Provider(error)
    await provider.serve(ff, asking(ff, provider, retries=1, backoff=7))
    assert provider.seconds == [0, second]


@pytest.mark.parametrize("error", [Fatal(), errors.BudgetExceeded(), ExceptionGroup("", [Fatal()])])
async def test_a_final_error_is_not_tried_again(ff, error):
    provider = Provider(error)
    with pytest.raises(RunFailed):
        await provider.serve(ff, asking(ff, provider, retries=3))
    assert provider.seconds == [0]


async def test_a_run_that_has_passed_its_own_limits_gets_no_other_attempt(ff):
    @ff.handler(retries=3, limits={"cents": 1})
    async def handler(task: Task):
        await task.report_usage(cents=2)

    async with simulate(ff):
        view = await (await ff.submit(handler)).wait()
    assert (view.failure_category, view.total_attempt_count) == ("budget_exceeded", 1)


@pytest.mark.realtime
async def test_the_journal_says_when_a_step_began(ff):
    @ff.handler
    async def handler(task: Task):
        await task.step("slow", asyncio.sleep, 0.03)

    async with ff, ff.worker():
        run = await ff.submit(handler)
        await run.result()
        [entry] = (await ff.engine.execute(ReadJournalArgs(execution_id=run.execution_id))).entries
    assert entry.recorded_at - entry.started_at >= 25


@pytest.mark.slow
async def test_each_attempt_and_each_replay_has_all_tries_and_a_death_uses_none(ff):
    calls = []

    async def ask():
        calls.append("ask")
        if len(calls) == 2:
            await sim.crash()
        raise OSError

    @ff.handler(retries=1)
    async def handler(task: Task):
        await task.with_options(retries=2).step("ask", ask)

    async with simulate(ff) as sim:
        run = await ff.submit(handler)
        await run.wait()
        assert len(calls) == 7
        await run.replay(keep_journal=True)
        await run.wait()
        assert len(calls) == 13


@pytest.mark.parametrize("backoff", [0, 5])
async def test_inside_of_a_retried_step_results_stay_and_tries_and_usage_count_again(ff, backoff):
    done, provider = [], Provider(*[OSError()] * 3)

    @ff.handler
    async def handler(task: Task):
        async def outer():
            await task.step("once", done.append, "once")
            await task.report_usage("team", calls=1)
            return await task.with_options(retries=1, backoff=0).step("inner", provider)

        return await task.with_options(retries=1, backoff=backoff).step("outer", outer)

    async with simulate(ff, now=NOON) as provider.sim:
        budget = await ff.create_budget("team", hard={"calls": 99})
        assert await (await ff.submit(handler)).result() == "answer"
        assert (await budget.status()).usage == {"calls": 2}
    assert done == ["once"]


async def test_a_try_that_takes_too_long_is_cancelled_and_made_again(ff):
    ends = []

    async def hang():
        try:
            await asyncio.Event().wait()
        finally:
            ends.append("cancelled")

    with pytest.raises(RunFailed, match=r"TimeoutError: .* timeout of 0\.01 s"):
        await Provider().serve(ff, asking(ff, hang, retries=1, timeout=0.01))
    assert ends == ["cancelled"] * 2


async def test_a_thread_that_takes_too_long_is_left_behind(ff):
    released = threading.Event()

    @ff.handler
    def handler(task: SyncTask):
        with pytest.raises(TimeoutError):
            task.with_options(timeout=0.01).step("hang", released.wait)
        released.set()
        task.sleep(60)
        return "went on"

    assert await Provider().serve(ff, handler) == "went on"


async def test_a_plain_handler_makes_its_tries_in_its_own_thread(ff):
    provider = Provider(OSError(), too_many("30"))

    @ff.handler
    def handler(task: SyncTask):
        thread = task.with_options(retries=2).step("ask", lambda: provider() and threading.get_ident())
        return thread == threading.get_ident()

    assert await provider.serve(ff, handler)
    assert provider.seconds == [0, 1, 31]


async def test_options_count_for_each_item_of_a_map_and_not_for_the_task_they_came_from(ff):
    provider = Provider(OSError(), OSError())

    @ff.handler
    async def handler(task: Task):
        await task.with_options(retries=1).map(lambda _: provider(), "ab")
        provider.failures.append(OSError("plain"))
        await task.step("plain", provider)

    with pytest.raises(RunFailed, match="plain"):
        await provider.serve(ff, handler)
    assert provider.seconds == [0, 0, 1, 1, 1]


async def test_a_handler_names_the_time_of_its_next_attempt_while_it_has_one(ff):
    provider = Provider(Retry(after=timedelta(days=2)), Retry(after=1))

    @ff.handler(retries=1)
    async def handler():
        provider()

    with pytest.raises(RunFailed):
        await provider.serve(ff, handler)
    assert provider.seconds == [0, 2 * 86_400]


@on_each_store
async def test_the_explanation_names_the_step_the_time_and_the_source_of_the_delay(simulating, ff):
    provider = Provider(too_many("240"))
    handler = asking(ff, provider, retries=1)
    async with simulating(ff, now=NOON) as provider.sim:
        run = await ff.submit(handler)
        await provider.sim.settle()
        sentence = (await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))).sentence
    assert all(
        part in sentence for part in ("retry the step 'ask'", "in 4 minutes", "provider asked", "too many")
    )


@pytest.mark.parametrize("options", [{"retries": -1}, {"timeout": 0}, {"backoff": "long"}, {"tries": 3}])
async def test_a_wrong_option_is_refused_before_the_step_runs(ff, options):
    provider = Provider()
    with pytest.raises(RunFailed, match=next(iter(options))):
        await provider.serve(ff, asking(ff, provider, **options))
    assert provider.seconds == []


def test_a_time_without_a_zone_is_refused():
    with pytest.raises(errors.InvalidInput, match="zone"):
        Retry(after=NOON.replace(tzinfo=None))


async def test_a_first_delay_above_the_default_maximum_is_warned_of(ff):
    cut, provider = ExponentialBackoff(initial_delay_ms=3_600_000), Provider()
    with pytest.warns(UserWarning, match="pass a larger max_delay_ms"):
        ff.handler(name="cut", backoff=cut)(lambda: None)
    ff.handler(name="short", backoff=ExponentialBackoff(max_delay_ms=100))(lambda: None)
    with pytest.warns(UserWarning, match="pass a larger max_delay_ms"):
        await provider.serve(ff, asking(ff, provider, backoff=cut))


@pytest.mark.parametrize("in_step", [True, False])
@pytest.mark.parametrize(
    ("header", "second"), [("120", 120), ("Mon, 03 Mar 2031 12:05:00 GMT", 300), ("1", 30), ("soon", 30)]
)
async def test_a_header_only_lengthens_the_backoff_of_a_handler(ff, in_step, header, second):
    provider = Provider(too_many(header))

    @ff.handler(retries=1, backoff=30)
    async def handler(task: Task):
        return await task.step("ask", provider) if in_step else provider()

    assert await provider.serve(ff, handler) == "answer"
    assert provider.seconds == [0, second]


async def test_a_rerun_during_a_backoff_does_not_shorten_it(ff):
    provider = Provider(ConnectionError())

    @ff.handler
    async def handler(task: Task):
        await asyncio.gather(task.with_options(retries=1, backoff=600).step("ask", provider), task.sleep(60))

    await provider.serve(ff, handler)
    assert provider.seconds == [0, 600]
