"""A wait without its time limit, and a question of which nobody would hear, hold the run back."""

import pytest

from flowfabric import SyncTask, Task
from tests.support.simulations import also_served
from tests.task.slips import ending, upgraded

CALLS = {
    "wait_for_signal": lambda task: task.with_options(timeout=60).wait_for_signal("paid"),
    "a deadline": lambda task: task.with_options(deadline=60).wait_for_signal("paid"),
    "wait_for_approval": lambda task: task.with_options(timeout=60).wait_for_approval(),
    "approve_call": lambda task: task.with_options(timeout=60).approve_call(lambda: None, {}),
    "call": lambda task: task.with_options(timeout=60).call("child"),
    "submit": lambda task: task.with_options(timeout=60).submit("child"),
    "map": lambda task: task.with_options(timeout=60).map("child", [None]),
    "notify": lambda task: task.wait_for_approval(notify=print),
}


def handlers(ff, call, did):
    @ff.handler
    async def child() -> None:
        did.append("child")

    @ff.handler(strict=False)
    async def awaiting(task: Task) -> None:
        await task.on_rollback("free", did.append, "free")
        await call(task)

    @ff.handler(strict=False)
    def blocking(task: SyncTask) -> None:
        task.on_rollback("free", did.append, "free")
        call(task)


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("kind", ["awaiting", "blocking"])
async def test_the_call_does_not_begin_and_the_run_can_be_cancelled(ff, sim, did, name, kind):
    handlers(ff, CALLS[name], did)
    reason = await ending(sim, ff, run := await ff.submit(kind), 1)
    assert ("names nobody" if name == "notify" else "would ignore the time limit") in reason
    assert await sim.waits(run) == []
    await run.cancel()
    assert (await ending(sim, ff, run, 1), did) == ("cancelled", ["free"])


@also_served
@pytest.mark.parametrize("name", ["wait_for_signal", "notify"])
async def test_a_waived_run_waits(ff, sim, did, name):
    handlers(ff, CALLS[name], did)
    await ending(sim, ff, run := await ff.submit("awaiting"), 1)
    await run.waive()
    assert await ending(sim, ff, run, 1) == "suspended"


@pytest.mark.parametrize("name", ["wait_for_signal", "notify"])
async def test_an_earlier_run_waits(ff, simulating, did, name):
    @ff.handler
    async def order(task: Task) -> None:
        await task.sleep(1)
        await CALLS[name](task)

    async with upgraded(simulating, ff, order) as (sim, run):
        assert await ending(sim, ff, run, 2) == "suspended"


async def serves_a_step_first(task):
    patient = task.with_options(timeout=60)
    await patient.step(int)
    await patient.call("child")
    await patient.wait_for_signal("paid")


CORRECT = [
    serves_a_step_first,
    lambda task: task.with_options(retries=3).wait_for_signal("paid"),
    lambda task: task.with_options(retries=3).call("child"),
    lambda task: task.with_options(timeout=60).wait_for_signal("paid", timeout=3_600),
    lambda task: task.with_options(timeout=60).call("child", deadline=60),
    lambda task: task.with_options(timeout=60).sleep(5),
    lambda task: task.with_options(timeout=60).map(str, [1]),
    lambda task: task.with_options(timeout=60).gather(task.step(int)),
    lambda task: task.with_options(timeout=60).wait_for_approval(of=["ada"], notify=id),
    lambda task: task.wait_for_approval(notify=id, escalate_after=60, escalate_to=["ada"]),
    lambda task: task.wait_for_approval(),
]


@pytest.mark.parametrize("call", CORRECT)
async def test_a_correct_program_is_not_held_back(ff, sim, did, call):
    handlers(ff, call, did)
    assert await ending(sim, ff, await ff.submit("awaiting"), 10) in ("completed", "suspended")
