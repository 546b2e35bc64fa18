"""A re-run that returns before a recorded step, or raises before a recorded call, is held back."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import Fatal, FlowFabric, Retry, SyncTask, Task, step
from tests.support.simulations import also_served
from tests.task.slips import ending, upgraded

RETURNED, RAISED = "the handler has returned, but", "the handler has raised before"


async def pay(do):
    await do("charge")


CHARGES = {
    "a step": lambda task, do: do("charge"),
    "a group": lambda task, do: task.gather(do("charge")),
    "a map": lambda task, do: task.map(do, ["charge"]),
    "a race": lambda task, do: task.race(do("charge"), task.sleep(9)),
    "a task": lambda task, do: asyncio.gather(pay(do), asyncio.sleep(0)),
}


def guarded(ff, do, did, error=None, charge="a step", **options):
    @ff.handler(**options)
    async def order(task: Task) -> None:
        if "charge" in did:
            if error is not None:
                raise error
            return
        await CHARGES[charge](task, do)
        await task.sleep(60)
        await do("ship")

    return order


@pytest.mark.parametrize("charge", CHARGES)
@pytest.mark.parametrize("error", [None, KeyError("paid")])
async def test_a_guard_that_sees_the_runs_own_effect_holds_it_back(ff, sim, do, did, *, charge, error):
    run = await ff.submit(guarded(ff, do, did, error, charge))
    assert (RAISED if error else RETURNED) in await ending(sim, ff, run, 61)
    await run.waive()
    assert await ending(sim, ff, run, 1) == ("failed" if error else "completed")


@also_served
@pytest.mark.parametrize("error", [None, KeyError("paid")])
async def test_code_without_the_guard_continues_the_run(ff, sim, do, did, error):
    run = await ff.submit(guarded(ff, do, did, error))
    assert "the handler has" in await ending(sim, ff, run, 61)
    guarded(repaired := FlowFabric(), do, [])
    await sim.deploy(repaired)
    await run.result()
    assert did == ["charge", "ship"]


@pytest.mark.parametrize("error", [None, KeyError("paid")])
async def test_a_sync_handler_is_held_back_before_its_clean_up(ff, sim, did, error):
    @ff.handler
    def order(task: SyncTask) -> None:
        if did and not error:
            return
        try:
            task.step("charge", lambda: did.append("charge"))
            if task.execution_id in seen:
                raise error
            seen.add(task.execution_id)
            task.wait_for_signal("go")
        except KeyError:
            task.step("refund", did.append, "refund")

    seen, run = set(), await ff.submit(order)
    await sim.settle()
    await run.signal("go")
    assert (RAISED if error else RETURNED) in await ending(sim, ff, run, 1)
    assert did == ["charge"]


@pytest.mark.parametrize("clause", ["except", "finally", "branch", "compensation"])
async def test_no_reaction_to_an_early_exception_runs(ff, sim, do, did, clause):
    fields = ["vendor"]

    async def review(task):
        answer = await task.step("extract", lambda: {"vendor": "x"})
        [answer[name] for name in fields]
        await task.wait_for_approval()

    @ff.handler
    async def invoice(task: Task) -> None:
        await task.on_rollback("undo", did.append, "undo")
        try:
            await (asyncio.gather(review(task), asyncio.sleep(0)) if clause == "branch" else review(task))
        except KeyError:
            if clause == "except":
                await do("reject")
            raise
        finally:
            if clause == "finally":
                await do("close")

    run = await ff.submit(invoice)
    await sim.settle()
    fields.append("iban")
    await run.approve(by="ada")
    reason = await ending(sim, ff, run, 1)
    assert (RAISED in reason, "KeyError: 'iban'" in reason, did) == (True, True, [])


@pytest.mark.parametrize("error", [Fatal("withdrawn"), Retry(), ExceptionGroup("", [Fatal()])])
async def test_a_guard_may_fail_the_run_on_purpose(ff, sim, do, did, error):
    assert await ending(sim, ff, await ff.submit(guarded(ff, do, did, error)), 61) == "failed"


@pytest.mark.parametrize("error", [None, KeyError("paid")])
async def test_a_lenient_handler_and_an_earlier_run_end(ff, simulating, do, did, error):
    guarded(ff, do, did, error, name="lenient", strict=False)
    async with upgraded(simulating, ff, guarded(ff, do, did, error)) as (sim, run):
        states = [await ending(sim, ff, run, 61)]
        did.clear()
        states.append(await ending(sim, ff, await ff.submit("lenient"), 61))
    assert states == ["failed" if error else "completed"] * 2


@step
async def refuse() -> None:
    raise ConnectionError


async def after_a_race(task, do):
    async def slow():
        await do("a")
        await task.sleep(30)
        await do("b")

    await task.race(slow(), task.sleep(1))
    await task.sleep(1)


async def after_a_failed_map(task, do):
    with suppress(ZeroDivisionError):
        await task.map(lambda number: 1 / number, [1, 0, 2], concurrency=1)
    await task.sleep(1)


async def after_a_failed_group(task, do):
    with suppress(ConnectionError):
        await task.gather(pay(do), refuse(), task.sleep(30))
    await task.sleep(1)


async def after_a_timeout(task, do):
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await do("a")
            await task.sleep(30)


async def beside_a_background_task(task, do):
    async def remind():
        for _ in range(9):
            await do("remind")
            await task.sleep(1)

    reminders = asyncio.create_task(remind())
    await task.sleep(2.5)
    reminders.cancel()


async def after_a_step_with_waits(task, do):
    async def outer():
        await do("a")
        await task.sleep(1)

    await task.step(outer)
    await task.sleep(1)


async def after_a_wait_in_except(task, do):
    try:
        int("none")
    except ValueError:
        await do("ask")
        await task.sleep(1)
        await do("ask again")


async def after_a_failed_branch(task, do):
    async def check():
        await task.sleep(2.5)
        raise ValueError

    async def work():
        for _ in range(9):
            await do("a")
            await task.sleep(1)

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(check())
            group.create_task(work())


async def by_its_attempt(task, do):
    if task.attempt == 0:
        await do("first")
        await refuse()


async def after_leftovers(task, do):
    def flaky():
        if task.attempt == 0:
            raise ConnectionError

    try:
        await task.step(flaky)
    except ConnectionError:
        await do("alert")
        await task.sleep(1)
        raise


@pytest.mark.parametrize(
    "program",
    [
        after_leftovers,
        after_a_race,
        after_a_failed_map,
        after_a_failed_group,
        after_a_timeout,
        beside_a_background_task,
        after_a_step_with_waits,
        after_a_wait_in_except,
        after_a_failed_branch,
        by_its_attempt,
    ],
)
@pytest.mark.parametrize("state", ["completed", "failed"])
async def test_a_correct_program_is_not_held_back(ff, sim, do, program, state):
    @ff.handler(retries=2)
    async def order(task: Task) -> None:
        await program(task, do)
        if state == "failed":
            raise KeyError

    assert await ending(sim, ff, await ff.submit(order), 60) == state


async def test_a_corrected_input_may_need_fewer_steps(ff, sim, do, did):
    @ff.handler
    async def mail(task: Task, names: list[str]) -> None:
        for name in names:
            await do(name.lower())
        await task.sleep(1)
        assert len(names) < 2

    run = await ff.submit(mail, ["ada", "bob"])
    await run.wait()
    await run.replay(input=["ada"], keep_journal=True)
    assert await ending(sim, ff, run, 5) == "completed"


async def test_code_without_the_last_wait_may_fail_later(ff, sim, do):
    has_sleep = [True]

    @ff.handler
    async def order(task: Task) -> None:
        if has_sleep:
            await task.sleep(60)
        await do("ship")
        raise KeyError

    run = await ff.submit(order)
    await sim.settle()
    has_sleep.clear()
    assert await ending(sim, ff, run, 61) == "failed"
