"""The compensations of a run that restarts: at a restart, between two rounds, and after a replay."""

import pytest

from flowfabric import Task
from tests.support.simulations import everywhere


@everywhere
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


@everywhere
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
