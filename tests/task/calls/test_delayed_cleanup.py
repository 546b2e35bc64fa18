"""A budget with ``per`` delays clean-up like any call, and never refuses it."""

import asyncio
from datetime import timedelta

import pytest

from flowfabric import Fatal, SyncTask, Task

pytestmark = pytest.mark.slow

POLICIES = pytest.mark.parametrize("policy", ["pause", "deny"])


class Provider:
    def __init__(self, sim):
        self.sim, self.began, self.calls = sim, sim.now, []

    async def call(self, task, name, requests=1):
        async with task.reserve(requests=requests):
            self.note(name)

    def note(self, name):
        self.calls.append((name, round((self.sim.now - self.began) / timedelta(minutes=1))))


async def rollback(task, provider):
    await task.on_rollback("release", provider.call, task, "release")
    await task.sleep(3_600)


async def child(task, provider):
    await task.on_rollback("release", task.call, provider.release)
    await task.sleep(3_600)


async def finally_block(task, provider):
    try:
        await task.sleep(3_600)
    finally:
        await task.step("release", provider.call, task, "release")


async def on_end(task, provider):
    await task.on_end("release", provider.call, task, "release")


async def failure(task, provider):
    await task.on_rollback("release", provider.call, task, "release")
    raise Fatal("no seat")


async def full_budget(ff, policy):
    budget = await ff.create_budget("airline", hard={"requests": 2}, per=60, on_hard_limit=policy)
    await budget.report({"requests": 2})


async def minutes_of_calls(provider, runs, *, cancel=True):
    for run in runs if cancel else ():
        await run.cancel()
    assert "rollback_failed" not in [(await run.wait()).failure_category for run in runs]
    return [minute for _, minute in provider.calls]


@POLICIES
@pytest.mark.parametrize("body", [rollback, child, finally_block, on_end, failure])
async def test_clean_up_waits_for_room(ff, sim, body, policy):
    provider = Provider(sim)

    @ff.handler(budgets=["airline"])
    async def release(task: Task) -> None:
        await task.step("release", provider.call, task, "release")

    @ff.handler(budgets=["airline"])
    async def trip(task: Task) -> None:
        await body(task, provider)

    provider.release = release
    await full_budget(ff, policy)
    runs = await ff.submit_many(trip, [None] * 3)
    await sim.settle()
    assert await minutes_of_calls(provider, runs, cancel=body not in (on_end, failure)) == [1, 1, 2]


@POLICIES
async def test_the_finally_step_of_a_running_handler_waits_for_room(ff, sim, policy):
    provider, running = Provider(sim), asyncio.Event()

    async def hang():
        running.set()
        await asyncio.Event().wait()

    @ff.handler(budgets=["airline"])
    async def trip(task: Task) -> None:
        await task.on_rollback("note", lambda: None)
        try:
            await task.step("hang", hang)
        finally:
            await task.step("release", provider.call, task, "release")

    await full_budget(ff, policy)
    run = await ff.submit(trip)
    await running.wait()
    assert await minutes_of_calls(provider, [run]) == [1]


async def test_the_rollback_of_a_sync_handler_waits_for_room(ff, sim):
    provider = Provider(sim)

    @ff.handler(budgets=["airline"])
    def trip(task: SyncTask) -> None:
        def undo():
            with task.reserve(requests=1):
                provider.note("release")

        task.on_rollback("release", undo)
        task.sleep(3_600)

    await full_budget(ff, "pause")
    runs = await ff.submit_many(trip, [None] * 3)
    await sim.settle()
    assert await minutes_of_calls(provider, runs) == [1, 1, 2]


async def test_a_rollback_does_not_wait_for_the_block_in_which_its_run_was_cancelled(ff, sim):
    provider = Provider(sim)

    @ff.handler(budgets=["airline"])
    async def trip(task: Task) -> None:
        await task.on_rollback("release", provider.call, task, "release")
        async with task.reserve(requests=1):
            await task.step("book", lambda: None)
            await task.sleep(3_600)

    await ff.create_budget("airline", hard={"requests": 2}, per=60)
    runs = await ff.submit_many(trip, [None] * 2)
    await sim.settle()
    assert await minutes_of_calls(provider, runs) == [1, 1]


@POLICIES
@pytest.mark.parametrize(("outer", "inner"), [(0, 3), (2, 1)], ids=["above the limit", "deadlock"])
async def test_clean_up_for_which_no_wait_can_make_room_is_counted_beyond_the_limit(
    ff, sim, policy, outer, inner
):
    provider = Provider(sim)

    async def undo(task):
        async with task.reserve(requests=outer):
            await provider.call(task, "release", inner)

    @ff.handler(budgets=["airline"])
    async def trip(task: Task) -> None:
        await task.on_rollback("release", undo, task)
        raise Fatal("no seat")

    budget = await ff.create_budget("airline", hard={"requests": 2}, per=60, on_hard_limit=policy)
    assert (await (await ff.submit(trip)).wait()).failure_category == "fatal"
    assert (provider.calls, (await budget.status()).usage) == ([("release", 0)], {"requests": 3})


async def test_clean_up_waits_for_the_end_of_a_hold(ff, sim):
    provider = Provider(sim)

    @ff.handler(budgets=["airline"])
    async def trip(task: Task) -> str:
        await task.on_end("release", provider.call, task, "release")
        return "booked"

    await (await ff.create_budget("airline", hard={"requests": 2}, per=60)).hold(120)
    assert await (await ff.submit(trip)).result() == "booked"
    assert provider.calls == [("release", 2)]
