"""A deployment does not move an event in front of the results that the handler had received before it."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.testing import simulate
from tests.reruns.shops import (
    ADDITIONS,
    REPORTS,
    before_task,
    every_coupon,
    every_shape,
    in_gather,
    in_task,
    inline,
    nothing,
    price_after,
    shop,
    two_notes,
)
from tests.support.simulations import also_served

pytestmark = pytest.mark.slow


@every_shape
@every_coupon
@pytest.mark.parametrize("call", ADDITIONS)
async def test_an_added_call_keeps_the_order(shape, coupon, call):
    effects = []
    assert (
        await price_after(shop(effects, shape), shop(effects, shape, ADDITIONS[call]), coupon=coupon) == 100
    )
    assert effects == ["quote", "charge 100"]


@every_shape
@every_coupon
@pytest.mark.parametrize("call", ["note", "two notes", "tags", "progress", "emit", "now"])
async def test_a_removed_report_keeps_the_order(shape, coupon, call):
    effects = []
    assert await price_after(shop(effects, shape, REPORTS[call]), shop(effects, shape), coupon=coupon) == 100
    assert effects == ["quote", "charge 100"]


@every_shape
@every_coupon
@pytest.mark.parametrize("first", [nothing, two_notes])
async def test_a_reverted_rename_keeps_the_order(shape, coupon, first):
    old = shop(effects := [], shape)
    assert await price_after(old, shop(effects, shape, first, "estimate"), old, coupon=coupon) == 100
    assert effects == ["quote", "charge 100"]


@every_coupon
@pytest.mark.parametrize("shapes", [(in_task, before_task), (inline, in_gather), (in_gather, inline)])
async def test_a_reverted_move_to_another_branch_keeps_the_order(shapes, coupon):
    old = shop(effects := [], shapes[0])
    assert await price_after(old, shop(effects, shapes[1]), old, coupon=coupon) == 100
    assert effects == ["quote", "charge 100"]


@every_shape
@pytest.mark.parametrize("call", REPORTS)
async def test_a_rollback_keeps_the_order_after_an_added_call(shape, call):
    old = shop(effects := [], shape)
    async with simulate(old) as sim:
        run = await old.submit("order")
        await sim.settle()
        await run.signal("coupon")
        await sim.settle()
        await sim.deploy(shop(effects, shape, REPORTS[call]))
        await run.cancel()
        await sim.advance(10)
    assert effects == ["quote", "charge 100", "refund 100"]


async def packing(task):
    await task.step("pack", str)
    await task.note(stage="packed")
    await task.sleep(150)


async def retrying(task):
    with suppress(ValueError):
        await task.with_options(retries=1, backoff=150).step("pack", int, "")


async def waiting(task):
    with suppress(TimeoutError):
        await task.wait_for_signal("never", timeout=150)


STAGES = {
    "step": lambda task: task.step("pack", task.sleep, 150),
    "sleep": lambda task: task.sleep(150),
    "signal": lambda task: task.race(task.wait_for_signal("never"), task.sleep(150)),
    "group": lambda task: task.gather(task.sleep(150), task.step("pack", str)),
    "same note": packing,
    "retried step": retrying,
    "wait": waiting,
    "wait without timeout": lambda task: task.wait_for_signal("done"),
}


@every_coupon
@pytest.mark.parametrize("shape", [inline, in_task, before_task, in_gather])
@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize("call", ["note", "progress"])
async def test_the_code_after_an_added_call_sees_no_later_event(shape, coupon, stage, call):
    def app(first):
        ff = FlowFabric(strict=True)

        @ff.handler(name="order")
        async def order(task: Task) -> int:
            coupons = []

            async def listen():
                while True:
                    coupons.append(await task.wait_for_signal("coupon"))

            async def work():
                price = 50 if coupons else 100
                await STAGES[stage](task)
                return price

            async with asyncio.TaskGroup() as group:
                listener = group.create_task(listen())
                price = await shape(task, group, first, work)
                listener.cancel()
            return price

        return ff

    new = REPORTS[call]
    assert await price_after(app(nothing), app(new), app(new), coupon=coupon) == 100


async def test_a_run_that_is_held_back_is_not_reported_as_completing(caplog):
    def app(name):
        ff = FlowFabric(strict=True)

        @ff.handler(name="order")
        async def order(task: Task) -> int:
            with suppress(BaseException):
                await task.step(name, int)
                await task.sleep(100)
            return 100

        return ff

    old = app("quote")
    assert await price_after(old, app("estimate"), old, coupon="none") == 100
    assert "is held back" in caplog.text
    assert "is completing" not in caplog.text


async def note_with_a_later_one_s_name(task, is_new):
    paid = []

    async def pay():
        if is_new:
            await task.note(stage="starting")
        price = 50 if paid else 100
        paid.append(await task.step("charge", int, price))
        await task.note(stage="paid")
        return price

    return await task.gather(pay(), pay())


async def pool_with_a_first_note(task, is_new):
    queue, shipped = list(range(6)), []

    async def ship(number):
        if is_new:
            await task.note(stage="starting")
        while queue:
            item = queue.pop(0)
            shipped.append((item, await task.step("ship", int, item)))
            if item % 3 == number:
                await task.note(stage="shipping")

    await task.gather(ship(0), ship(1))
    return shipped


async def note_before_a_note_and_progress(task, is_new):
    log = []

    async def pay(number):
        if is_new:
            await task.note(stage="starting")
        await task.step("charge", int)
        await task.note(stage="paid")
        await task.progress(50)
        log.append(f"paid {number}")
        log.append(await task.step("ship", str, number))

    await task.gather(pay(0), pay(1))
    return log


async def note_before_a_reading_and_a_note(task, is_new):
    async def stamp():
        if is_new:
            await task.note(stage="starting")
        now = await task.now()
        await task.note(stage="stamped")
        return now

    return await task.gather(stamp(), stamp())


async def step_before_a_reading(task, is_new):
    async def pack():
        await task.step("pack", int)
        if is_new:
            await task.step("label", asyncio.sleep, 0.01)

    await task.gather(pack(), task.step("charge", int))
    return await task.now()


@pytest.mark.parametrize(
    "body",
    [
        note_with_a_later_one_s_name,
        pool_with_a_first_note,
        note_before_a_note_and_progress,
        step_before_a_reading,
        note_before_a_reading_and_a_note,
    ],
)
async def test_every_later_rerun_sees_the_first_run_s_values(body):
    seen = []

    def app(is_new):
        ff = FlowFabric(strict=True)

        @ff.handler(name="order")
        async def order(task: Task) -> int:
            seen.append(await body(task, is_new))
            for _ in range(3):
                await task.sleep(100)
            return 100

        return ff

    assert await price_after(app(False), app(True), app(True), coupon="none") == 100
    assert seen == [seen[0]] * 4


@pytest.mark.parametrize("interruption", ["sleep", "crash"])
async def test_new_notes_do_not_starve_a_step(ff, sim, interruption):
    crashes = [sim.crash] if interruption == "crash" else []

    @ff.handler
    async def order(task: Task) -> bool:
        await (task.sleep(25) if interruption == "sleep" else task.step("begin", int))
        if crashes:
            await crashes.pop()()
        assert task.notes == {}
        async with asyncio.TaskGroup() as group:
            packing = group.create_task(task.step("pack", int))
            for _ in range(20):
                await task.note(stage="packing")
            return packing.done()

    assert await (await ff.submit(order)).result()


async def test_a_waiting_reservation_does_not_overtake_a_timer_after_an_outage(ff, sim):
    @ff.handler(budgets=["minute"])
    async def order(task: Task) -> str | None:
        async def spend():
            async with task.reserve(tokens=6):
                return "spent"

        await task.report_usage(tokens=6)
        return await task.race(spend(), task.sleep(30))

    await ff.create_budget("minute", hard={"tokens": 10}, reset_every=60, on_hard_limit="pause")
    run = await ff.submit(order)
    await sim.advance(1)
    await sim.outage(100)
    assert await run.result() is None


@also_served
@every_coupon
async def test_an_added_note_keeps_the_order_on_every_store(simulating, coupon):
    old, new = shop(effects := [], in_task), shop(effects, in_task, two_notes)
    assert await price_after(old, new, coupon=coupon, simulating=simulating) == 100
    assert effects == ["quote", "charge 100"]
