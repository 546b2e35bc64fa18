"""One round of a handler's loop costs the same, however many rounds the loop has."""

import inspect
import os
from itertools import cycle, product

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.errors import RunFailed
from tests.system.growth.costs import TickingSimulation, counting, growth
from tests.system.growth.rounds import ROUNDS, catch_failure, echo, fail

SHORT, FACTOR = int(os.environ.get("GROWTH_ROUNDS", "12")), 4
FAILURES = ("never", "once", "in every round")
CASES = list(product(ROUNDS, FAILURES) if "GROWTH_ROUNDS" in os.environ else zip(ROUNDS, cycle(FAILURES)))


def looping_app(name, length, failures, version):
    ff = FlowFabric("memory://")
    ff.handler(echo)
    ff.handler(fail, retries=0)

    # A handler that is not resident is re-run after every wait, at the cost that the later phases measure.
    @ff.handler(resident=True, version=version, retries=1, lock="loop", budgets=["money"])
    async def loop(task: Task) -> None:
        for number in range(length * 3 // 2):
            if number == length:
                await task.wait_for_signal("deployed")
            if failures == "in every round" or (failures == "once" and number == 0):
                await catch_failure(task, number)
            await ROUNDS[name](ff, task, number)
            await task.step("count", echo, number)
        await task.on_rollback("end", echo, 0)
        await task.wait_for_signal("end")
        await task.wait_for_signal("fail")
        await task.step("last", fail, 0)

    return ff


async def costs_by_phase(name, length, failures):
    ff, costs = looping_app(name, length, failures, 1), {}
    async with TickingSimulation(ff, journal_cache_mb=48, journal_cache_min_entries=1) as sim:
        await ff.create_budget("money", hard={"cents": 1_000_000})
        sim.answers.update(say="hello", approval={"approved": True}, echo={"approved": True})
        with counting() as costs["new"]:
            run = await ff.submit("loop")
            await sim.advance(length * 70)
        assert await sim.waits(run) == ["deployed"]
        await sim.deploy(looping_app(name, length, failures, 2))
        with counting() as costs["repeated and continued"]:
            await run.signal("deployed")
            await sim.advance(length * 70)
        assert await sim.waits(run) == ["end"]
        await run.signal("end")  # Not counted: beyond some length, a resident reads its own entries once.
        await sim.settle()
        await run.signal("fail")
        with counting() as costs["retried and rolled back"], pytest.raises(RunFailed, match="LookupError"):
            await run.result()
    return costs


@pytest.mark.slow
@pytest.mark.parametrize(("name", "failures"), CASES)
async def test_a_round_costs_no_more_in_a_longer_loop(name, failures):
    short = await costs_by_phase(name, SHORT, failures)
    long = await costs_by_phase(name, SHORT * FACTOR, failures)
    grown = {phase: found for phase in short if (found := growth(short[phase], long[phase], FACTOR))}
    assert not grown, str(grown)


async def costs_of_replay(length):
    ff = FlowFabric("memory://")

    @ff.handler
    async def book(task: Task) -> None:
        await task.on_rollback("undo", echo, 0)
        await task.wait_for_signal("never")

    @ff.handler(retries=0)
    async def parent(task: Task) -> None:
        for _ in range(length):
            await task.submit(book)
        await task.wait_for_signal("never")

    async with TickingSimulation(ff) as sim:
        run = await ff.submit(parent)
        await sim.settle()
        await run.cancel()
        await sim.advance(60)
        with counting() as costs:
            await run.replay(keep_journal=True)
            await sim.settle()
        assert await ff.runs(state="suspended").count() == length + 1
    return costs


@pytest.mark.slow
async def test_a_replay_restarts_each_child_at_the_same_cost():
    assert growth(await costs_of_replay(SHORT), await costs_of_replay(SHORT * FACTOR), FACTOR) == {}


async def costs_after_restarts(length):
    ff = FlowFabric("memory://")
    ff.handler(echo)

    @ff.handler(lock="loop")
    async def loop(task: Task, number: int) -> None:
        await task.reply(await task.wait_for_signal("say"), await task.call("echo", number))
        await task.set_state(number)
        return await task.restart(number + 1)

    async with TickingSimulation(ff) as sim:
        run = await ff.submit(loop, 0)
        with counting() as costs:
            for number in range(length):
                assert await run.ask("say", idempotency_key=str(number)) == number
                await sim.advance(5)
    return costs


@pytest.mark.slow
async def test_a_restart_costs_no_more_after_many_restarts():
    assert growth(await costs_after_restarts(SHORT), await costs_after_restarts(SHORT * FACTOR), FACTOR) == {}


def test_every_method_of_task_has_a_round():
    methods = {name for name, _ in inspect.getmembers(Task, inspect.isfunction) if not name.startswith("_")}
    sources = "".join(map(inspect.getsource, [*ROUNDS.values(), costs_after_restarts]))
    assert "step" in methods
    assert {name for name in methods if f"task.{name}(" not in sources} == set()
