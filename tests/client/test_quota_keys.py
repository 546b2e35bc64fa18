"""Quotas by key, and the window of idempotency keys."""

import asyncio
import math
from datetime import timedelta

import pytest

from flowfabric import FlowFabric, Task, errors
from flowfabric.contracts import ExplainExecutionArgs
from tests.support.simulations import START, everywhere

NAMES = [key + number for number in "012345" for key in "ab"]


@pytest.fixture
def seen(ff):
    """Each beginning and each end of the handler ``load``, whose key is the first letter of its input."""
    names = []

    @ff.handler(quota="q", quota_key=lambda name: name[0])
    async def load(task: Task, name: str) -> None:
        names.append(name)
        await task.progress(50)
        names.append(name)

    return names


def assert_one_at_a_time_in_order(seen):
    assert sorted(seen, key=lambda name: name[0]) == sorted(NAMES * 2)


@everywhere
async def test_the_work_of_a_key_runs_in_the_order_of_its_submission(ff, seen, sim):
    await ff.create_quota("q", max_concurrent=1)
    await ff.submit_many("load", NAMES)
    await sim.settle()
    assert_one_at_a_time_in_order(seen)


async def test_a_full_key_delays_no_other_and_is_explained(ff, seen, sim):
    quota = await ff.create_quota("q", max_requests=2)
    *_, last = await ff.submit_many("load", ["a0", "a1", "a2"])
    await ff.submit("load", "a3", quota_key="other")
    await sim.settle()
    assert set(seen) == {"a0", "a1", "a3"}
    explanation = await sim.engine.execute(ExplainExecutionArgs(execution_id=last.execution_id))
    assert "'a' has used its 2 starts a minute. The next is free in 60 seconds" in explanation.sentence
    assert [(one.key, one.begun, one.waiting) for one in await quota.busiest_keys()] == [
        ("a", 2, 1),
        ("other", 1, 0),
    ]
    await sim.advance(600)
    assert (await last.state(), await quota.busiest_keys()) == ("completed", ())


@pytest.mark.parametrize(
    ("window", "later", "is_found"),
    [(0, 0, False), (60, 59, True), (60, 60, False), (math.inf, timedelta(days=900), True)],
)
async def test_the_window_of_a_key_counts_from_the_end(ff, sim, window, later, is_found):
    ff.handler(name="nap")(lambda task: task.sleep(600))
    await (await ff.submit("nap", idempotency_key="k", key_window=window)).result()
    await sim.advance(later)
    assert (await ff.submit("nap", idempotency_key="k", key_window=window)).duplicate == is_found


@pytest.mark.slow
async def test_members_of_a_flow_keep_that_order(ff, seen, sim):
    await ff.create_quota("q", max_concurrent=1)
    flow = ff.flow("all")
    for name in NAMES:
        flow.add("load", name)
    await ff.submit_flow(flow)
    await sim.settle()
    assert_one_at_a_time_in_order(seen)


@pytest.mark.slow
async def test_children_keep_that_order(ff, seen, sim):
    @ff.handler
    async def parent(task: Task) -> None:
        await task.map("load", NAMES)

    await ff.create_quota("q", max_concurrent=1)
    await (await ff.submit(parent)).result()
    assert_one_at_a_time_in_order(seen)


async def test_priority_comes_before_submission(ff, seen, sim):
    await ff.create_quota("q", max_requests=1)
    for name, priority in (("a0", 0), ("a1", 0), ("a2", 1)):
        await ff.submit("load", name, priority=priority)
        await sim.settle()
    await sim.advance(120)
    assert seen[::2] == ["a0", "a2", "a1"]


@pytest.mark.slow
async def test_a_backlog_of_one_key_that_no_single_claim_gets_through_delays_no_other(ff, seen, sim):
    await ff.create_quota("q", max_requests=1)
    await ff.pause_lane("default")
    await ff.submit_many("load", ["a"] * 1_700, priority=1)
    await ff.submit("load", "b")
    await ff.resume_lane("default")
    await sim.settle()
    assert set(seen) == {"a", "b"}


@pytest.mark.slow
async def test_an_execution_that_resumes_needs_a_slot_but_no_room_in_the_rate_window(ff, sim):
    @ff.handler(quota="q", quota_key=lambda _: 7)
    async def nap(task: Task) -> float:
        await task.sleep(10)
        return (sim.now - START).total_seconds()

    await ff.create_quota("q", max_requests=3, max_concurrent=1)
    assert [await run.result() for run in await ff.submit_many(nap, [None] * 4)] == [10, 10, 10, 70]


async def test_a_key_counts_under_the_quota_of_a_handler_that_the_submitter_lacks(ff, seen, simulating):
    submitter = FlowFabric()
    async with simulating(submitter) as sim:
        await submitter.create_quota("q", max_requests=1)
        for name, key in (("a0", "k"), ("a1", "k"), ("a2", None)):
            await submitter.submit("load", name, quota_key=key)
        await sim.deploy(ff)
        await sim.settle()
    assert set(seen) == {"a0", "a2"}


async def test_the_work_of_a_key_goes_on_after_its_worker_died(ff, sim):
    @ff.handler(quota="q", quota_key=lambda _: "k")
    async def fragile(task: Task) -> int:
        if not task.attempt:
            await sim.crash()
        return task.attempt

    await ff.create_quota("q", max_concurrent=1)
    assert [await run.result() for run in await ff.submit_many(fragile, [None] * 2)] == [1, 1]


@pytest.mark.central
@pytest.mark.parametrize(
    "options",
    [
        {"quota_key": "no quota"},
        {"quota_key": 7},
        {"key_window": 0},
        {"key_window": -1, "idempotency_key": "k"},
    ],
)
async def test_an_option_that_could_have_no_effect_is_refused(ff, sim, options):
    with pytest.raises(errors.InvalidInput):
        await ff.submit(ff.handler(name="plain")(lambda: None), **options)
    assert await ff.runs().count() == 0


@everywhere
async def test_of_many_submissions_at_once_without_a_window_one_runs(ff, sim):
    runs = await asyncio.gather(*(ff.submit("sync", idempotency_key="k", key_window=0) for _ in range(8)))
    assert len({run.execution_id for run in runs}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "a"])
@pytest.mark.parametrize("limits", [[2], [0], [5, 2], [2, 5], [2, 10, 1]], ids=str)
@pytest.mark.parametrize(("expired", "recent"), [(0, 10), (4, 6)])
async def test_a_rate_that_is_lowered_and_restored_still_counts_its_starts(
    ff, sim, *, key, limits, expired, recent
):
    started = []

    @ff.handler(quota="q")
    async def job(number: int) -> None:
        started.append(number)

    quota = await ff.create_quota("q", max_requests=10, per=3_600)
    for count, pause in ((expired, 3_601), (recent, 1)):
        for number in range(count):
            await ff.submit(job, number, quota_key=key)
        await sim.advance(pause)
    for limit in limits:
        await quota.change_limits(max_requests=limit)
        await sim.advance(20)
    await quota.remove_overrides()
    started.clear()
    for number in range(12):
        await ff.submit(job, number, quota_key=key)
    await sim.advance(600)
    assert len(started) == 10 - recent
    await sim.advance(2_980)
    assert len(started) == 10


@pytest.fixture
def starts(ff, sim):
    """Submit runs under the quota ``q``, and return how many runs start within three minutes."""
    started = []

    @ff.handler(quota="q")
    async def job(number: int) -> None:
        started.append(number)

    async def starts(count, key=None):
        started.clear()
        for number in range(count):
            await ff.submit("job", number, quota_key=key)
        await sim.advance(180)
        return len(started)

    return starts


@pytest.mark.slow
@everywhere
async def test_a_key_keeps_its_window_while_its_rate_is_lifted(ff, starts):
    quota = await ff.create_quota("q", max_requests=10, per=3_600)
    assert await starts(10, "a") == 10
    await quota.change_limits(max_requests=None)
    assert await starts(1, "a") == 1
    await quota.remove_overrides()
    assert await starts(5, "a") == 0


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize("key", [None, "a"])
async def test_an_overridden_rate_that_is_removed_and_set_again_keeps_its_starts(ff, starts, key):
    quota = await ff.create_quota("q", max_concurrent=50)
    await quota.change_limits(max_requests=10, per=3_600)
    assert await starts(10, key) == 10
    await quota.remove_overrides()
    assert await starts(1, key) == 1
    await quota.change_limits(max_requests=10, per=3_600)
    assert await starts(5, key) == 0


@pytest.mark.slow
async def test_a_lowered_rate_keeps_the_starts_since_the_clock_was_set_back(ff, sim, starts):
    quota = await ff.create_quota("q", max_requests=10, per=3_600)
    await starts(10)
    sim._clock.now_ms -= 86_400_000
    assert await starts(5) == 5
    await quota.change_limits(max_requests=5)
    assert await starts(5) == 0
