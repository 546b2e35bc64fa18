"""A coroutine that a handler drops without ``await`` holds the run back."""

import asyncio
import gc
import warnings
from contextlib import suppress

import pytest

from flowfabric import FlowFabric, SyncTask, Task, step
from flowfabric.reruns import dropped_coroutines
from flowfabric.reruns.loop import hook_checks
from tests.support.simulations import also_served
from tests.task.slips import ending, upgraded

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


@pytest.fixture(autouse=True)
def _freed_coroutines():
    """Free a test's dropped coroutines while their warnings are ignored."""
    yield
    gc.collect()
    gc.freeze()  # as in ``no_garbage``


async def helper():
    return 1


SLIPS = {
    "'do'": lambda task, do: do("charge"),
    "'pay'": lambda task, do: task.step("pay", int),
    "task.sleep()": lambda task, do: task.sleep(60),
    "task.wait_for_approval()": lambda task, do: bool(task.wait_for_approval()),
    "task.gather()": lambda task, do: task.gather(do("a"), do("b")),
    "sleep()": lambda task, do: asyncio.sleep(1),
    "helper()": lambda task, do: [helper() for _ in range(3)],
}


@pytest.mark.parametrize("name", SLIPS)
@pytest.mark.parametrize("then", ["step", "wait", "return", "raise"])
async def test_nothing_follows_a_call_without_await(ff, sim, do, did, *, name, then):
    @ff.handler
    async def order(task: Task) -> None:
        SLIPS[name](task, do)
        if then == "raise":
            raise KeyError
        if then != "return":
            await (do("ship") if then == "step" else task.wait_for_signal("paid"))

    assert f"{name} was called without `await`" in await ending(sim, ff, await ff.submit(order), 1)
    assert did == []


@also_served
async def test_deploying_the_await_continues_the_run(ff, sim, do, did):
    @ff.handler
    async def order(task: Task) -> None:
        await do("reserve")
        do("charge")
        await do("ship")

    run, repaired = await ff.submit(order), FlowFabric()
    assert "without `await`" in await ending(sim, ff, run, 1)

    @repaired.handler(name="order")
    async def order_with_await(task: Task) -> None:
        for what in ("reserve", "charge", "ship"):
            await do(what)

    await sim.deploy(repaired)
    await run.result()
    assert did == ["reserve", "charge", "ship"]


@pytest.mark.parametrize("kind", ["returned", "kept", "in_branch", "child", "blocking"])
async def test_other_forms_of_the_slip_are_held_back(ff, sim, do, kind):
    @ff.handler
    async def returned(task: Task):
        return do("charge")

    @ff.handler
    async def kept(task: Task):
        _receipt = do("charge")

    @ff.handler
    async def in_branch(task: Task):
        async def pay():
            do("charge")

        await task.race(task.sleep(1), task.sleep(2))
        await asyncio.gather(pay(), asyncio.sleep(0))

    @ff.handler
    async def child(task: Task):
        task.call("kept")

    @ff.handler
    def blocking(task: SyncTask):
        helper()
        task.step(int)

    assert "without `await`" in await ending(sim, ff, await ff.submit(kind), 5)


@step
async def refuse() -> None:
    raise KeyError


async def awaited_after_a_wait(task, do):
    later = do("a")
    await task.sleep(1)
    await later


async def closed(task, do):
    helper().close()


async def dropped_in_a_step(task, do):
    await task.step("careless", lambda: bool(helper()))


async def left_by_a_failed_step(task, do):
    async def in_turn():
        for call in [refuse(), do("a")]:
            await call

    with suppress(KeyError):
        await in_turn()


async def left_by_a_bad_argument(task, do):
    with suppress(ValueError):
        await task.gather(do("a"), do(str(int("x"))))
    with suppress(ValueError):
        await task.gather(*[do(str(int(text))) for text in "12x"])
    with suppress(ValueError):
        await task.gather(*(do(str(int(text))) for text in "12x"))


async def in_turn(permit, call):
    async with permit:
        return await call


async def queued_at_a_timeout(task, do):
    permit = asyncio.Semaphore()
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await asyncio.gather(*(in_turn(permit, task.sleep(60)) for _ in range(3)))


async def queued_in_the_main_branch(task, do):
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await in_turn(asyncio.Semaphore(0), helper())


async def queued_in_a_failed_group(task, do):
    permit = asyncio.Semaphore()
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            for call in (refuse(), task.sleep(60), helper()):
                group.create_task(in_turn(permit, call))


async def queued_in_a_lost_race(task, do):
    await task.race(do("a"), in_turn(asyncio.Semaphore(0), helper()))
    await task.sleep(1)


async def cancelled_before_its_start(task, do):
    unwanted = asyncio.create_task(in_turn(asyncio.Lock(), helper()))
    unwanted.cancel()
    await asyncio.wait([unwanted])


async def without_time_left(task, do):
    with suppress(TimeoutError):
        await asyncio.wait_for(helper(), 0)


async def freed_by_the_collector(task, do):
    cycle = [helper()]
    cycle.append(cycle)
    del cycle
    gc.collect(0)


@pytest.mark.central
@pytest.mark.parametrize(
    "program",
    [
        queued_at_a_timeout,
        awaited_after_a_wait,
        closed,
        dropped_in_a_step,
        left_by_a_failed_step,
        left_by_a_bad_argument,
        queued_in_the_main_branch,
        queued_in_a_failed_group,
        queued_in_a_lost_race,
        cancelled_before_its_start,
        without_time_left,
        freed_by_the_collector,
    ],
)
async def test_a_correct_program_is_not_held_back(ff, sim, do, did, program):
    @ff.handler
    async def order(task: Task) -> None:
        await program(task, do)
        await do("ship")

    assert await ending(sim, ff, await ff.submit(order), 5) == "completed"


@pytest.mark.parametrize("way", ["waived", "lenient", "earlier", "without task", "cancelled"])
async def test_the_run_can_end_without_the_await(ff, simulating, do, did, way):
    @ff.handler(strict=way != "lenient")
    async def order(task: Task) -> None:
        await task.on_rollback("free", did.append, "free")
        do("charge")
        await task.sleep(60)
        await do("ship")

    @ff.handler
    async def job() -> None:
        helper()
        did.append("ship")  # Each new try of a held-back run would repeat this.

    if way == "earlier":
        async with upgraded(simulating, ff, order) as (_, run):
            await run.result()
    else:
        async with simulating(ff) as sim:
            run = await ff.submit("job" if way == "without task" else "order")
            await sim.settle()
            if way in ("waived", "cancelled"):
                await (run.waive() if way == "waived" else run.cancel())
            await run.wait()
    assert did == ["free" if way == "cancelled" else "ship"]


async def test_a_python_without_the_hook_is_reported(ff, simulating, monkeypatch):
    monkeypatch.setattr(hook_checks, "_results", {})
    monkeypatch.setattr(dropped_coroutines, "HOOK", "_another_name")
    async with simulating(ff) as sim:
        ff.handler(helper)
        assert await (await ff.submit("helper")).result() == 1
        assert [one.code for one in sim.warnings] == ["platform_unsupported"]
    assert not hasattr(warnings, "_another_name")
