"""A reservation inside another block waits only if that cannot be a deadlock."""

import pytest

from flowfabric import FlowFabric, Task, errors
from flowfabric.audit import audit
from tests.support.simulations import everywhere

pytestmark = pytest.mark.slow

ff = FlowFabric("memory://")
billed = []
bodies = []
waiting_policies = pytest.mark.parametrize("policy", ["pause", "cancel"])


@pytest.fixture
async def sim(simulating):
    billed.clear()
    async with simulating(ff) as simulation:
        yield simulation
        await simulation.settle()
        assert (await audit(simulation.engine)).violations == ()


async def pay(task, tokens):
    async with task.reserve(tokens=tokens):
        billed.append(tokens)


@ff.handler
async def ask(task: Task, tokens: int) -> str:
    try:
        await task.step("ask", pay, task, tokens)
    except errors.BudgetExceeded as error:
        return str(error)
    return "paid"


@ff.handler
async def delegate(task: Task, tokens: int) -> str:
    return await task.call(ask, tokens)


@ff.handler
async def agent(task: Task, body: int):
    return await bodies[body](task)


async def start(body, budgets=("team",)):
    bodies.append(body)
    return await ff.submit(agent, len(bodies) - 1, budgets=budgets)


async def team(policy="deny"):
    return await ff.create_budget("team", hard={"tokens": 100}, on_hard_limit=policy)


def holding(tokens, inner, cost=0):
    """Return a handler that reserves, waits for a signal, and then does the inner work."""

    async def body(task):
        async with task.reserve(tokens=tokens) as spent:
            await task.step("begin", int)
            await task.wait_for_signal("go")
            spent.settle(tokens=cost)
            return await inner(task)

    return body


async def nothing(_task):
    return "done"


async def by_map(task, tokens):
    return (await task.map(ask, [tokens]))[0]


WAYS = {
    "step": ask.function,
    "call": lambda task, tokens: task.call(ask, tokens),
    "grandchild": lambda task, tokens: task.call(delegate, tokens),
    "map": by_map,
}


async def go(sim, *runs):
    for run in runs:
        await sim.advance(1)
        await run.signal("go")
    await sim.advance(1)


@waiting_policies
@pytest.mark.parametrize("way", ["call", "grandchild", "map"])
async def test_a_child_does_not_wait_for_the_block_that_called_it(sim, policy, way):
    await team(policy)
    run = await start(holding(70, lambda task: WAYS[way](task, 40)))
    await go(sim, run)
    assert await run.state() == "completed"
    assert "70 tokens are held" in await run.result()
    assert billed == []


@waiting_policies
async def test_a_child_waits_for_a_block_in_another_branch_of_its_parent(sim, policy):
    async def later(task):
        await task.sleep(0.1)
        return await task.call(ask, 40)

    await team(policy)
    run = await start(lambda task: task.gather(holding(70, nothing)(task), later(task)))
    await go(sim, run)
    assert await run.result() == ["done", "paid"]


@waiting_policies
@pytest.mark.parametrize("way", WAYS)
async def test_runs_that_hold_a_block_do_not_wait_for_each_other(sim, policy, way):
    await team(policy)
    first, second = [await start(holding(40, lambda task: WAYS[way](task, 30))) for _ in range(2)]
    await go(sim, first, second)
    assert [await first.state(), await second.state()] == ["completed"] * 2
    assert await first.result() == "paid"
    assert "80 tokens are held" in await second.result()


@waiting_policies
@pytest.mark.parametrize("way", WAYS)
async def test_runs_that_hold_a_block_wait_for_a_block_that_can_end(sim, policy, way):
    await team(policy)
    other = await start(holding(50, nothing))
    runs = [await start(holding(20, lambda task: WAYS[way](task, 25))) for _ in range(2)]
    await go(sim, *runs)
    assert billed == []
    await go(sim, other)
    assert [await run.result() for run in runs] == ["paid"] * 2


@waiting_policies
async def test_a_run_without_a_block_waits_for_blocks_that_are_waiting(sim, policy):
    await team(policy)
    other = await start(holding(45, nothing))
    holder = await start(holding(50, lambda task: task.call(ask, 10)))
    await go(sim, holder)
    plain = await ff.submit(ask, 60, budgets=["team"])
    await go(sim, other)
    assert [await holder.result(), await plain.result()] == ["paid"] * 2


@pytest.mark.parametrize("way", WAYS)
async def test_blocks_stop_waiting_when_other_spending_takes_the_room_of_a_cancel_budget(sim, way):
    await team("cancel")
    other = await start(holding(25, nothing, cost=25))
    runs = [await start(holding(35, lambda task: WAYS[way](task, 20))) for _ in range(2)]
    await go(sim, *runs, other)
    assert [await run.state() for run in runs] == ["completed"] * 2
    assert "70 tokens are held" in "".join([await run.result() for run in runs])


async def test_a_block_that_has_ended_is_no_longer_held(sim):
    await team("pause")
    for _ in range(2):
        other = await start(holding(40, nothing))
        run = await start(holding(55, lambda task: task.call(ask, 10)))
        await go(sim, run, other)
        assert await run.result() == "paid"


@waiting_policies
async def test_a_submitted_child_waits_for_the_end_of_the_block(sim, policy):
    async def body(task):
        async with task.reserve(tokens=70) as spent:
            child = await task.submit(ask, 40)
            await task.sleep(5)
            spent.settle(tokens=0)
        return await child.result()

    await team(policy)
    assert await (await start(body)).result() == "paid"


@waiting_policies
@pytest.mark.parametrize("way", WAYS)
async def test_a_block_whose_wait_is_over_may_be_waited_for(sim, policy, way):
    async def then_idle(task):
        await WAYS[way](task, 10)
        await task.wait_for_signal("go")

    await team(policy)
    other, first = await start(holding(45, nothing)), await start(holding(50, then_idle))
    await go(sim, first, other)
    second = await start(holding(20, lambda task: WAYS[way](task, 40)))
    await go(sim, second, first)
    assert await second.result() == "paid"


@everywhere
@waiting_policies
async def test_a_block_stays_held_while_one_of_its_children_still_waits(sim, policy):
    await team(policy)
    other = await start(holding(18, nothing))
    first = await start(holding(40, lambda task: task.map(ask, [5, 30])))
    second = await start(holding(40, lambda task: task.call(ask, 30)))
    await go(sim, first, other, second)
    assert await first.result() == ["paid"] * 2
    assert "80 tokens are held" in await second.result()


@waiting_policies
async def test_a_block_that_holds_nothing_scarce_may_wait_for_a_waiting_block(sim, policy):
    async def job(task):
        async with task.reserve(jobs=1):
            return await task.call(ask, 60)

    await ff.create_budget("team", hard={"tokens": 100, "jobs": 10}, on_hard_limit=policy)
    other, holder = (
        await start(holding(45, nothing)),
        await start(holding(50, lambda task: task.call(ask, 10))),
    )
    await go(sim, holder)
    run = await start(job)
    await go(sim, other)
    assert await run.result() == "paid"


@pytest.mark.central
@waiting_policies
async def test_blocks_do_not_wait_for_each_other_in_two_dimensions(sim, policy):
    def crossing(held, wanted):
        async def inner(task):
            async with task.reserve(**{wanted: 60}):
                return "paid"

        async def body(task):
            async with task.reserve(**{held: 60}) as spent:
                await task.step("begin", int)
                await task.wait_for_signal("go")
                spent.settle(**{held: 0})
                return await task.step("inner", inner, task)

        return body

    await ff.create_budget("team", hard={"tokens": 100, "cents": 100}, on_hard_limit=policy)
    runs = [await start(crossing("tokens", "cents")), await start(crossing("cents", "tokens"))]
    await go(sim, *runs)
    assert [await run.state() for run in runs] == ["completed", "failed"]


async def test_a_reservation_of_nothing_waits_quietly_in_an_exceeded_budget(sim):
    async def overspend(task):
        async with task.reserve(tokens=1) as spent:
            spent.settle(tokens=40)
        await pay(task, 0)

    budget = await team("cancel")
    bodies.append(lambda task: task.step("ask", overspend, task))
    child = len(bodies) - 1
    await go(sim, await start(holding(70, lambda task: task.call(agent, child))))
    await sim.advance(60)
    assert (await budget.status()).breach_count < 5
