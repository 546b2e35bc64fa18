"""A timeout of asyncio or AnyIO around calls of ``task`` fires on time, and once."""

import asyncio
import contextlib
import time
from datetime import timedelta

import anyio
import pytest

from flowfabric import FixedBackoff, Retry, RunFailed, SignalTimeout, Task
from tests.support.simulations import also_served, exact_instants
from tests.worker.reruns import HOUR, app_of, begin


async def by_timeout(work, seconds):
    async with asyncio.timeout(seconds):
        return await work


async def by_timeout_at(work, seconds):
    async with asyncio.timeout(None) as limit:
        limit.reschedule(asyncio.get_running_loop().time() + seconds)
        return await work


async def by_wait(work, seconds):
    waited = asyncio.ensure_future(work)
    if not (await asyncio.wait([waited], timeout=seconds))[0]:
        waited.cancel()
        raise TimeoutError
    return waited.result()


async def by_shield(work, seconds):
    waited = asyncio.ensure_future(work)
    try:
        return await asyncio.wait_for(asyncio.shield(waited), seconds)
    finally:
        waited.cancel()


async def by_anyio(work, seconds):
    with anyio.fail_after(seconds):
        return await work


async def by_hand(work, seconds):
    waited = asyncio.ensure_future(work)
    asyncio.get_running_loop().call_later(seconds, waited.cancel)
    await asyncio.wait([waited])
    if waited.cancelled():
        raise TimeoutError
    return waited.result()


def hold_the_loop_clock():
    """Stop the loop's clock for one iteration, so that no real time shortens a timeout while it is set."""
    loop = asyncio.get_running_loop()
    running, now = loop.time, loop.time()
    loop.time = lambda: now
    loop.call_soon(setattr, loop, "time", running)


def refuse():
    raise Retry("later", after=9 * HOUR)


LIMITS = [by_timeout, by_timeout_at, asyncio.wait_for, by_wait, by_shield, by_anyio, by_hand]
WAITS = {
    "signal": lambda task: task.wait_for_signal("never"),
    "approval": lambda task: task.wait_for_approval(),
    "sleep": lambda task: task.sleep(9 * HOUR),
    "child": lambda task: task.call("child"),
    "backoff": lambda task: task.with_options(retries=1).step("refuse", refuse),
    "in a step": lambda task: task.step("outer", task.wait_for_approval),
    "in a group": lambda task: task.gather(task.wait_for_signal("never"), task.sleep(60)),
    "in a map": lambda task: task.map(task.wait_for_approval, ["approval"]),
}
CASES = [*((limit, "signal") for limit in LIMITS), *((by_timeout, wait) for wait in WAITS)]


@pytest.mark.parametrize(("limit", "wait"), CASES)
@exact_instants
async def test_a_timeout_around_a_durable_wait_fires_on_time_and_once(ff, sim, did, limit, wait):
    @ff.handler
    async def child(task: Task):
        await task.wait_for_signal("never")

    @ff.handler
    async def order(task: Task):
        hold_the_loop_clock()
        try:
            await limit(WAITS[wait](task), HOUR)
        except TimeoutError:
            await task.step("late", lambda: did.append(sim.now))
        await task.sleep(20 * HOUR, "rest")

    began, run = sim.now, await ff.submit(order)
    await sim.settle()
    assert not sim._worker.worker.leases
    await sim.advance(HOUR / 2)
    await sim.crash()
    await sim.advance(HOUR)
    assert (did, await sim.waits(run)) == ([began + timedelta(hours=1)], [])
    assert [one async for one in ff.approvals()] == []
    await run.result()
    assert len(did) == 1


@also_served
async def test_each_round_of_a_loop_has_its_own_timeout(ff, sim):
    @ff.handler
    async def order(task: Task):
        heard = []
        for _ in range(3):
            try:
                heard.append((await by_timeout(task.wait_for_signal("word"), HOUR)).payload)
            except TimeoutError:
                heard.append(None)
        return heard

    run = await ff.submit(order)
    for pause, word in ((0.9, "one"), (1.9, "three")):
        await sim.advance(pause * HOUR)
        await run.signal("word", word)
    assert await run.result() == ["one", None, "three"]


@pytest.mark.parametrize("limit", LIMITS)
async def test_a_timeout_that_has_fired_is_not_waited_for_again(ff, sim, did, limit):
    async def hang():
        did.append("begun")
        await asyncio.Event().wait()

    @ff.handler
    async def order(task: Task):
        with contextlib.suppress(TimeoutError):
            await limit(task.step("hang", hang), 60 if did else 0.02)
        await task.sleep(HOUR)

    began = time.monotonic()
    await (await ff.submit(order)).result()
    assert (did, time.monotonic() - began < 20) == (["begun"], True)


async def test_a_deadline_that_has_passed_by_the_re_run_does_not_cut_finished_steps_off(ff, sim, did):
    @ff.handler
    async def order(task: Task):
        async with asyncio.timeout(-1 if did else 60):
            await asyncio.gather(task.step("one", did.append, 1), task.step("two", did.append, 2))
        await task.sleep(HOUR)

    await (await ff.submit(order)).result()
    assert did == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(("after", "heard"), [(0.5, ["in time", "next"]), (2, [None, "in time"])])
async def test_a_late_worker_delivers_the_earlier_of_signal_and_timeout_and_loses_no_signal(
    ff, sim, after, heard
):
    @ff.handler
    async def order(task: Task):
        first = None
        with contextlib.suppress(TimeoutError):
            first = (await by_timeout(task.wait_for_signal("word"), HOUR)).payload
        return [first, (await task.wait_for_signal("word")).payload]

    run = await ff.submit(order)
    await sim.deploy(type(ff)())
    await sim.advance(after * HOUR)
    await run.signal("word", "in time")
    await run.signal("word", "next")
    await sim.advance(9 * HOUR)
    await sim.deploy(ff)
    assert await run.result() == heard


@pytest.mark.slow
async def test_a_published_waitpoint_keeps_an_answer_that_came_after_the_timeout(ff, sim):
    @ff.handler
    async def order(task: Task):
        waitpoint = await task.create_waitpoint("word", expires_in=99 * HOUR)
        while True:
            with contextlib.suppress(TimeoutError):
                return (await by_timeout(task.wait_for_signal("word", waitpoint=waitpoint), HOUR)).payload

    run = await ff.submit(order)
    await sim.deploy(type(ff)())
    await sim.advance(2 * HOUR)
    await run.signal("word", "late")
    await sim.deploy(ff)
    assert await run.result() == "late"


async def passed_on(task, work):
    try:
        return await work
    except TimeoutError:
        await task.note(late=True)
        raise Retry("again") from None


@pytest.mark.exhaustive
@pytest.mark.parametrize("retried", ["handler", "step"])
@pytest.mark.parametrize(
    "wait",
    [
        lambda task: task.wait_for_signal("word", timeout=HOUR),
        lambda task: task.wait_for_approval("word", timeout=HOUR),
        lambda task: by_timeout(task.wait_for_signal("word"), HOUR),
        lambda task: passed_on(task, asyncio.wait_for(task.wait_for_signal("word"), HOUR)),
        lambda task: passed_on(task, by_anyio(task.wait_for_signal("word"), HOUR)),
        lambda task: task.gather(task.wait_for_signal("word", timeout=HOUR), task.sleep(60)),
    ],
)
async def test_a_retry_after_a_timeout_waits_again(ff, sim, retried, wait):
    async def waited(task):
        await wait(task)

    @ff.handler(retries=int(retried == "handler"), backoff=FixedBackoff(delay_ms=0))
    async def order(task: Task):
        tried = task.with_options(retries=1, backoff=0)
        await (waited(task) if retried == "handler" else tried.step("wait", waited, task))

    run = await ff.submit(order)
    await sim.advance(1.9 * HOUR)
    assert await sim.waits(run) == ["word"]
    await sim.advance(0.2 * HOUR)
    assert await run.state() == "failed"


@pytest.mark.slow
async def test_a_timeout_that_was_handled_stays_one_in_the_retry(ff, sim, did):
    @ff.handler(retries=1)
    async def order(task: Task):
        with contextlib.suppress(SignalTimeout):
            await task.wait_for_signal("word", timeout=HOUR)
        with contextlib.suppress(TimeoutError):
            await by_timeout(task.wait_for_signal("word"), HOUR)
        await task.step("fail", lambda: did.append(sim.now) or 1 / 0)

    with pytest.raises(RunFailed):
        await (await ff.submit(order)).result()
    assert did[1] - did[0] < timedelta(minutes=1)


async def test_the_timers_of_background_tasks_do_not_wake_a_waiting_handler(ff, sim, did):
    async def poll():
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.Queue().get(), 5)

    @ff.handler
    async def order(task: Task):
        did.append("run")
        background = [asyncio.create_task(poll()), asyncio.create_task(asyncio.sleep(5))]
        try:
            await task.sleep(HOUR)
        finally:
            for one in background:
                one.cancel()

    await (await ff.submit(order)).result()
    assert did == ["run"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("beside", ["race", "asyncio.wait", "timeout"])
@pytest.mark.parametrize("was_answered", [False, True])
async def test_a_fork_asks_an_approval_again_with_all_its_time(ff, sim, beside, was_answered):
    async def first_of(*calls):
        tasks = [asyncio.create_task(call) for call in calls]
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for one in pending:
            one.cancel()
        return done.pop().result()

    @ff.handler
    async def order(task: Task):
        await task.sleep(HOUR, "before")
        decision = None
        if beside == "timeout":
            with contextlib.suppress(TimeoutError):
                decision = await by_timeout(task.wait_for_approval(), HOUR)
        else:
            decision = await (task.race if beside == "race" else first_of)(
                task.wait_for_approval(), task.sleep(HOUR)
            )
        return await task.step("decide", bool, decision and decision.approved)

    run = await ff.submit(order)
    await sim.advance(1.5 * HOUR)
    if was_answered:
        await run.refuse(by="ada")
    await sim.advance(9 * HOUR)
    fork = await run.fork("approval")
    await sim.advance(0.9 * HOUR)
    await fork.approve(by="ada")
    assert (await run.result(), await fork.result()) == (False, True)


# Which timer a record belongs to


async def test_a_timeout_that_was_met_does_not_fire_while_a_re_run_awaits_a_thread(ff, sim, did):
    @ff.handler
    async def order(task: Task):
        async with asyncio.timeout(HOUR):
            await task.sleep(60)
            await asyncio.to_thread(time.sleep, 0.01)
            await task.step("ship", did.append, "ship")
        await task.sleep(2 * HOUR)

    await (await ff.submit(order)).result()
    assert did == ["ship"]


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [True, False])
async def test_a_timeout_without_effect_does_not_fire_for_the_next_one(ff, sim, is_cancelled):
    @ff.handler
    async def order(task: Task):
        async with asyncio.timeout(60):
            await asyncio.to_thread(time.sleep, 0.01)
        paying = asyncio.ensure_future(task.wait_for_signal("paid"))
        done, _ = await asyncio.wait([paying], timeout=HOUR)
        if is_cancelled:
            paying.cancel()
        await task.sleep(60)
        return len(done)

    assert await (await ff.submit(order)).result() == 0


async def test_a_callback_comes_between_the_same_two_waits_in_every_run(ff, sim):
    @ff.handler
    async def poll(task: Task):
        over, rounds = asyncio.Event(), 0
        asyncio.get_running_loop().call_later(1.5 * HOUR, over.set)
        while not over.is_set() and rounds < 8:
            await task.sleep(HOUR)
            rounds += 1
        return rounds

    assert await (await ff.submit(poll)).result() == 2


@pytest.mark.slow
@pytest.mark.parametrize("added", ["note", "step", "timeout"])
async def test_a_timeout_stays_fired_when_a_deployment_adds_calls_before_it(sim, did, added):
    def order_with(addition):
        async def ship():
            did.append("ship")
            await asyncio.Event().wait()

        async def order(task: Task):
            if addition == "note":
                await task.note(phase="shipping")
            if addition == "step":
                await task.step("check", int)
            async with asyncio.timeout(24 * HOUR if addition == "timeout" else None):
                with contextlib.suppress(TimeoutError):
                    await by_timeout(task.step("ship", ship), 0.02)
            await task.step("refund", did.append, "refund")
            await task.sleep(HOUR)

        return app_of(order, strict=addition != "step")  # Otherwise an inserted step holds the run back.

    run = await begin(sim, order_with(None))
    await sim.deploy(order_with(added))
    await run.result()
    assert did == ["ship", "refund"]


@pytest.mark.slow
async def test_a_rollback_finds_a_compensation_that_was_registered_after_a_timeout(ff, sim, did):
    @ff.handler(retries=1)
    async def order(task: Task):
        try:
            await by_timeout(task.wait_for_signal("paid"), HOUR)
        except TimeoutError:
            await task.step("freeze", did.append, "freeze")
            await task.on_rollback("thaw", did.append, "thaw")
            raise

    await (await ff.submit(order)).wait()
    assert did == ["freeze", "thaw"]


async def by_as_completed(work, seconds):
    return await next(asyncio.as_completed([work], timeout=seconds))


async def by_own_error(work, seconds):
    done, _ = await asyncio.wait([asyncio.ensure_future(work)], timeout=seconds)
    if not done:
        raise LookupError
    return done.pop().result()


@pytest.mark.parametrize("limit", [by_as_completed, by_own_error])
async def test_a_retry_waits_again_after_a_timeout_that_cancels_nothing(ff, sim, limit):
    @ff.handler(retries=1)
    async def order(task: Task):
        try:
            await limit(task.sleep(1.5 * HOUR), HOUR)
        except TimeoutError, LookupError:
            await (task.note(late=True) if limit is by_own_error else task.step("complain", int))
            raise

    await (await ff.submit(order)).result()


@pytest.mark.parametrize("limit", [by_timeout, by_wait])
@pytest.mark.parametrize("is_map", [False, True])
async def test_children_are_cancelled_with_the_call_that_waits_for_them(ff, sim, did, limit, is_map):
    @ff.handler
    async def ship(task: Task, item: str):
        await task.sleep(2 * HOUR)
        await task.step("ship", did.append, item)

    @ff.handler
    async def order(task: Task):
        with contextlib.suppress(TimeoutError):
            await limit(task.map(ship, ["lamp"]) if is_map else task.call(ship, "lamp"), HOUR)
        await task.sleep(3 * HOUR)

    await (await ff.submit(order)).result()
    assert did == []


@pytest.mark.slow
async def test_a_retry_after_such_a_timeout_continues_the_child(ff, sim, did):
    @ff.handler
    async def ship(task: Task):
        await task.step("pack", did.append, "pack")
        await task.sleep(1.5 * HOUR)
        return "shipped"

    @ff.handler(retries=1)
    async def order(task: Task):
        try:
            return await by_timeout(task.call(ship), HOUR)
        except TimeoutError:
            await task.step("complain", int)
            raise

    assert (await (await ff.submit(order)).result(), did) == ("shipped", ["pack"])
