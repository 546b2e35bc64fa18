"""A correction between a step and the registration of its compensation is reported."""

import asyncio

import pytest

from flowfabric import Fatal, Task


class Payments:
    """A handler that makes the named calls in order. With the input 5,000, it stops at "hang" or "fail"."""

    def __init__(self, ff, calls):
        self.charges, self.refunds = [], []
        self.is_hanging, self.may_continue = asyncio.Event(), asyncio.Event()

        @ff.handler
        async def charge(cents: int) -> None:
            self.charges.append(cents)

        async def book(cents):
            self.charges.append(cents)

        async def refund(cents=None):
            self.refunds += [cents] if cents else []

        async def hang(cents):
            if cents == 5_000:
                self.is_hanging.set()
                await self.may_continue.wait()

        async def fail(cents):
            if cents == 5_000:
                raise Fatal("too much")

        @ff.handler
        async def pay(task: Task, cents: int) -> None:
            actions = {
                "charge": lambda: task.step("charge", book, cents),
                "shielded": lambda: task.with_options(shield=True).step("charge", book, cents),
                "child": lambda: task.call(charge, cents),
                "read": lambda: task.step("read", asyncio.sleep, 0),
                "check": lambda: task.step("check", fail, cents),
                "note": lambda: task.note(stage="paid"),
                "sleep": lambda: task.sleep(1),
                "refund": lambda: task.on_rollback("refund", refund, cents),
                "on_end": lambda: task.on_end("refund", refund, cents),
                "release": lambda: task.on_rollback("release", refund),
                "hang": lambda: hang(cents),
                "fail": lambda: fail(cents),
            }
            for name in calls.split():
                await actions[name]()
            raise Fatal("sold out")

        @ff.handler
        async def order(task: Task, cents: int) -> None:
            await task.call(pay, cents)

    async def cancel(self, run, **options):
        await self.is_hanging.wait()
        await run.cancel(**options)
        self.may_continue.set()


def reports(sim):
    return [one.message for one in sim.warnings if one.code == "compensation_unchecked"]


@pytest.mark.parametrize(
    "calls",
    [
        "charge hang refund",
        "charge fail refund",
        "charge fail on_end",
        "charge note fail refund",
        "charge fail note refund",
        "child fail refund",
    ],
)
async def test_a_replay_reports_a_new_compensation_after_a_call_of_the_old_input(ff, sim, calls):
    payments = Payments(ff, calls)
    run = await ff.submit("pay", 5_000)
    if "hang" in calls:
        await payments.is_hanging.wait()
        await run.cancel()
    await sim.settle()
    await run.replay(input=200, keep_journal=True)
    await run.wait()
    assert (payments.charges, payments.refunds) == ([5_000], [200])
    [message] = reports(sim)
    assert all(text in message for text in (run.execution_id, "'refund'", "charge"))


@pytest.mark.slow
async def test_the_child_of_a_corrected_parent_reports_it(ff, sim):
    Payments(ff, "charge fail refund")
    run = await ff.submit("order", 5_000)
    await run.wait()
    await run.replay(input=200, keep_journal=True)
    await run.wait()
    assert len(reports(sim)) == 1


async def test_each_fork_reports_it(ff, sim):
    @ff.handler
    async def pay(task: Task, cents: int) -> None:
        await task.step("charge", int, cents)
        if cents < 1_000:
            await task.on_rollback("refund", int, cents)
        await task.step("ship", int)

    original = await ff.submit(pay, 5_000)
    await original.result()
    for cents in (200, 300):
        await (await original.fork("ship", input=cents)).result()
    assert len(reports(sim)) == 2


async def test_a_rollback_that_is_the_first_to_reach_the_compensation_reports_it(ff, sim):
    payments = Payments(ff, "charge release hang refund")
    run = await ff.submit("pay", 5_000)
    await payments.cancel(run, rollback=False)
    await sim.settle()
    await ff.pause_lane("default")
    await run.replay(input=200, keep_journal=True)
    await run.cancel()
    await ff.resume_lane("default")
    await run.wait()
    assert (payments.refunds, len(reports(sim))) == ([200], 1)


async def test_a_shield_lets_a_cancellation_undo_the_step_with_the_old_input(ff, sim):
    payments = Payments(ff, "shielded hang refund")
    run = await ff.submit("pay", 5_000)
    await payments.cancel(run)
    await run.wait()
    assert payments.refunds == [5_000]


async def test_a_compensation_for_the_next_step_is_reported_too_and_so_is_not_held_back(ff, sim):
    payments = Payments(ff, "read fail refund charge")
    run = await ff.submit("pay", 5_000)
    await run.wait()
    await run.replay(input=200, keep_journal=True)
    await run.wait()
    assert (payments.charges, payments.refunds, len(reports(sim))) == ([200], [200], 1)


@pytest.mark.parametrize(
    ("calls", "options"),
    [
        ("read fail charge refund", {}),
        ("read hang child refund", {}),
        ("read hang check refund charge", {}),
        ("read sleep fail refund charge", {}),
        ("note hang refund charge", {}),
        ("read release hang note charge refund", {}),
        ("read hang refund charge", {"trust_journal": True}),
        ("read hang refund charge", {"keep_journal": False}),
        ("charge hang refund", {"input": 5_000}),
        ("charge hang refund", {"input": None}),
    ],
)
async def test_other_replays_report_nothing(ff, sim, calls, options):
    payments = Payments(ff, calls)
    run = await ff.submit("pay", 5_000)
    if "hang" in calls:
        await payments.cancel(run, rollback=False)
    await sim.advance(2)
    await run.replay(**{"input": 200, "keep_journal": True} | options)
    await run.wait()
    assert payments.charges == payments.refunds != []
    assert reports(sim) == []
