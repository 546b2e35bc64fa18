"""A rollback registers no compensation until it has reached all stored ones."""

import pytest

from flowfabric import Task
from flowfabric.contracts.states import PublicState
from tests.worker.reruns import HOUR, app_of, begin, entries_of, why


def release(did, *names, **options):
    async def order(task: Task):
        for name in names:
            await task.on_rollback(name, did.append, name)
        await task.sleep(1_000 * HOUR)
        await task.step("ship", int)

    return app_of(order, **options)


async def test_a_renamed_compensation_holds_a_versioned_rollback_back(sim, did):
    run = await begin(sim, first := release(did, "refund", version=1))
    await sim.deploy(release(did, "pay back", version=2))
    await run.cancel()
    await sim.settle()
    assert (did, "'on_rollback refund'" in await why(sim, run)) == ([], True)
    await sim.deploy(first)
    await sim.advance(3 * HOUR)
    assert (did, await run.state()) == (["refund"], PublicState.CANCELLED)


async def test_without_strictness_it_fails_the_rollback_and_runs_once_after_a_replay(sim, did):
    run = await begin(sim, first := release(did, "unlock", "refund"))
    await sim.deploy(release(did, "unlock", "pay back", strict=False))
    await run.cancel()
    view = await run.wait()
    assert (did, view.failure_category) == (["unlock"], "rollback_failed")
    assert "'pay back'" in view.failure_reason
    await sim.deploy(first)
    await run.replay(keep_journal=True)
    await sim.settle()
    assert (did, await run.state()) == (["unlock", "refund"], PublicState.CANCELLED)


@pytest.mark.parametrize("version", [None, 1])
async def test_a_compensation_that_has_run_is_not_run_again_under_a_new_name(sim, did, version):
    def with_pause(name):
        async def order(task: Task):
            await task.on_rollback("pause", task.sleep, HOUR)
            await task.on_rollback(name, did.append, name)
            await task.sleep(1_000 * HOUR)

        return app_of(order, version=version, strict=False)

    run = await begin(sim, with_pause("refund"))
    await run.cancel()
    await sim.settle()
    await sim.deploy(with_pause("pay back"))
    await sim.advance(2 * HOUR)
    assert did == ["refund"]
    assert await run.state() is (PublicState.WAITING if version else PublicState.FAILED)


@pytest.mark.parametrize("names", [("new", "refund"), ("refund", "new")])
async def test_an_added_compensation_runs_wherever_it_stands(sim, did, names):
    run = await begin(sim, release(did, "refund", version=1))
    await sim.deploy(release(did, *names, version=2))
    await run.cancel()
    assert ((await run.wait()).public_state, did) == (PublicState.CANCELLED, ["new", "refund"])


@pytest.mark.slow
async def test_a_re_run_that_is_held_back_for_a_renamed_compensation_has_not_registered_it(sim, did):
    run = await begin(sim, first := release(did, "refund", version=1))
    await sim.deploy(release(did, "pay back", version=2))
    await sim.advance(1_001 * HOUR)
    assert "'on_rollback refund'" in await why(sim, run)
    await run.cancel()
    await sim.deploy(first)
    await sim.advance(3 * HOUR)
    assert (did, await run.state()) == (["refund"], PublicState.CANCELLED)


async def test_a_re_run_registers_an_added_compensation_before_its_next_new_call(sim, did):
    run = await begin(sim, release(did, "refund", version=1))
    await sim.deploy(release(did, "new", "refund", version=2))
    await sim.advance(1_001 * HOUR)
    names = [entry.name for entry in await entries_of(sim, run)]
    assert names == ["on_rollback refund", "sleep", "on_rollback new", "ship"]
