"""A compensation that an original shares with its forks runs once: when the last of them is rolled back."""

from datetime import timedelta
from itertools import permutations

import pytest

from flowfabric import Fatal, Task, errors
from flowfabric.audit import audit
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.engine.operations import forks
from tests.support.simulations import everywhere

ENDS = [
    ("cancel", "fail", "cancel"),
    ("fail", "drop", "fail"),
    ("complete", "cancel", "fail"),
    ("cancel", "complete", "cancel"),
    ("fail", "cancel", "complete"),
]


@pytest.fixture
def bank(ff):
    """What the handler ``order`` has done. Its input names the run, which has a label of its own."""
    log = []

    @ff.handler
    async def order(task: Task, name: str) -> None:
        await task.step("charge", log.append, "charge")
        await task.on_rollback("refund", log.append, "refund")
        await task.step("label", int)
        await task.on_rollback("void", log.append, f"void {name}")
        await task.step("pack", int)
        if (await task.wait_for_signal("end")).payload == "fail":
            raise Fatal("lost")

    return log


async def family(ff, sim, *steps):
    """An original, and a line of forks of forks."""
    runs = [await ff.submit("order", "0")]
    for step in steps:
        await sim.settle()
        runs.append(await runs[-1].fork(step, input=str(len(runs)), trust_journal=True))
    await sim.settle()
    return runs


async def end(sim, run, how):
    await (run.signal("end", how) if how in ("fail", "complete") else run.cancel(rollback=how == "cancel"))
    await sim.settle()


@pytest.mark.exhaustive
@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
async def test_in_any_order_the_last_to_end_refunds_unless_one_has_completed(ff, sim, bank, order):
    for ends in ENDS:
        bank.clear()
        runs = await family(ff, sim, "label", "label")
        for position, how in zip(order, ends, strict=True):
            assert "refund" not in bank, ends
            await end(sim, runs[position], how)
        voided = [f"void {at}" for at, how in zip(order, ends, strict=True) if how in ("cancel", "fail")]
        assert bank == ["charge", *voided, *([] if "complete" in ends else ["refund"])], ends


@everywhere
async def test_runs_that_are_cancelled_together_refund_once_and_last(ff, sim, bank):
    await family(ff, sim, "label", "pack")
    assert await ff.runs(kind="order").cancel() == 3
    await sim.settle()
    assert (len(bank), bank[-1]) == (4, "refund")
    assert (await audit(sim.engine)).violations == ()


async def test_a_fork_of_a_fork_shares_the_compensations_of_both_ancestors(ff, sim, bank):
    original, fork, of_fork = await family(ff, sim, "label", "pack")
    await end(sim, fork, "cancel")
    assert bank == ["charge"]
    why = await ff.engine.execute(ExplainExecutionArgs(execution_id=fork.execution_id))
    assert "0 of 2 steps undone, 2 left to its forks or its original" in why.sentence
    await end(sim, of_fork, "cancel")
    await end(sim, original, "cancel")
    assert bank == ["charge", "void 2", "void 0", "refund"]


async def test_a_fork_from_before_a_compensation_has_one_of_its_own(ff, sim, bank):
    for run in await family(ff, sim, "charge"):
        await end(sim, run, "cancel")
    assert (bank.count("charge"), bank.count("refund")) == (2, 2)


@pytest.mark.parametrize("then", ["is removed", "is replayed", "was the original"])
async def test_steps_that_a_completed_run_rests_on_are_never_undone(ff, sim, bank, then):
    if then == "was the original":
        [completed] = await family(ff, sim)
        await end(sim, completed, "complete")
        other = await completed.fork("label")
    else:
        other, completed = await family(ff, sim, "label")
        await end(sim, completed, "complete")
    await (completed.replay() if then == "is replayed" else sim.advance(timedelta(days=3)))
    await end(sim, other, "cancel")
    assert (await other.state(), bank.count("refund")) == ("cancelled", 0)


@pytest.mark.central
@pytest.mark.slow
async def test_a_dropped_run_cannot_continue_from_steps_that_its_fork_has_undone(ff, sim, bank):
    original, fork = await family(ff, sim, "label")
    await end(sim, original, "drop")
    await sim.advance(timedelta(days=3))
    await end(sim, fork, "cancel")
    for again in (original.replay(keep_journal=True), original.fork("label")):
        with pytest.raises(errors.ReplayNotAllowed):
            await again
    await original.replay(keep_journal=False)
    await sim.settle()
    await end(sim, original, "cancel")
    assert (bank.count("charge"), bank.count("refund")) == (2, 2)


async def test_a_fork_whose_original_is_rolled_back_while_it_is_copied_does_not_go_on(
    ff, sim, bank, monkeypatch
):
    [original] = await family(ff, sim)
    execute_direct = sim.engine.execute_direct

    async def cancel_before_the_last_piece(command, envelope):
        if getattr(command, "is_last", False):
            await original.cancel()
        return await execute_direct(command, envelope)

    monkeypatch.setattr(forks, "ENTRIES_PER_COMMIT", 2)
    monkeypatch.setattr(sim.engine, "execute_direct", cancel_before_the_last_piece)
    fork = await original.fork("pack")
    await sim.settle()
    assert (await fork.state(), bank) == ("cancelled", ["charge", "void 0", "refund"])
