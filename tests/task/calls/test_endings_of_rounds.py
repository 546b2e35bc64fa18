"""The compensations of a run that restarts: at a restart, between two rounds, and after a replay."""

import pytest

from flowfabric import Task, errors
from tests.support.simulations import on_each_store


@on_each_store
@pytest.mark.parametrize("crashes", [0, 1])
async def test_on_end_can_tell_a_restart_from_the_end(ff, sim, crashes):
    endings, pending = [], [sim.crash] * crashes

    @ff.handler
    async def count(task: Task, number: int = 0) -> None:
        async def record() -> None:
            if pending:
                await pending.pop()()
            endings.append((task.ending.state, task.ending.restarts))

        await task.on_end("record", record)
        return None if number else await task.restart(1)

    await (await ff.submit(count)).result()
    assert endings == [("completed", True), ("completed", False)]


OPENINGS = {
    "nothing": lambda task: task.now(),
    "note": lambda task: task.note(phase="open"),
    "tags": lambda task: task.set_tags({"shop.phase": "open"}),
    "state": lambda task: task.state(),
    "emit": lambda task: task.emit("open"),
    "step": lambda task: task.step("load", int),
    "sleep": lambda task: task.sleep(1),
}


def subscription_of(ff, effects, opening="nothing"):
    """Register a handler whose second round waits in a paused lane."""

    @ff.handler(strict=True, lock="plan", deadline=3_600)
    async def subscription(task: Task, month: int = 0) -> None:
        await OPENINGS[opening](task)
        await task.on_rollback("revoke", effects.append, f"revoke {month}")
        await task.step("charge", effects.append, f"charge {month}")
        await task.step("pause", ff.pause_lane, "default")
        return await task.restart(month + 1)

    return subscription


@on_each_store
@pytest.mark.parametrize("end", ["cancelled", "expired", "with its parent"])
async def test_a_run_that_ends_between_rounds_runs_the_next_rounds_compensation(ff, sim, end):
    subscription = subscription_of(ff, effects := [])

    @ff.handler
    async def account(task: Task) -> None:
        await task.on_rollback("close", effects.append, "close")
        await task.call(subscription)

    run = await ff.submit(account if end == "with its parent" else subscription)
    await sim.settle()
    await (sim.advance(3_601) if end == "expired" else run.cancel())
    await ff.resume_lane("default")
    await run.wait()
    assert effects == ["charge 0", "revoke 1", *["close"] * (end == "with its parent")]
    assert await run.state() == ("expired" if end == "expired" else "cancelled")


@pytest.mark.parametrize(("opening", "rollback"), [("nothing", False), *((one, True) for one in OPENINGS)])
async def test_only_a_compensation_before_the_first_step_or_wait_delays_that_end(ff, sim, opening, rollback):
    run = await ff.submit(subscription_of(ff, effects := [], opening))
    await sim.advance(5)
    await run.cancel(rollback=rollback)
    ends_at_once = opening in ("step", "sleep") or not rollback
    assert (await run.state() == "cancelled") == ends_at_once
    await ff.resume_lane("default")
    await run.wait()
    assert effects[1:] == ([] if ends_at_once else ["revoke 1"])


@pytest.mark.parametrize(
    ("wait", "argument"), [("sleep", 60), ("wait_for_signal", "go"), ("call", "unknown")]
)
async def test_a_round_that_has_begun_without_a_compensation_ends_at_once(ff, sim, wait, argument):
    @ff.handler
    async def trial(task: Task, month: int = 0) -> None:
        await (getattr(task, wait)(argument) if month else task.on_rollback("revoke", int))
        return await task.restart(1)

    run = await ff.submit(trial)
    await sim.settle()
    await ff.pause_lane("default")
    await run.cancel()
    assert await run.state() == "cancelled"


async def failed_account(ff, sim, endings, *, register="on_end", is_first=True, deposits=3):
    bugs = [KeyError()]

    def check(balance: int) -> None:
        if bugs and balance == deposits:
            raise bugs.pop()

    @ff.handler(strict=True, lock="account")
    async def account(task: Task) -> int:
        if not is_first:
            await task.step("open", int)
        await getattr(task, register)("status", lambda: endings.update({task.step_key: task.ending.state}))
        balance = await task.state(int) or 0
        while balance < 100:
            await task.step("check", check, balance)
            balance += (await task.wait_for_signal("deposit")).payload
        return balance

    run = await ff.submit(account)
    for _ in range(deposits):
        await run.signal("deposit", 1)
    await sim.settle()
    return run


@pytest.mark.slow
@on_each_store
async def test_a_trusted_replay_keeps_the_signals_and_repeats_the_opening_on_end(ff, sim):
    run = await failed_account(ff, sim, endings := {})
    with pytest.raises(errors.ReplayNotAllowed, match=r"drops the 3 signals.*trust_journal"):
        await run.replay(keep_journal=True)
    await run.replay(trust_journal=True)
    await sim.settle()
    await run.cancel()
    await run.wait()
    await run.replay(trust_journal=True)
    await run.signal("deposit", 100)
    assert await run.result() == 103
    assert (list(endings.values()), sim.warnings) == (["failed", "cancelled", "completed"], [])


@pytest.mark.slow
@pytest.mark.parametrize("variant", [{"register": "on_rollback"}, {"is_first": False}, {"deposits": 0}])
async def test_that_replay_is_refused_after_other_compensations_or_without_signals(ff, sim, variant):
    run = await failed_account(ff, sim, {}, **variant)
    with pytest.raises(errors.ReplayNotAllowed) as refusal:
        await run.replay(trust_journal=True)
    assert ("3 signals" in str(refusal.value), await run.state()) == ("deposits" not in variant, "failed")
