"""A budget keeps no room for a call that another of its budgets cannot serve now."""

from collections import Counter

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.audit import audit
from flowfabric.contracts.ids import budget_id_of
from flowfabric.testing import simulate

pytestmark = pytest.mark.slow

ff = FlowFabric("memory://")
calls = Counter()
starts = []

NAMES = sorted("ab", key=lambda name: budget_id_of(ff.namespace, name))
# A handler reserves in the order of the budgets' ids.
ORDERS = pytest.mark.parametrize(("shared", "own"), [NAMES, NAMES[::-1]], ids=["shared first", "own first"])


@pytest.fixture
async def sim(ff_store_url):
    calls.clear()
    starts.clear()
    async with simulate(ff, url=ff_store_url) as simulation:
        yield simulation
        await simulation.settle()
        assert (await audit(ff.engine)).violations == ()


@ff.handler
async def ask(task: Task, name: str, tokens: int = 1) -> None:
    async def call():
        async with task.reserve(requests=1, tokens=tokens, cents=1):
            calls[name] += 1

    starts.append(name)
    await task.step("call", call)


async def submit(sim, name, count, budgets, *, tokens=1, has_tenant=True):
    tenant = name if has_tenant else None
    await ff.submit_many(ask, [ask.bind(name, tokens)] * count, budgets=budgets, tenant=tenant)
    await sim.advance(1)


async def calls_in_three_minutes(sim):
    await sim.advance(70)
    calls.clear()
    starts.clear()
    await sim.advance(180)
    return calls


@ORDERS
@pytest.mark.parametrize("has_tenant", [True, False], ids=["tenants", "no tenants"])
@pytest.mark.parametrize("cap", [{"per": 60}, {"reset_every": 60}], ids=["per", "reset"])
async def test_a_capped_customer_leaves_the_shared_room_to_others(sim, shared, own, has_tenant, cap):
    await ff.create_budget(shared, hard={"requests": 4}, per=60)
    await ff.create_budget(own, hard={"cents": 1}, on_hard_limit="pause", **cap)
    await submit(sim, "paying", 4, [shared], has_tenant=has_tenant)
    await submit(sim, "capped", 12, [shared, own], has_tenant=has_tenant)
    await submit(sim, "paying", 20, [shared], has_tenant=has_tenant)
    served = await calls_in_three_minutes(sim)
    # A call whose own budget has room just after the shared one has given all away waits another window.
    assert (served.total(), served["capped"] in (1, 2, 3)) == (12, True)


@ORDERS
async def test_a_customer_below_its_cap_gets_its_turns(sim, shared, own):
    await ff.create_budget(shared, hard={"requests": 6}, per=60)
    await ff.create_budget(own, hard={"requests": 4}, per=60)
    await submit(sim, "paying", 30, [shared])
    await submit(sim, "capped", 30, [shared, own])
    served = await calls_in_three_minutes(sim)
    assert (served.total(), served["capped"] in (8, 9, 10)) == (18, True)
    assert len(starts) <= 2 * calls.total()


@ORDERS
async def test_a_large_call_that_its_other_budget_refuses_makes_no_small_one_wait(sim, shared, own):
    model = await ff.create_budget(shared, hard={"tokens": 100}, per=60)
    cap = await ff.create_budget(own, hard={"requests": 1}, per=3_600)
    await model.report({"tokens": 50})
    await submit(sim, "large", 3, [shared, own], tokens=95)
    await cap.report({"requests": 1})
    await submit(sim, "small", 5, [shared], tokens=10)
    await sim.advance(10)
    assert calls == {"small": 5}


@ORDERS
@pytest.mark.parametrize("cause", ["held", "spent"])
async def test_the_slower_budget_serves_others_while_the_faster_one_has_no_room(sim, shared, own, cause):
    fast = await ff.create_budget(shared, hard={"requests": 1_000}, per=600)
    await (await ff.create_budget(own, hard={"requests": 2}, per=60)).report({"requests": 2})
    await submit(sim, "both", 6, [shared, own])
    await (fast.hold(300) if cause == "held" else fast.report({"requests": 1_000}))
    await submit(sim, "one", 10, [own])
    assert await calls_in_three_minutes(sim) == {"one": 6}


@ORDERS
async def test_paced_budgets_leave_the_shared_room_to_others_too(sim, shared, own):
    await (await ff.create_budget(shared, hard={"requests": 6}, per=60)).hold(5)
    await (await ff.create_budget(own, hard={"requests": 1}, per=60)).hold(5)
    await submit(sim, "capped", 12, [shared, own])
    await submit(sim, "paying", 30, [shared])
    served = await calls_in_three_minutes(sim)
    assert served.total() >= 16
    assert served["capped"] >= 2


@ORDERS
async def test_a_wait_for_another_budget_gives_no_earlier_place(sim, shared, own):
    await (await ff.create_budget(own, hard={"requests": 5}, per=30)).report({"requests": 5})
    model = await ff.create_budget(shared, hard={"requests": 1}, per=60)
    await submit(sim, "last", 1, [shared, own], has_tenant=False)
    await model.report({"requests": 1})
    for name in ("first", "second", "third"):
        await submit(sim, name, 1, [shared], has_tenant=False)
    await sim.advance(250)
    assert list(calls) == ["first", "second", "third", "last"]
