"""A call that one deployment removes and another restores returns at its original place among the events."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.testing import simulate
from tests.reruns.shops import (
    ADDITIONS,
    SHAPES,
    before_task,
    every_coupon,
    in_task,
    nothing,
    price_after,
    shop,
)
from tests.support.simulations import also_served

pytestmark = pytest.mark.slow


async def two_steps(task):
    await task.step("audit", str)
    await task.step("archive", str)


CALLS = {
    "step": lambda task: task.step("audit", str),
    "two steps": two_steps,
    "child": lambda task: task.call("audit"),
    "map": lambda task: task.map(str, [1, 2]),
}


@pytest.mark.parametrize("shape", [shape for shape in SHAPES if shape is not before_task])
@every_coupon
@pytest.mark.parametrize("call", CALLS)
async def test_a_restored_call_keeps_the_order(shape, coupon, call):
    old = shop(effects := [], shape, CALLS[call])
    assert await price_after(old, shop(effects, shape), old, coupon=coupon) == 100
    assert effects == ["quote", "charge 100"]


@pytest.mark.parametrize("call", CALLS)
async def test_a_timer_that_overtakes_a_removed_call_holds_the_restored_code_back(call):
    old = shop(effects := [], before_task, CALLS[call])
    async with simulate(old, strict=False) as sim:
        await old.submit("order")
        for app in (shop(effects, before_task), old):
            await sim.deploy(app)
            await sim.advance(110)
        assert await old.runs(held_back=True).count() == 1
    assert effects == ["quote", "charge 100"]


async def signal_states(removed, signal_at, *, is_strict):
    """Return, for each run of the whole code, whether the signal had arrived after each of its steps."""

    def app(without, seen):
        ff = FlowFabric(strict=is_strict)

        @ff.handler(name="order")
        async def order(task: Task) -> None:
            async with asyncio.TaskGroup() as group:
                coupon, states = group.create_task(task.wait_for_signal("coupon")), []

                async def work(name):
                    if name == signal_at:
                        await ff.run(task.execution_id).signal("coupon")
                        await asyncio.wait([coupon])

                for name in "abc":
                    if name not in without:
                        await task.step(name, work, name)
                    states.append(coupon.done())
                seen.append(states)
                for _ in range(3):
                    await task.sleep(100)

        return ff

    old = app("", seen := [])
    async with simulate(old, strict=False) as sim:
        run = await old.submit("order")
        await sim.advance(1)
        if signal_at == "wait":
            await run.signal("coupon")
        await sim.deploy(app(removed, []))
        if signal_at == "deployment":
            await run.signal("coupon")
        await sim.advance(110)
        await sim.deploy(old)
        await sim.advance(400)
        assert await run.state() == "completed"
    assert len(seen) > 1
    return seen


every_removal = pytest.mark.parametrize("removed", ["a", "b", "c", "ab", "ac", "bc", "abc"])


@every_removal
@pytest.mark.parametrize("is_strict", [True, False])
@pytest.mark.parametrize("signal_at", ["a", "b", "c", "wait"])
async def test_restored_code_sees_a_signal_where_it_first_did(is_strict, removed, signal_at):
    seen = await signal_states(removed, signal_at, is_strict=is_strict)
    assert seen == [seen[0]] * len(seen)


@every_removal
async def test_a_signal_during_a_hold_follows_the_restored_steps(removed):
    seen = await signal_states(removed, "deployment", is_strict=True)
    assert seen == [[False] * 3] * len(seen)


@every_removal
async def test_an_ordinary_app_warns_of_a_removal_that_a_signal_may_overtake(removed, caplog):
    await signal_states(removed, "deployment", is_strict=False)
    assert "was recorded and was not asked for" in caplog.text


@also_served
async def test_a_restored_step_keeps_the_order_on_every_store(simulating):
    old = shop(effects := [], in_task, two_steps)
    assert await price_after(old, shop(effects, in_task), old, coupon="after", simulating=simulating) == 100
    assert effects == ["quote", "charge 100"]


async def timed_out(task):
    with suppress(TimeoutError):
        async with asyncio.timeout(5):
            await task.wait_for_signal("never")


async def raced(task):
    await task.race(task.sleep(5), task.wait_for_signal("never"))


@pytest.mark.central
@pytest.mark.parametrize("wait", [timed_out, raced])
async def test_a_restored_wait_is_cancelled_at_its_place(wait):
    def app(wait, seen):
        ff = FlowFabric()

        @ff.handler(name="order")
        async def order(task: Task) -> None:
            ended = []

            async def early():
                await wait(task)
                ended.append("early")
                await task.note(stage="waited")

            async def late():
                await task.sleep(10)
                ended.append("late")

            await task.gather(early(), late())
            seen.append(ended)
            for _ in range(2):
                await task.gather(task.step("pack", str), task.sleep(100))

        return ff

    old = app(wait, seen := [])
    async with simulate(old, strict=False) as sim:
        run = await old.submit("order")
        await sim.advance(20)
        for deployed in (app(nothing, []), old):
            await sim.deploy(deployed)
            await sim.advance(100)
        assert await run.state() == "completed"
    assert seen == [["early", "late"]] * 2


@pytest.mark.parametrize("first", ["note", "reservation"])
async def test_branches_keep_their_order_behind_an_added_sleep(first):
    seen = []

    def app(is_new):
        ff = FlowFabric(strict=False)

        @ff.handler(name="order")
        async def order(task: Task) -> None:
            packed = []

            async def pack(number):
                await ADDITIONS[first](task)
                await task.sleep(3 - number)
                packed.append(await task.step("pack", int, number))

            async with asyncio.TaskGroup() as group:
                group.create_task(task.wait_for_signal("coupon"))
                await task.step("begin", str)
                if is_new:
                    await task.sleep(20, name="added")
                await task.step("prepare", str)
                await task.gather(pack(0), pack(1))
                seen.append(packed)
                await task.sleep(100)

        return ff

    async with simulate(old := app(False), strict=False) as sim:
        run = await old.submit("order")
        await sim.advance(10)
        await run.signal("coupon")
        await sim.deploy(app(True))
        await sim.advance(200)
        assert await run.state() == "completed"
    assert seen[0] == seen[-1] == [1, 0]
