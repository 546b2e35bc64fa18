"""The children of a corrected parent go on only with their whole new submissions."""

import asyncio

import pytest

from flowfabric import Fatal, Task, errors
from flowfabric.audit import audit
from flowfabric.core.records import Execution
from flowfabric.engine.operations.lists import load_one
from tests.support.polling import until
from tests.support.simulations import everywhere, steady_dump


async def only(ff, kind):
    [run] = [run async for run in ff.runs(kind=kind)]
    return run


@everywhere
async def test_a_failed_child_gets_every_new_option(ff, simulating):
    @ff.handler
    async def bill(task: Task, customer: str) -> list:
        await task.step("look up", str, customer)
        if customer == "typo":
            raise Fatal("unknown customer")
        return [customer, task.lock, task.tags["shop.customer"], task.tags["shop.typo"]]

    @ff.handler
    async def order(task: Task, name: str) -> list:
        tags = {"shop.customer": name, f"shop.{name}": "yes"}
        options = {"lock": name, "quota": "bank", "quota_key": name, "budgets": [name], "priority": len(name)}
        return await task.call(bill, name, tags=tags, limits={"calls": len(name)}, **options)

    async with simulating(ff) as sim:
        await ff.create_quota("bank", max_concurrent=1)
        for name in ("typo", "ada"):
            await ff.create_budget(name, hard={"calls": 9})
        run = await ff.submit(order, "typo")
        await run.wait()
        first = await load_one(sim.engine.store, Execution, (await only(ff, "bill")).execution_id)
        await run.replay(input="ada", keep_journal=True)
        assert await run.result() == ["ada", "ada", "ada", "yes"]
        child = await load_one(sim.engine.store, Execution, first.execution_id)
        assert (child.quota_key, child.priority, child.limits) == ("ada", 3, {"calls": 3})
        assert len(child.policy.budget_ids) == 1
        assert child.policy.budget_ids != first.policy.budget_ids
        await sim.settle()
        assert not (await audit(sim.engine)).violations


def delivering(ff, shipped, undo=None):
    @ff.handler(lock=lambda street: street)
    async def deliver(task: Task, street: str) -> None:
        if undo is not None:
            await task.on_rollback("release", undo)
        await task.sleep(60)
        await task.step("ship", shipped.append, street)

    @ff.handler
    async def order(task: Task, street: str) -> None:
        await task.call(deliver, street)

    return order


@pytest.mark.slow
async def test_a_child_that_is_open_again_does_not_go_on_with_the_old_input(ff, sim):
    shipped = []
    run = await ff.submit(delivering(ff, shipped), "wrong")
    await sim.settle()
    await run.cancel()
    await sim.settle()
    await (await only(ff, "deliver")).replay(keep_journal=True)
    await sim.settle()
    await run.replay(input="right", keep_journal=True)
    await run.result()
    await sim.settle()
    assert shipped == ["right"]
    assert not (await audit(sim.engine)).violations


@pytest.mark.slow
async def test_a_correction_is_refused_until_children_have_rolled_back(ff, sim):
    shipped = []
    run = await ff.submit(delivering(ff, shipped, int), "wrong")
    await sim.settle()
    await ff.pause_lane("default")
    await run.cancel()
    await run.cancel(rollback=False)
    await sim.settle()
    before = await steady_dump(sim.engine)
    with pytest.raises(errors.ReplayNotAllowed, match="Children"):
        await run.replay(input="right", keep_journal=True)
    assert await steady_dump(sim.engine) == before
    await ff.resume_lane("default")
    await sim.advance(5)
    await run.replay(input="right", keep_journal=True)
    await run.result()
    assert shipped == ["right"]


@pytest.mark.slow
async def test_a_child_finishes_its_rollback_with_the_old_input_and_then_takes_the_new(ff, sim):
    shipped, is_broken = [], [True]

    def undo():
        if is_broken:
            raise Fatal("the courier does not answer")

    run = await ff.submit(delivering(ff, shipped, undo), "wrong")
    await sim.settle()
    await (await only(ff, "deliver")).cancel()
    await run.wait()
    is_broken.clear()
    await run.replay(input="right", keep_journal=True)
    assert ((await run.wait()).public_state, shipped) == ("failed", [])
    await run.replay(keep_journal=True)
    await run.result()
    assert shipped == ["right"]


@pytest.mark.parametrize("trusts", [False, True])
async def test_a_child_with_results_from_another_state_runs_only_if_its_parent_is_trusted(ff, sim, trusts):
    @ff.handler
    async def add(task: Task, item: str) -> None:
        await task.step("read", repr, await task.state())
        if item == "lmap":
            raise Fatal("no such item")
        await task.set_state(item)

    @ff.handler
    async def order(task: Task, cart: str, item: str) -> None:
        await task.call(add, item, lock=cart)

    run = await ff.submit(order.bind("7", "lmap"))
    await run.wait()
    await run.replay(input=order.bind("8", "lamp"), keep_journal=True, trust_journal=trusts)
    await run.wait()
    assert (await ff.state("7"), await ff.state("8")) == (None, "lamp" if trusts else None)


@pytest.mark.parametrize("remedy", ["correction", "replay", "fork"])
@pytest.mark.parametrize("count", [1, 2])
async def test_a_child_that_is_still_being_stopped_runs_again(ff, sim, remedy, count):
    begun, is_repaired = [], False

    async def drive(address: str) -> str:
        begun.append(address)
        return address if is_repaired else await asyncio.Future()

    @ff.handler
    async def deliver(task: Task, address: str) -> str:
        return await task.step(drive, address)

    @ff.handler
    async def order(task: Task, address: str) -> list[str]:
        runs = asyncio.ensure_future(task.map(deliver, [address] * count))
        await until(lambda: len(begun) >= count)
        await task.step("check", lambda: 1 / is_repaired)
        return await runs

    run = await ff.submit(order, "old")
    await until(lambda: is_in(run, "failed"))
    is_repaired = True
    if remedy == "fork":
        run = await run.fork("check")
    else:
        await run.replay(keep_journal=True, **({"input": "new"} if remedy == "correction" else {}))
    assert await run.result() == ["new" if remedy == "correction" else "old"] * count


async def is_in(run, state):
    return await run.state() == state
